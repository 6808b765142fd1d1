"""One training run of the compression benchmark, with all members in this process.

Honest members run the trainer's ``LocalRound``, so encoding and error feedback are the product's.
Every payload is decoded and applied by ``advance``. Attackers see the round's decoded honest
updates, collude, and must encode their update with the run's codec.

The text is the King James Bible of the built-in ``kjv`` task, with the same held-out part.

Shape suffixes: N honest members, D weights, W windows of text, B batch, T characters of a window.
"""

from __future__ import annotations

import time
from dataclasses import dataclass, replace
from functools import cache
from typing import Any

import torch
from text_models import MODELS, TextModel
from torch import Tensor, nn

from torchbft import attacks
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.links.base import RoundOutcome, RoundStart
from torchbft.pytorch.local_round import LocalRound, initial_state
from torchbft.pytorch.solo import local_run
from torchbft.pytorch.tasks.kjv import KingJamesBible
from torchbft.tensors.advance import LedgerFields, advance
from torchbft.tensors.compression import BaseCodec
from torchbft.tensors.compression.reader import PayloadReader
from torchbft.tensors.pipeline import UpdatePipeline
from torchbft.tensors.state import AgreedState

MEMBERS, ATTACKERS = 7, 2
NO_ATTACK = "none"
WARMUP, COOLDOWN = 0.05, 0.4
"""The shares of a run in which the inner learning rate rises from zero and falls to zero."""


@dataclass(frozen=True)
class Trial:
    """Everything that determines one training run.

    Attributes:
        model: A key of ``MODELS``.
        tables: The run file's tables that depend on the codec.
        attack: What two of the seven members do. With ``"none"``, all seven are honest.
        seed: Seeds the weights and the batches.
        rounds: The length of the run.
        inner_steps: Optimizer steps per round.
        is_iid: False gives each honest member its own consecutive part of the text.
        points: The number of evaluations, at equal distances.
    """

    model: str
    tables: dict[str, dict[str, Any]]
    attack: str
    seed: int
    rounds: int
    inner_steps: int = 5
    is_iid: bool = True
    points: int = 10


class HonestMembers:
    """The trainers of the honest members, whose weights are the rows of one matrix.

    Attributes:
        state: The agreed state.
        sent_bytes: The total size of the first member's payloads.
    """

    def __init__(self, trial: Trial, run: RunSpec) -> None:
        count = MEMBERS if trial.attack == NO_ATTACK else MEMBERS - ATTACKERS
        self._trial, self._model = trial, MODELS[trial.model]
        self._rng = torch.Generator().manual_seed(trial.seed)
        self._weights_ND = self._model.initial_weights(self._rng).repeat(count, 1)
        modules = [nn.ParameterList([row_D]) for row_D in self._weights_ND]
        self._parameters = [module[0] for module in modules]
        self._optimizers = [
            torch.optim.AdamW(module.parameters(), betas=(0.9, 0.95), fused=True)
            for module in modules
        ]
        self.state, self.sent_bytes = initial_state(modules[0], run), 0
        self._trainers = [
            LocalRound(module, [optimizer], (), run, start=self.state, traced=False)
            for module, optimizer in zip(modules, self._optimizers, strict=True)
        ]
        self._trained_D, self._sent_D = torch.zeros(2, self._weights_ND.shape[1])

    @property
    def drift(self) -> float:
        """How far the first member's updates have strayed from its training, from 0 to 1.

        This is the sine of the angle between the sum of its local changes and the sum of what it
        sent. A mere difference in length does not count, since the outer learning rate corrects it.
        """
        cosine = torch.cosine_similarity(self._trained_D.double(), self._sent_D.double(), dim=0)
        return float((1 - cosine**2).clamp(min=0).sqrt())

    def train_round(self) -> list[PayloadReader]:
        """Take the inner steps of a round, and return the validated payloads."""
        for trainer in self._trainers:
            trainer.begin(RoundStart(self.state.round, None, self.state))
        start_D = self._weights_ND[0].clone()
        for step in range(self._trial.inner_steps):
            self._step(self.state.inner_step + step)
        self._trained_D += start_D - self._weights_ND[0]
        payloads = [trainer.finish().payload for trainer in self._trainers]
        updates = [self._trainers[0].codec.read(each, self.state.layout) for each in payloads]
        self._sent_D += updates[0].update().parameters_D
        self.sent_bytes += len(payloads[0])
        return updates

    def settle(self, state: AgreedState) -> None:
        """End a round that accepted every update and led to ``state``."""
        for trainer in self._trainers:
            trainer.settle(RoundOutcome(self.state.round, True, False, "", state))
        self.state = state

    def _step(self, step: int) -> None:
        steps = self._trial.rounds * self._trial.inner_steps
        factor = min(1.0, (step + 1) / (WARMUP * steps), (steps - step) / (COOLDOWN * steps))
        weights_ND = self._weights_ND.detach().requires_grad_()
        self._model.losses(weights_ND, self._next_batches()).sum().backward()
        for index, optimizer in enumerate(self._optimizers):
            self._parameters[index].grad = weights_ND.grad[index]
            optimizer.param_groups[0]["lr"] = self._model.learning_rate * factor
            optimizer.step()
            self._trainers[index].batch_done()

    def _next_batches(self) -> Tensor:
        """Draw for all seven members, so that an attack does not change the honest batches."""
        windows_WT, count = _windows(self._model)[0], len(self._trainers)
        shard = len(windows_WT) if self._trial.is_iid else len(windows_WT) // count
        picks_NB = torch.randint(shard, (MEMBERS, self._model.batch_size), generator=self._rng)
        first_N1 = torch.arange(count)[:, None] * (0 if self._trial.is_iid else shard)
        return windows_WT[first_N1 + picks_NB[:count]]


