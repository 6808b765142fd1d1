"""Measure how much each update of a round lowers the loss on this member's data.

The scorer draws a few batches, evaluates the loss at the state that the round started from, and
again after a short step along the new part of each update (see ``novelty``). It borrows the
trainer's model between rounds and restores it afterwards.

That step is ``credit.step`` times the outer learning rate. Copies of one update share its gain.

Shape suffix: D parameter values.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import cast

import torch
from torch import Tensor

from torchbft.features.credit.jobs import ScoreRequest
from torchbft.features.credit.ledger.scores import normalize_gains
from torchbft.features.credit.trainer.novelty import NovelPart, novel_parts
from torchbft.features.scoring.ledger import encode_scores
from torchbft.features.scoring.trainer.batches import seed_number
from torchbft.features.scoring.trainer.probe import LossProbe
from torchbft.primitives.errors import StorageError
from torchbft.primitives.printable import printable_record
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.screening import PASSES_PER_BATCH
from torchbft.primitives.wire import decode
from torchbft.protocols.round.ledger.assignment import Slice
from torchbft.pytorch.links.jobs import JobSteps
from torchbft.pytorch.sharding.whole import scatter_
from torchbft.tensors.compression.reader import PayloadReader
from torchbft.tensors.defaults import standard_tensor_defaults
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.state import AgreedState

COMPUTE_SHARE = 0.06
"""The default number of batches aims at this share of a round's training compute."""
MIN_BATCHES, MAX_BATCHES = 2, 16

_log = logging.getLogger(__name__)
_log.addFilter(printable_record)


def scoring_batches(run: RunSpec, updates: int) -> int:
    """Return the number of batches on which each of a round's updates is evaluated."""
    assert run.scoring is not None, "the run has no credit"
    budget = COMPUTE_SHARE * PASSES_PER_BATCH * run.training.inner_steps * run.training.accumulate
    return run.scoring.batches or min(max(int(budget / (updates + 1)), MIN_BATCHES), MAX_BATCHES)


class UpdateScorer(LossProbe):
    """Scores rounds with one member's model and data. With ranks, its methods are collective."""

    _last_base: AgreedState | None = None

    def run_job(self, data: bytes) -> JobSteps:
        """Handle the node's ``ScoreRequest``, in one step because it borrows the model."""
        request = decode(data, ScoreRequest, limit=len(data))
        base, updates, previous = self._ranks.lead(lambda: self._open(request)) or (None, {}, {})
        scores = self.score(
            base, updates, previous, request.seed, request.trained, request.reference
        )
        yield from ()
        return b"" if scores is None else encode_scores(scores)

    def score(
        self,
        base: AgreedState | None,
        updates: Mapping[str, PayloadReader],
        previous: Mapping[str, PayloadReader],
        seed: bytes,
        trained: Sequence[Slice] = (),
        reference: Collection[str] = (),
    ) -> tuple[int, ...] | None:
        """Return each update's score, or None if the loss does not respond to most of them.

        An update on which the loss raises gets the lowest score. A batch that has no finite loss at
        ``base`` is replaced, and a local error is raised. This changes the global generators. Only
        rank 0 needs the first three arguments, and only it gets the scores.

        Args:
            base: The state that the round started from.
            updates: The round's updates by author.
            previous: Those of the round before.
            seed: Draws the batches.
            trained: The samples that the round assigned.
            reference: The authors whose updates set the unit of the scores. Empty means all.
        """
        ranks, number = self._ranks, seed_number(seed)
        authors = ranks.broadcast([*updates])
        count = self._scaled(scoring_batches(self._run, len(authors)))
        base = ranks.lead(lambda: self._with_trainable(base))
        parts = ranks.lead(
            lambda: self._novel_parts(cast(AgreedState, base), updates, previous, number)
        )
        layout = self._shared_layout(base)
        gains = [0.0] * len(authors)
        with self._borrowed(layout) as stored:
            scatter_(ranks, stored, partial(self._stepped, base, None))
            batches, before = self._draw_usable(count, seed, trained)
            if not batches:
                self._note_useless_loss()
                return None
            for index, author in enumerate(authors):
                part = ranks.lead(lambda: next(parts or iter(()))) or NovelPart(None, 1)
                if ranks.broadcast(part.values_D is None):
                    continue
                scatter_(ranks, stored, partial(self._stepped, base, part.values_D))
                try:
                    gain = sum(before) - sum(self._call.losses(batches))
                except Exception:
                    if not self.faults.record_if_tripped():
                        raise
                    gains[index] = -math.inf
                    break  # the device measures no more, so the rest count as neutral
                if self._call.fault and ranks.is_first:
                    _log.warning(
                        "the update of %s gets the lowest score: %s", author, self._call.fault
                    )
                gains[index] = gain / part.copies if gain > 0 else gain
        typical = [gain for name, gain in zip(authors, gains, strict=True) if name in reference]
        return normalize_gains(gains, typical) if ranks.is_first else None

    @standard_tensor_defaults()
    def _open(
        self, request: ScoreRequest
    ) -> tuple[AgreedState, dict[str, PayloadReader], dict[str, PayloadReader]]:
        base = AgreedState.load(request.base, initial_values=self._initial_values, trusted=True)
        open_payload = partial(self._codec.open, layout=base.layout, validated=True)
        updates = {author: open_payload(Path(file)) for author, file in request.updates}
        try:
            previous = {author: open_payload(Path(file)) for author, file in request.previous}
        except StorageError:  # pruned since the job was queued
            previous = {}
        return base, updates, previous

    @standard_tensor_defaults()
    def _novel_parts(
        self,
        base: AgreedState,
        updates: Mapping[str, PayloadReader],
        previous: Mapping[str, PayloadReader],
        seed: int,
    ) -> Iterator[NovelPart]:
        """The outer momentum and the model's last step together span the last aggregate."""
        public, last, self._last_base = [base.outer_momentum_D], self._last_base, base
        if last is not None:
            public.append(last.select(base.layout.slices).parameters_D - base.parameters_D)
        now, before = (
            {author: partial(_read, reader, base.layout) for author, reader in readers.items()}
            for readers in (updates, previous)
        )
        return novel_parts(now, before, public, torch.Generator("cpu").manual_seed(seed))

    def _stepped(self, base: AgreedState | None, update_D: Tensor | None, name: str) -> Tensor:
        """Return one tensor's flat values after a step along an update."""
        assert base is not None, "only rank 0 computes weights"
        if update_D is None or base.layout.specs[name].kind != "parameter":
            return base.value(name)
        assert self._run.scoring is not None, "the run has credit"
        step = self._run.scoring.step * self._run.outer.learning_rate
        return base.value(name).sub(update_D[base.layout.slices[name]], alpha=step)


@standard_tensor_defaults()
def _read(reader: PayloadReader, layout: StateLayout) -> Tensor:
    values_D = reader.read("parameter", slice(0, reader.layout.parameter_count))
    return layout.realign(values_D, reader.layout)
