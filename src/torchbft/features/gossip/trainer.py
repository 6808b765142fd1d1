"""The trainer's part in gossip. ``features/gossip/protocol/screen.py`` decides what to measure."""

from __future__ import annotations

import math
from collections.abc import Generator, Sequence
from functools import partial

import msgspec

from torchbft.features.gossip.node.losses import MIX_JOB, MixRequest
from torchbft.features.scoring.trainer.batches import DrawnBatch
from torchbft.features.scoring.trainer.extension import MeasuringExtension
from torchbft.features.scoring.trainer.probe import LossProbe
from torchbft.features.scoring.trainer.self_test import TRIES
from torchbft.primitives.digests import sha256
from torchbft.primitives.wire import decode
from torchbft.pytorch.links.jobs import JobSteps
from torchbft.pytorch.sharding.whole import scatter_
from torchbft.tensors.defaults import standard_tensor_defaults
from torchbft.tensors.state import AgreedState

_BatchLosses = tuple[float, ...]
"""Each model's loss on one batch."""


class MixProbe(LossProbe):
    """Measures mixed models by forward passes. With several ranks, its methods are collective."""

    needs_equal_batches = True
    uses_running_statistics = True

    def run_job(self, data: bytes) -> JobSteps:
        """Handle the node's ``MixRequest``, one model per step."""
        request = decode(data, MixRequest, limit=len(data))
        seed = request.seed
        informative: list[_BatchLosses] = []
        for _ in range(TRIES):  # a batch whose loss is 0 at every model is replaced
            missing = request.batches - len(informative)
            found = yield from self._measure_usable(request.files, missing, seed)
            informative += filter(any, found)
            if all(map(any, found)):
                break
            seed = sha256("gossip/again", seed)
        by_batch = informative or found
        by_model = [[each[index] for each in by_batch] for index in range(len(request.files))]
        return msgspec.msgpack.encode(by_model)

    def _measure_usable(
        self, files: Sequence[str], count: int, seed: bytes
    ) -> Generator[None, None, list[_BatchLosses]]:
        found = yield from self._measure(files, self._source.draw(count, seed))
        has_useless_batch = math.inf in map(min, found)
        if has_useless_batch:
            batches, _ = self._draw_usable(count, seed)  # by the own weights
            if batches:
                found = yield from self._measure(files, batches)
        return found

    def _measure(
        self, files: Sequence[str], batches: Sequence[DrawnBatch]
    ) -> Generator[None, None, list[_BatchLosses]]:
        found = []
        for file in files:
            yield
            state = self._ranks.lead(partial(self._open, file))
            with self._borrowed(self._shared_layout(state)) as stored:
                # Only rank 0 has the state, and only it is asked for values.
                scatter_(self._ranks, stored, state.value if state else stored.__getitem__)
                found.append(self._call.losses(batches))
        return [*zip(*found, strict=True)]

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
