"""Reference accuracies from a cohort of peers that train one after another in one process.

There is no ledger and no network. The result is what a trusted aggregator would reach with the same
task, data, inner steps and outer steps.

Given a real run's samples, it is bitwise identical to that run, unless
the run has overlap, unequal steps, gossip or judges.

Shape suffix: D parameters.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import Tensor

from torchbft.bench.in_process import Cohort, train_batches
from torchbft.primitives.errors import TorchbftError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.round.ledger.assignment import sample_indices
from torchbft.pytorch.data import Feed, MapStyle, own_positions, private_seed, round_samples
from torchbft.pytorch.extensions.base import task_loss
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.links.base import RoundStart, TrainerHook
from torchbft.pytorch.round.attacker import TrainBatch, intercept_updates, watched_step
from torchbft.pytorch.round.local_round import LocalRound
from torchbft.pytorch.solo import Slices
from torchbft.pytorch.task import Task, TaskStep, build_model, evaluate
from torchbft.tensors.aggregation import get
from torchbft.tensors.state import AgreedState
from torchbft.tensors.update import Update
from torchbft.verify.signed_ledger import SignedLedger

Publish = Callable[[int, PeerId, Tensor], None]
"""Called with (round, peer, update) for each honest update, before the attackers act."""
AssignedSamples = Sequence[Mapping[str, Sequence[int]]]
"""For each round that counted, each member's indices into the shared dataset."""


@dataclass(frozen=True)
class CohortResult:
    """Held-out metrics after each evaluated round, and the final state.

    Attributes:
        rounds: The evaluated rounds.
        losses: The loss after each.
        accuracies: The accuracy in [0, 1] after each, or None if it is not available. Never NaN.
        state: The final agreed state.
    """

    rounds: tuple[int, ...]
    losses: tuple[float, ...]
    accuracies: tuple[float | None, ...]
    state: AgreedState

    @property
    def accuracy(self) -> float | None:
        """The final accuracy."""
        return self.accuracies[-1]


@dataclass(frozen=True)
class _CohortMember:
    peer: PeerId
    work: LocalRound
    step: TrainBatch
    feed: Feed
    hook: TrainerHook | None


def simulate(
    task: Task,
    run: RunSpec,
    *,
    peers: Sequence[str] | None = None,
    rounds: int | None = None,
    rule: str = "mean",
    f: int = 0,
    attackers: Mapping[str, TrainerHook] | None = None,
    publish: Publish | None = None,
    checks: bool = True,
    shards: Mapping[str, MapStyle] | None = None,
    evaluate_every: int = 1,
    screened: bool = False,
    assigned: AssignedSamples = (),
) -> CohortResult:
    """Train a cohort and evaluate its model.

    Args:
        task: The model, data and loss.
        run: The run whose training settings apply.
        peers: The peers' names. By default, the run's contributors.
        rounds: The number of rounds. By default, the run's.
        rule: The aggregation rule.
        f: The f that the rule is called with.
        attackers: The trainer hook of each Byzantine peer. These peers train after the honest ones.
        publish: Receives each honest update.
        checks: False lets an invalid update make the model NaN, as in a mean without validation.
        shards: Each peer's private data. By default, peers get slices of the task's training set.
        evaluate_every: Rounds between evaluations. 0 evaluates only at the end.
        screened: The honest peers screen each round, and the others abstain. The run must have
            ``[screening]``.
        assigned: The samples of a real run, from ``assigned_samples``. Other rounds and members get
            samples in an order of their own, which can change a short run's result by much.
    """
    names = [PeerId(peer) for peer in peers or [member.name for member in run.contributors]]
    hooks = attackers or {}
    names.sort(key=lambda name: (name in hooks, name))
    cohort = _TaskCohort(task, run, names, rule, f, hooks, shards, publish, assigned)
    if screened:
        cohort.add_honest_judges()
    measured: list[tuple[int, float, float | None]] = []
    total = rounds or run.training.rounds
    for round in range(total):
        cohort.play_round(checks=checks)
        if round == total - 1 or (evaluate_every and (round + 1) % evaluate_every == 0):
            measured.append((round, *cohort.evaluate()))
    numbers, losses, accuracies = zip(*measured, strict=True)
    return CohortResult(numbers, losses, accuracies, cohort.state)


