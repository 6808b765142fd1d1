"""Judge a round's updates on this member's model and data. ``trial`` decides what to measure."""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

from msgspec import UNSET

from torchbft.node.features.screening import ScreenRequest
from torchbft.primitives.digests import sha256
from torchbft.primitives.ids import PeerId
from torchbft.primitives.wire import decode
from torchbft.protocols.round.features.credit.scores import encode_scores
from torchbft.protocols.round.ledger.assignment import Slice
from torchbft.pytorch.features.scoring.probe import LossProbe, seed_number
from torchbft.pytorch.features.screening.trial import Mixture, harm_scores
from torchbft.pytorch.links.jobs import JobSteps
from torchbft.pytorch.sharding.whole import scatter_
from torchbft.tensors.compression.reader import PayloadReader
from torchbft.tensors.defaults import standard_tensor_defaults
from torchbft.tensors.pipeline import outer_optimizer_for
from torchbft.tensors.preview import StepPreview
from torchbft.tensors.state import AgreedState


class UpdateJudge(LossProbe):
    """Scores the harm of updates. With several ranks, its methods are collective."""

    def run_job(self, data: bytes) -> JobSteps:
        """Handle the node's ``ScreenRequest``, in one step because it borrows the model."""
        request = decode(data, ScreenRequest, limit=len(data))
        base, updates = self._ranks.lead(lambda: self._open(request)) or (None, {})
        scores = self.judge(base, updates, request.most, request.seed, request.trained)
        yield from ()
        return b"" if scores is None else encode_scores(scores)

    def judge(
        self,
        base: AgreedState | None,
        updates: Mapping[str, PayloadReader],
        most: int,
        seed: bytes,
        trained: Sequence[Slice] = (),
    ) -> tuple[int, ...] | None:
        """Return each update's score, or None to abstain. This changes torch's global generators.

        Args:
            base: The state that the round started from. Only rank 0 needs it.
            updates: The round's updates by author, in order. Only rank 0 needs them.
            most: How many of them the ledger may drop.
            seed: Draws the batches.
            trained: The samples that the round assigned.
        """
        assert self._run.screening is not UNSET, "the run has screening"
        ranks = self._ranks
        preview = ranks.lead(lambda: self._preview(base, updates, most))
        moving = preview.moving.slices if preview else ()
        layout = self._shared_layout(ranks.lead(lambda: self._with_trainable(base, moving)))
        seeds = (sha256("screen/pass", seed, bytes([number])) for number in itertools.count())

        @standard_tensor_defaults()
        def load(mixture: Mixture) -> None:
            # Only rank 0 has the preview, and only it is asked for values.
            weights = ranks.lead(lambda: preview.weights(mixture) if preview else None)
            scatter_(ranks, stored, lambda name: weights(name))  # type: ignore[misc]

        def measure(mixtures: Sequence[Mixture], count: int) -> list[list[float]]:
            own_seed = next(seeds)
            batches = self._draw(count, own_seed, trained)
            found = []
            for mixture in mixtures:
                load(mixture)
                losses, fault = self._evaluate(batches, seed_number(own_seed), is_foreign=True)
                found.append([math.inf] * len(batches) if fault else losses)
            return found

        count = ranks.broadcast(len(updates))
        with self._borrowed(layout) as stored:
            return harm_scores(measure, count, most, self._run.screening.batches)

    @standard_tensor_defaults()
    def _open(self, request: ScreenRequest) -> tuple[AgreedState, dict[str, PayloadReader]]:
        base = AgreedState.load(request.base, initial_values=self._initial_values, trusted=True)
        open_payload = partial(self._codec.open, layout=base.layout, validated=True)
        return base, {author: open_payload(Path(file)) for author, file in request.updates}

    @standard_tensor_defaults()
    def _preview(
        self, base: AgreedState | None, updates: Mapping[str, PayloadReader], f: int
    ) -> StepPreview:
        assert base is not None, "this is rank 0"
        named = [(PeerId(author), update) for author, update in updates.items()]
        outer = outer_optimizer_for(self._run)
        return StepPreview(base, named, f, outer, self._run.training.inner_steps)
