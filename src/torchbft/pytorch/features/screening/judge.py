"""Judge a round's updates on this member's model and data. ``trial`` decides what to measure."""

from __future__ import annotations

import itertools
import logging
import math
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import cached_property, partial
from pathlib import Path

import numpy as np
from msgspec import UNSET
from torch import Tensor

from torchbft.node.features.screening import ScreenRequest
from torchbft.primitives.digests import sha256
from torchbft.primitives.ids import PeerId
from torchbft.primitives.printable import printable_record
from torchbft.primitives.wire import decode
from torchbft.protocols.round.features.credit.scores import encode_scores
from torchbft.protocols.round.ledger.assignment import Slice
from torchbft.pytorch.features.scoring.probe import LossProbe, seed_number
from torchbft.pytorch.features.screening.trial import MAX_RANKED, Mixture, UpdateSample, harm_scores
from torchbft.pytorch.links.jobs import JobSteps, run_to_end
from torchbft.pytorch.sharding.whole import scatter_
from torchbft.tensors.aggregation.preaggregation import ARC, NormClipping, NormScaling
from torchbft.tensors.compression.reader import PayloadReader
from torchbft.tensors.defaults import standard_tensor_defaults
from torchbft.tensors.pipeline import UpdatePipeline, outer_optimizer_for
from torchbft.tensors.preview import StepPreview
from torchbft.tensors.state import AgreedState

_log = logging.getLogger(__name__)
_log.addFilter(printable_record)


class UpdateJudge(LossProbe):
    """Scores the harm of updates. With several ranks, its methods are collective."""

    needs_equal_batches = True  # for their standard error, and batch normalization
    _stored: dict[str, Tensor] | None = None
    """The model's tensors, while they are borrowed."""
    _has_warned = False

    @cached_property
    def _loan(self) -> ExitStack:
        return ExitStack()

    def run_job(self, data: bytes) -> JobSteps:
        """Handle the node's ``ScreenRequest``. Its steps run within ``lending``."""
        request = decode(data, ScreenRequest, limit=len(data))
        base, updates = self._ranks.lead(lambda: self._open(request)) or (None, {})
        scores = yield from self._judge(
            base,
            updates,
            request.f,
            request.max_dropped,
            request.seed,
            request.trained,
            request.steps,
        )
        return b"" if scores is None else encode_scores(scores)

    def judge(
        self,
        base: AgreedState | None,
        updates: Mapping[str, PayloadReader],
        f: int,
        seed: bytes,
        steps: Sequence[int] = (),
    ) -> tuple[int, ...] | None:
        """Return each update's score at once, where f may be dropped. See ``_judge``."""
        with self.lending():
            return run_to_end(self._judge(base, updates, f, f, seed, steps=steps))

    @contextmanager
    def lending(self) -> Iterator[None]:
        """Let steps borrow the model, and afterwards put it back."""
        try:
            with self._loan:
                yield
        finally:
            self._stored = None

    def _judge(
        self,
        base: AgreedState | None,
        updates: Mapping[str, PayloadReader],
        f: int,
        max_dropped: int,
        seed: bytes,
        trained: Sequence[Slice] = (),
        steps: Sequence[int] = (),
    ) -> Generator[None, None, tuple[int, ...] | None]:
        """Return each update's score, or None to abstain. This changes torch's global generators.

        Args:
            base: The state that the round started from. Only rank 0 needs it.
            updates: The round's updates by author, in order. Only rank 0 needs them.
            f: How many of them may be Byzantine.
            max_dropped: How many of them the ledger may drop.
            seed: Draws the batches.
            trained: The samples that the round assigned.
            steps: The inner steps of each update, or empty if all took the same number.
        """
        assert self._run.screening is not UNSET, "the run has screening"
        ranks = self._ranks
        preview = ranks.lead(lambda: self._preview(base, updates, f, steps))
        moving = preview.moving.slices if preview else ()
        layout = self._shared_layout(ranks.lead(lambda: self._with_trainable(base, moving)))
        seeds = (sha256("screen/pass", seed, bytes([number])) for number in itertools.count())
        fault = ""

        @standard_tensor_defaults()
        def load(mixture: Mixture, stored: dict[str, Tensor]) -> None:
            # Only rank 0 has the preview, and only it is asked for values.
            weights = ranks.lead(lambda: preview.weights(mixture) if preview else None)
            scatter_(ranks, stored, lambda name: weights(name))  # type: ignore[misc]

        def measure(
            mixtures: Sequence[Mixture], count: int
        ) -> Generator[None, None, list[list[float]]]:
            nonlocal fault
            own_seed = next(seeds)
            batches = self._draw(count, own_seed, trained)
            found = []
            for mixture in mixtures:
                yield
                if self._stored is None:
                    self._stored = self._loan.enter_context(self._borrowed(layout))
                load(mixture, self._stored)
                losses, error = self._evaluate(batches, seed_number(own_seed), is_foreign=True)
                found.append([math.inf] * len(batches) if error else losses)
                fault = error or fault
            return found

        count = ranks.broadcast(len(updates))
        sample = self._sample(preview, count, seed) if count > MAX_RANKED else None
        batches = self._run.screening.batches
        excess_N = ranks.broadcast(self._excess(preview) if preview else None)
        scores = yield from harm_scores(measure, count, max_dropped, batches, sample, excess_N)
        if scores is None and ranks.is_first and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "this member could not judge a round's updates, because %s; if that persists,"
                " check that score_with's function returns a batch's mean loss as one number, from"
                " the model that it is given, and needs no gradients",
                fault or "the loss is NaN, Inf or the same for all of them",
            )
        return scores

    def _excess(self, preview: StepPreview) -> list[float] | None:
        """Return the factors that give each update its true norm, unless the rule limits that.

        A rule that bounds each coordinate removes a few huge ones, and leaves the others at their
        full size. Scaled to the median norm, such an update would look harmless.
        """
        first = next(iter(UpdatePipeline.from_run(self._run).rule.stages), None)
        is_adaptive_clipping = isinstance(first, NormClipping) and first.threshold is None
        is_limited = is_adaptive_clipping or isinstance(first, ARC | NormScaling)
        return None if is_limited else preview.excess_N

    @standard_tensor_defaults()
    def _sample(self, preview: StepPreview | None, updates: int, seed: bytes) -> UpdateSample:
        random = np.random.default_rng(seed_number(sha256("screen/sample", seed)))
        indices: list[int] = random.choice(updates, MAX_RANKED, replace=False).tolist()
        cosines_NS = self._ranks.lead(lambda: preview.cosines(indices) if preview else None)
        return UpdateSample(indices, self._ranks.broadcast(cosines_NS or []))

    @standard_tensor_defaults()
    def _open(self, request: ScreenRequest) -> tuple[AgreedState, dict[str, PayloadReader]]:
        base = AgreedState.load(request.base, initial_values=self._initial_values, trusted=True)
        open_payload = partial(self._codec.open, layout=base.layout, validated=True)
        return base, {author: open_payload(Path(file)) for author, file in request.updates}

    @standard_tensor_defaults()
    def _preview(
        self,
        base: AgreedState | None,
        updates: Mapping[str, PayloadReader],
        f: int,
        steps: Sequence[int],
    ) -> StepPreview:
        assert base is not None, "this is rank 0"
        named = [(PeerId(author), update) for author, update in updates.items()]
        outer = outer_optimizer_for(self._run)
        return StepPreview(base, named, f, outer, self._run.training.inner_steps, steps)
