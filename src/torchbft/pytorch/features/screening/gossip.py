"""The trainer's part in gossip. ``protocols/gossip/screen.py`` decides what to measure."""

from __future__ import annotations

import math
from collections.abc import Generator, Sequence
from functools import partial

import msgspec

from torchbft.node.gossip.losses import MIX_JOB, MixRequest
from torchbft.primitives.wire import decode
from torchbft.pytorch.features.scoring.batches import DrawnBatch
from torchbft.pytorch.features.scoring.extension import MeasuringExtension
from torchbft.pytorch.features.scoring.probe import LossProbe
from torchbft.pytorch.links.jobs import JobSteps
from torchbft.pytorch.sharding.whole import scatter_
from torchbft.tensors.defaults import standard_tensor_defaults
from torchbft.tensors.state import AgreedState


class MixProbe(LossProbe):
    """Measures mixed models by forward passes. With several ranks, its methods are collective."""

    needs_equal_batches = True
    uses_running_statistics = True

    def run_job(self, data: bytes) -> JobSteps:
        """Handle the node's ``MixRequest``, one model per step."""
        request = decode(data, MixRequest, limit=len(data))
        batches = self._source.draw(request.batches, request.seed)
        found = yield from self._measure(request.files, batches)
        has_useless_batch = math.inf in map(min, zip(*found, strict=True))
        if has_useless_batch:
            batches, _ = self._draw_usable(request.batches, request.seed)  # by the own weights
            if batches:
                found = yield from self._measure(request.files, batches)
        return msgspec.msgpack.encode(found)

    def _measure(
        self, files: Sequence[str], batches: Sequence[DrawnBatch]
    ) -> Generator[None, None, list[list[float]]]:
        found = []
        for file in files:
            yield
            state = self._ranks.lead(partial(self._open, file))
            with self._borrowed(self._shared_layout(state)) as stored:
                # Only rank 0 has the state, and only it is asked for values.
                scatter_(self._ranks, stored, state.value if state else stored.__getitem__)
                found.append(self._call.losses(batches))
        return found

    @standard_tensor_defaults()
    def _open(self, file: str) -> AgreedState:
        return AgreedState.load(file, initial_values=self._initial_values, trusted=True)


class GossipScreeningExtension(MeasuringExtension):
    """Answers the jobs of a gossip node. Every consensus step waits for them."""

    job_kind = MIX_JOB
    probe = MixProbe
    without_loss = "this run screens neighbours, but this member checks none"
    consequence = "Only the mixing rule protects its model"
    holds_up_round = True
