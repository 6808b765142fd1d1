"""Measure how much each update of a round lowers the loss on this member's data.

The scorer draws a few batches, evaluates the loss at the state that the round started from, and
again after a short step along the new part of each update (see ``tensors/novelty.py``). It borrows
the trainer's model between rounds and restores it afterwards.

Shape suffix: D parameter values.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

from torchbft.node.features.credit import SCORE_JOB, ScoreRequest
from torchbft.primitives.errors import ConfigError, DecodeError, StorageError
from torchbft.primitives.printable import printable_record
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.wire import decode
from torchbft.protocols.round.features.credit.scores import encode_scores, normalize_gains
from torchbft.protocols.round.ledger.assignment import Slice, sample_indices
from torchbft.pytorch.blame import blaming_sender
from torchbft.pytorch.data import Batch, Feed
from torchbft.pytorch.extension import LossFunction, LossMeasure, TrainerExtension
from torchbft.pytorch.jobs import JobLink, JobSteps
from torchbft.pytorch.links.base import NodeLink
from torchbft.pytorch.links.ranks import RankLink
from torchbft.pytorch.round.local_round import standard_tensor_defaults
from torchbft.pytorch.round.randomness import seed_torch
from torchbft.pytorch.sharding.job_checks import is_sharded
from torchbft.tensors.compression import get_codec
from torchbft.tensors.compression.reader import PayloadReader
from torchbft.tensors.layout import StateLayout, local_tensors
from torchbft.tensors.novelty import NovelPart, novel_parts
from torchbft.tensors.state import AgreedState

COMPUTE_SHARE = 0.06
"""The default number of batches aims at this share of a round's training compute."""
FORWARDS_PER_BATCH = 3
"""Training on a batch costs about as much as this many forward passes."""
MIN_BATCHES, MAX_BATCHES = 2, 16
CANDIDATES = 8
"""Samples drawn for each one that is needed, so that enough remain outside the round's own."""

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
    """Scores rounds with one member's model and data.

    Args:
        run: A run with credit.
        model: The trainer's model, without a DDP wrapper.
        loss: The loss function.
        feed: The data to draw from.
        initial_values: The values of the frozen tensors.
    """

    def __init__(
        self,
        run: RunSpec,
        model: nn.Module,
        loss: LossFunction,
        feed: Feed,
        initial_values: Mapping[str, Tensor],
    ) -> None:
        assert run.scoring is not None, "the run has no credit"
        self._run, self._model, self._loss, self._feed = run, model, loss, feed
        self._initial_values, self._codec = initial_values, get_codec(run.aggregation.codec)
        self._step = run.scoring.step * run.outer.learning_rate
        self._last_base: AgreedState | None = None

    def run_job(self, data: bytes) -> JobSteps:
        """Handle the node's ``ScoreRequest``, in one step because it borrows the model."""
        request = decode(data, ScoreRequest, limit=len(data))
        with standard_tensor_defaults():
            base = AgreedState.load(request.base, initial_values=self._initial_values, trusted=True)
            open_payload = partial(self._codec.open, layout=base.layout, validated=True)
            updates = {author: open_payload(Path(file)) for author, file in request.updates}
            try:
                previous = {author: open_payload(Path(file)) for author, file in request.previous}
            except StorageError:  # pruned since the job was queued
                previous = {}
        scores = self.score(base, updates, previous, request.seed, request.trained)
        yield from ()
        return b"" if scores is None else encode_scores(scores)

    def score(
        self,
        base: AgreedState,
        updates: Mapping[str, PayloadReader],
        previous: Mapping[str, PayloadReader],
        seed: bytes,
        trained: Sequence[Slice] = (),
    ) -> tuple[int, ...] | None:
        """Return each update's score, or None if the loss does not respond to most of them.

        An update on which the loss raises gets the lowest score. An error at ``base``, or a local
        one, is raised instead. This changes the state of torch's global generators.

        Args:
            base: The state that the round started from.
            updates: The round's updates by author.
            previous: Those of the round before.
            seed: Draws the batches.
            trained: The samples that the round assigned.
        """
        count = scoring_batches(self._run, len(updates)) * self._feed.batch_size
        number = int.from_bytes(seed[:8], "big") >> 1
        seed_torch(number)  # datasets may augment at random
        batches = list(self._feed.batches(draw_positions(self._feed.samples, count, seed, trained)))
        live = base.layout.tensors_of(self._model)
        with standard_tensor_defaults():
            trainable = {name for name, tensor in live.items() if tensor.requires_grad}
            base = base.select(trainable.union(base.layout.slices))
            parts = self._novel_parts(base, updates, previous, number)
        gains: list[float] = []
        with self._borrowed(base, live):
            before = self._evaluate(base, live, None, batches, number)
            for author, part in zip(updates, parts, strict=True):
                if part.values_D is None:
                    gains.append(0.0)
                    continue
                try:
                    with blaming_sender("the loss cannot be evaluated", code="update-not-scorable"):
                        gain = before - self._evaluate(base, live, part.values_D, batches, number)
                except DecodeError as error:
                    _log.warning("the update of %s gets the lowest score: %s", author, error.what)
                    gain = -math.inf
                gains.append(gain / part.copies if gain > 0 else gain)
        return normalize_gains(gains)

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
    def _borrowed(self, base: AgreedState, live: Mapping[str, Tensor]) -> Iterator[None]:
        """Disable gradients, and afterwards put the model back as it was."""
        specs = (s for s in base.layout.all_tensors if s.kind != "parameter")
        names = {*base.layout.slices, *(spec.name for spec in specs)}
        local = local_tensors(self._model, base.layout.local)
        live = {**live, **{n: t for n, t in local.items() if not isinstance(t, nn.Parameter)}}
        names |= live.keys() & local.keys()
        saved = {name: live[name].detach().to("cpu", copy=True) for name in names}
        # Only one rank of a DDP job scores, so it must not wait for the others.
        synced = [
            m for m in self._model.modules() if isinstance(m, nn.SyncBatchNorm) and m.training
        ]
        with torch.no_grad():
            try:
                for module in synced:
                    module.eval()
                yield
            finally:
                for module in synced:
                    module.train()
                for name, values in saved.items():
                    live[name].copy_(values)

    def _evaluate(
        self,
        base: AgreedState,
        live: Mapping[str, Tensor],
        update_D: Tensor | None,
        batches: Sequence[Batch],
        seed: int,
    ) -> float:
        """Return the loss after a step along an update, with the same dropout for all of them."""
        for spec in base.layout.tensors:
            values = base.value(spec.name)
            if update_D is not None and spec.kind == "parameter":
                values = values.sub(update_D[base.layout.slices[spec.name]], alpha=self._step)
            live[spec.name].copy_(values.view(spec.shape))
        seed_torch(seed)
        return sum(float(self._loss(self._model, batch)) for batch in batches)