def train(trial: Trial) -> dict[str, Any]:
    """Run a trial.

    Returns:
        ``curve``: at each evaluation the round, the validation loss, and the first member's drift
        and total payload bytes. Also ``parameters``, ``compression_ratio`` and ``cpu_seconds``.
    """
    began, model = time.process_time(), MODELS[trial.model]
    length = {"inner_steps": trial.inner_steps, "rounds": trial.rounds}
    tables = trial.tables | {"training": trial.tables.get("training", {}) | length}
    run = local_run(MEMBERS, seed=trial.seed, **tables)
    pipeline, honest = UpdatePipeline.from_run(run), HonestMembers(trial, run)
    peers = [PeerId(member.name) for member in run.contributors]
    curve = []
    for round in range(1, trial.rounds + 1):
        updates = honest.train_round()
        if trial.attack != NO_ATTACK:
            forged = _forge(trial.attack, updates, pipeline.codec, honest.state)
            updates += [pipeline.codec.read(forged, honest.state.layout) for _ in range(ATTACKERS)]
        state, _ = advance(
            honest.state,
            list(zip(peers, updates, strict=True)),
            rule=pipeline.rule,
            f=ATTACKERS,
            outer=pipeline.outer,
            ledger=LedgerFields(round, round * trial.inner_steps, 0, 0, bytes(32), bytes(32)),
        )
        honest.settle(state)
        if round * trial.points % trial.rounds < trial.points:
            point = {"round": round, "bytes": honest.sent_bytes, "drift": honest.drift}
            curve.append(point | {"loss": _validation_loss(model, state.parameters_D)})
    parameters = honest.state.layout.parameter_count
    return {
        "curve": curve,
        "parameters": parameters,
        "compression_ratio": 4 * parameters * trial.rounds / honest.sent_bytes,
        "cpu_seconds": time.process_time() - began,
    }


def _forge(name: str, honest: list[PayloadReader], codec: BaseCodec, state: AgreedState) -> bytes:
    """Return the payload that all attackers send."""
    updates = [reader.update() for reader in honest]
    honest_ND = torch.stack([update.parameters_D for update in updates])
    view = attacks.VectorView(honest_ND[0], honest_ND, n=MEMBERS, f=ATTACKERS, round=state.round)
    forged = replace(updates[0], parameters_D=attacks.get(name)().forge(view))
    return codec.encode(forged, turn=state.round)[0]


def _validation_loss(model: TextModel, weights_D: Tensor) -> float:
    parts = _windows(model)[1].chunk(16)  # small enough for the CPU's cache
    total = sum(len(part) * float(model.losses(weights_D[None], part[None])) for part in parts)
    return total / sum(map(len, parts))


@cache
def _bible() -> KingJamesBible:
    return KingJamesBible()


@cache
def _windows(model: TextModel) -> tuple[Tensor, Tensor]:
    """Return the training and validation windows (W, T), in the order of the text."""
    training_WT, validation_WT = (
        dataset.tensors[0].unfold(1, model.context + 1, stride).flatten(0, 1)
        for dataset, stride in (
            (_bible().train_set, model.context),
            (_bible().test_set, model.predicted),
        )
    )
    return training_WT, validation_WT
