"""Measure how much each update of a round lowers the loss on this member's data.

The scorer draws a few batches, evaluates the loss at the state that the round started from, and
again after a short step along the new part of each update (see ``novelty``). It borrows the
trainer's model between rounds and restores it afterwards.

In a member of several ranks, rank 0 reads the files and scatters the weights of each step. Every
data-parallel rank then evaluates its share of each batch.

Shape suffix: D parameter values.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import cast

import numpy as np
import torch
from torch import Tensor, nn

from torchbft.node.features.credit import ScoreRequest
from torchbft.primitives.errors import DecodeError, StorageError
from torchbft.primitives.printable import printable_record
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.wire import decode
from torchbft.protocols.round.features.credit.scores import encode_scores, normalize_gains
from torchbft.protocols.round.ledger.assignment import Slice, sample_indices
from torchbft.pytorch.data import Batch, Feed
from torchbft.pytorch.features.attribution import blaming_sender
from torchbft.pytorch.features.extension import LossFunction
from torchbft.pytorch.features.scoring.novelty import NovelPart, novel_parts
from torchbft.pytorch.links.jobs import JobSteps
from torchbft.pytorch.randomness import seed_torch
from torchbft.pytorch.sharding.lockstep import aborting_together
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.pytorch.sharding.state_shard import encode_header
from torchbft.pytorch.sharding.whole import scatter_
from torchbft.tensors.compression import get_codec
from torchbft.tensors.compression.reader import PayloadReader
from torchbft.tensors.defaults import standard_tensor_defaults
from torchbft.tensors.dtensors import local_values, reshard
from torchbft.tensors.files import state_file
from torchbft.tensors.layout import StateLayout, local_tensors
from torchbft.tensors.state import AgreedState

COMPUTE_SHARE = 0.06
"""The default number of batches aims at this share of a round's training compute."""
FORWARDS_PER_BATCH = 3
"""Training on a batch costs about as much as this many forward passes."""
MIN_BATCHES, MAX_BATCHES = 2, 16
CANDIDATES = 8
"""Samples drawn for each one that is needed, so that enough remain outside the round's own."""

_WeightedBatches = Sequence[tuple[Batch, float]]
"""One rank's shares of some batches, each with the weight of its loss."""

_log = logging.getLogger(__name__)
_log.addFilter(printable_record)


def scoring_batches(run: RunSpec, updates: int) -> int:
    """Return the number of batches on which each of a round's updates is evaluated."""
    assert run.scoring is not None, "the run has no credit"
    budget = COMPUTE_SHARE * FORWARDS_PER_BATCH * run.training.inner_steps * run.training.accumulate
    return run.scoring.batches or min(max(int(budget / (updates + 1)), MIN_BATCHES), MAX_BATCHES)


def draw_positions(samples: int, count: int, seed: bytes, trained: Sequence[Slice]) -> list[int]:
    """Draw ``count`` dataset indices, where possible outside those that the round trained on."""
    random = np.random.default_rng(int.from_bytes(seed, "big"))
    drawn = random.choice(samples, min(CANDIDATES * count, samples), replace=False)
    trained = [part for part in trained if part.samples]
    if trained and all(part.count < samples for part in trained):
        is_trained = np.isin(drawn, np.concatenate([sample_indices(part) for part in trained]))
        drawn = drawn[np.argsort(is_trained, kind="stable")]
    positions: list[int] = drawn[:count].tolist()
    return positions