def assigned_samples(run: RunSpec, run_dir: Path) -> AssignedSamples:
    """Return the samples that a run's ledger has assigned, which depend on the members' secrets.

    There are none with private data, in gossip, and before the first signed round.
    """
    if run.data.mode != "assigned" or run.is_gossip:
        return ()
    try:
        signed = SignedLedger(run, run_dir).rounds.values()
    except TorchbftError:
        return ()
    return [
        {
            name: [index for part in parts for index in sample_indices(part)]
            for name, parts in each.decided.assignments
        }
        for each in signed
    ]


@dataclass(frozen=True)
class _Witness:
    """An honest member's hook. As in a real run, it publishes an update before that is encoded."""

    peer: PeerId
    publish: Publish

    def batch(self, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        return x, y

    def update(
        self, round: int, update: Update, codec: object, layout: object, history: object
    ) -> Update:
        self.publish(round, self.peer, update.parameters_D)
        return update


class _TaskCohort(Cohort):
    def __init__(
        self,
        task: Task,
        run: RunSpec,
        names: Sequence[PeerId],
        rule: str,
        f: int,
        hooks: Mapping[str, TrainerHook],
        shards: Mapping[str, MapStyle] | None,
        publish: Publish | None,
        assigned: AssignedSamples,
    ) -> None:
        self._task = task
        self._has_diverged = False
        self._assigned = dict(enumerate(assigned))
        self._run = run
        self._publish = publish
        self._model = build_model(task, run)
        self._slices = None if shards is not None else Slices(run, len(task.train_set))
        initial = initial_state(self._model, run)
        history = get(rule).init(initial.layout.parameter_count)
        start = dataclasses.replace(initial, rule_state=history)
        self._peers = {str(x): self._member(x, hooks.get(x), shards, start) for x in names}
        rounds = {name: member.work for name, member in self._peers.items()}
        super().__init__(run, start, rounds, get(rule), f)

    def _member(
        self,
        peer: PeerId,
        hook: TrainerHook | None,
        shards: Mapping[str, MapStyle] | None,
        start: AgreedState,
    ) -> _CohortMember:
        model = build_model(self._task, self._run)
        optimizer = self._task.build_optimizer(model)
        data = self._task.train_set if shards is None else shards[peer]
        honest = TaskStep(self._task, model, optimizer, self._run, peer)
        step = watched_step(honest, hook, model, task_loss(self._task))
        work = LocalRound(model, [optimizer], (), self._run, start=start)
        witness = _Witness(peer, self._publish) if self._publish else None
        intercept_updates(work, hook or witness, self._run)
        feed = Feed(data, self._run.training.batch_size, peer=peer)
        return _CohortMember(peer, work, step, feed, hook)

    def add_honest_judges(self) -> None:
        """Let the peers without a hook judge on their own data."""
        for name, member in self._peers.items():
            if member.hook is None:
                self.add_judge(name, task_loss(self._task), member.feed)

    def play_round(self, *, checks: bool) -> None:
        """Train every member and aggregate their updates."""
        if self._has_diverged:
            return
        updates = self.train(self._take_steps)
        if checks or len(updates) == len(self.members):
            self.settle(updates)
            return
        self._has_diverged = True
        trained = {name for name, each in self._model.named_parameters() if each.requires_grad}
        state = self.state.select(trained)
        nan_D = torch.full_like(state.parameters_D, math.nan)
        self.state = dataclasses.replace(state, parameters_D=nan_D)

    def _take_steps(self, name: str, start: RoundStart) -> None:
        member = self._peers[name]
        assigned = self._assigned.get(start.round, {}).get(name, ())
        if len(assigned) == round_samples(self._run):
            positions = assigned
        elif self._slices is not None:
            (positions,) = self._slices.take(1)
        else:
            seed = private_seed(self._run, member.peer)
            count = round_samples(self._run)
            positions = own_positions(member.feed.samples, start.round, count, seed)
        train_batches(member.work, member.step, start, member.feed.batches(positions), member.hook)

    def evaluate(self) -> tuple[float, float | None]:
        """Return the held-out loss and accuracy of the current state."""
        self.state.load_into(self._model)
        return evaluate(self._task, self._model)