@standard_tensor_defaults()
def _read(reader: PayloadReader, layout: StateLayout) -> Tensor:
    values_D = reader.read("parameter", slice(0, reader.layout.parameter_count))
    return layout.realign(values_D, reader.layout)


class ScoringExtension(TrainerExtension):
    """Answers the node's scoring jobs: by declining them, until ``use`` names a loss function."""

    def attach(self, link: NodeLink, peer: str, ranks: int, warn: Callable[[str], None]) -> None:
        """Register the job. In a DDP job rank 0 scores, with its usual batch size."""
        self._peer, self._warn = peer, warn
        self._batch_size = self._run.training.batch_size // ranks
        node = link.node if isinstance(link, RankLink) else link
        self._jobs = node.jobs if isinstance(node, JobLink) else None
        if self._jobs is not None:
            self._jobs.register(SCORE_JOB, self._decline)

    def use(self, model: nn.Module, how: LossMeasure, initial_values: Mapping[str, Tensor]) -> None:
        """Score from now on. Raises ConfigError for a sharded model."""
        if is_sharded(model):
            raise ConfigError(
                "a sharded model cannot score updates, because rank 0 scores alone",
                where="swarm.score_with",
                hint="remove the call: this member still trains and is paid, and the others score",
                code="sharded-scoring",
            )
        feed = Feed(how.dataset, self._batch_size, how.collate, peer=self._peer)
        if self._jobs is not None:
            scorer = UpdateScorer(self._run, model, how.loss, feed, initial_values)
            self._jobs.register(SCORE_JOB, scorer.run_job)

    def _decline(self, request: bytes) -> JobSteps:
        self._warn(
            "this run gives credit, but this member scores no updates; call"
            " swarm.score_with(loss_fn, dataset) before the loop. A round with fewer than 2f+1"
            " scorers earns nothing"
        )
        yield from ()
        return b""