class UpdateScorer:
    """Scores rounds with one member's model and data. With ``ranks``, its methods are collective.

    Args:
        run: A run with credit.
        model: The trainer's model, without a DDP wrapper.
        loss: The loss function.
        feed: The data to draw from, in batches of one rank's size.
        initial_values: The values of the frozen tensors, on rank 0.
        ranks: The processes that score together.
        share: (index, count) of this process among those that evaluate different samples.
    """

    def __init__(
        self,
        run: RunSpec,
        model: nn.Module,
        loss: LossFunction,
        feed: Feed,
        initial_values: Mapping[str, Tensor],
        ranks: Ranks | None = None,
        share: tuple[int, int] = (0, 1),
    ) -> None:
        assert run.scoring is not None, "the run has no credit"
        self._run, self._model, self._loss, self._feed = run, model, loss, feed
        self._initial_values, self._codec = initial_values, get_codec(run.aggregation.codec)
        self._step = run.scoring.step * run.outer.learning_rate
        self._ranks, self._share = ranks or Ranks(), share
        self._last_base: AgreedState | None = None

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

        An update on which the loss raises gets the lowest score. An error at ``base``, or a local
        one, is raised instead. This changes the state of torch's global generators. Only rank
        0 needs the first three arguments, and only it gets the scores.

        Args:
            base: The state that the round started from.
            updates: The round's updates by author.
            previous: Those of the round before.
            seed: Draws the batches.
            trained: The samples that the round assigned.
            reference: The authors whose updates set the unit of the scores. Empty means all.
        """
        ranks, number = self._ranks, int.from_bytes(seed[:8], "big") >> 1
        authors = ranks.broadcast([*updates])
        batches = self._draw(scoring_batches(self._run, len(authors)), seed, trained, number)
        base = ranks.lead(lambda: self._with_trainable(cast(AgreedState, base)))
        parts = ranks.lead(
            lambda: self._novel_parts(cast(AgreedState, base), updates, previous, number)
        )
        header = ranks.broadcast_bytes(encode_header(base) if base else b"")
        layout = base.layout if base else state_file.decode(header).header.layout
        gains: list[float] = []
        with self._borrowed(layout) as stored:
            scatter_(ranks, stored, partial(self._stepped, base, None))
            before, _ = self._evaluate(batches, number, is_foreign=False)
            for author in authors:
                part = ranks.lead(lambda: next(parts or iter(()))) or NovelPart(None, 1)
                if ranks.broadcast(part.values_D is None):
                    gains.append(0.0)
                    continue
                scatter_(ranks, stored, partial(self._stepped, base, part.values_D))
                after, fault = self._evaluate(batches, number, is_foreign=True)
                if fault and ranks.is_first:
                    _log.warning("the update of %s gets the lowest score: %s", author, fault)
                gain = -math.inf if fault else before - after
                gains.append(gain / part.copies if gain > 0 else gain)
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

    def _draw(
        self, batches: int, seed: bytes, trained: Sequence[Slice], number: int
    ) -> _WeightedBatches:
        """Read this rank's share of each batch. The ranks' datasets may differ in size."""
        feed, (index, count), drawn = self._feed, self._share, []
        size = feed.batch_size * count
        total = min(batches * size, *self._ranks.gather(feed.samples))
        with self._ranks.together():
            seed_torch(number + index)  # datasets may augment at random
            positions = draw_positions(feed.samples, total, seed, trained)
            for start in range(0, total, size):
                whole = positions[start : start + size]
                own = whole[index::count]
                weight = len(own) / len(whole) * count / self._ranks.size
                # A rank without samples must still take part in the model's collectives.
                drawn.append((next(feed.batches(own or whole[:1])), weight))
        return drawn

    @standard_tensor_defaults()
    def _with_trainable(self, base: AgreedState) -> AgreedState:
        live = base.layout.tensors_of(self._model)
        trainable = {name for name, tensor in live.items() if tensor.requires_grad}
        return base.select(trainable.union(base.layout.slices))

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

    @contextmanager
    def _borrowed(self, layout: StateLayout) -> Iterator[dict[str, Tensor]]:
        """Yield the model's stored tensors without gradients, and afterwards put the model back."""
        with self._ranks.together():
            live, local = layout.tensors_of(self._model), local_tensors(self._model, layout.local)
            stored = {spec.name: live[spec.name] for spec in layout.tensors}
            changing = [
                *stored.values(),
                *(live[spec.name] for spec in layout.frozen if spec.kind != "parameter"),
                *(tensor for tensor in local.values() if not isinstance(tensor, nn.Parameter)),
            ]
            saved = [(x, local_values(x).to("cpu", copy=True)) for x in changing]
        # Rank 0 may score alone, or another rank may fail, so no rank must wait for the others.
        synced = [
            m for m in self._model.modules() if isinstance(m, nn.SyncBatchNorm) and m.training
        ]
        with torch.no_grad():
            try:
                for module in synced:
                    module.eval()
                yield stored
            finally:
                for module in synced:
                    module.train()
                for tensor, values in saved:
                    local_values(tensor).copy_(values)

    def _stepped(self, base: AgreedState | None, update_D: Tensor | None, name: str) -> Tensor:
        """Return one tensor's flat values after a step along an update."""
        assert base is not None, "only rank 0 computes weights"
        if update_D is None or base.layout.specs[name].kind != "parameter":
            return base.value(name)
        return base.value(name).sub(update_D[base.layout.slices[name]], alpha=self._step)

    def _evaluate(
        self, batches: _WeightedBatches, seed: int, *, is_foreign: bool
    ) -> tuple[float, str]:
        """Return the loss of all ranks, with the same dropout each time, and any sender's fault."""
        model, ranks, loss, fault = self._model, self._ranks, 0.0, ""
        what = "the loss cannot be evaluated"
        seed_torch(seed + self._share[0])
        with ranks.together():
            try:
                with (
                    aborting_together(model, ranks),
                    blaming_sender(what, code="update-not-scorable", is_foreign=is_foreign),
                ):
                    for batch, weight in batches:
                        value = float(self._loss(model, batch))
                        loss += weight * value if weight else 0.0
            except DecodeError as error:
                if not is_foreign:
                    raise
                fault = error.what
            finally:
                reshard(model)
        losses, faults = zip(*ranks.gather((loss, fault)), strict=True)
        return sum(losses), next(filter(None, faults), "")


@standard_tensor_defaults()
def _read(reader: PayloadReader, layout: StateLayout) -> Tensor:
    values_D = reader.read("parameter", slice(0, reader.layout.parameter_count))
    return layout.realign(values_D, reader.layout)
