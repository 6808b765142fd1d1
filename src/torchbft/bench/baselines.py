"""Reference accuracies from a cohort of peers that train one after another in one process.

There is no ledger and no network. The result is what a trusted aggregator would reach with the same
task, data, inner steps and outer steps. With ``checks=False`` it is the undefended baseline: every
update enters a plain mean, even if it contains NaN.

Shapes: N updates, D parameters, R rows, B float buffer values, I integer buffer values.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import msgspec
import numpy as np
from torch import Tensor

from torchbft.bench.in_process import Cohort, train_batches
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import NEW_OUTER, Outer, RunSpec
from torchbft.pytorch.data import Feed, MapStyle, own_positions, private_seed, round_samples
from torchbft.pytorch.features.extension import task_loss
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.links.base import RoundStart, TrainerHook
from torchbft.pytorch.round.attacker import TrainBatch, intercept_updates, watched_step
from torchbft.pytorch.round.local_round import LocalRound
from torchbft.pytorch.solo import Slices
from torchbft.pytorch.task import Task, TaskStep, build_model, evaluate
from torchbft.tensors.advance import integer_median
from torchbft.tensors.aggregation import get
from torchbft.tensors.compression import get_codec
from torchbft.tensors.compression.lowbit import LowBitCodec
from torchbft.tensors.compression.reader import PayloadReader
from torchbft.tensors.exact import all_finite
from torchbft.tensors.matrix.columns import Columns
from torchbft.tensors.matrix.update_rows import UpdateRows, buffer_rows
from torchbft.tensors.outer import AdaptiveOuterSGD
from torchbft.tensors.state import AgreedState
from torchbft.tensors.step.agreement import agreement
from torchbft.tensors.step.outer_step import Aggregate, OuterStep
from torchbft.tensors.update import Update

Publish = Callable[[int, PeerId, Tensor], None]
"""Called with (round, peer, update) for each honest update, before the attackers act."""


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
        checks: False skips the codec and its validation, and takes a plain mean. The outer
            optimizer of ``mask`` or ``sparseloco`` is then replaced by that of a dense run.
        shards: Each peer's private data. By default, peers get slices of the task's training set.
        evaluate_every: Rounds between evaluations. 0 evaluates only at the end.
        screened: The honest peers screen each round, and the others abstain. The run must have
            ``[screening]``.
    """
    names = [PeerId(peer) for peer in peers or [member.name for member in run.contributors]]
    hooks = attackers or {}
    names.sort(key=lambda name: (name in hooks, name))
    if not checks and isinstance(get_codec(run.aggregation.codec), LowBitCodec):
        run = msgspec.structs.replace(run, outer=NEW_OUTER if run.outer.adaptive else Outer())
    cohort = _TaskCohort(task, run, names, rule, f, hooks, shards, publish)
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
    ) -> None:
        self._task = task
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
        self.on_update = self._publish_if_honest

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
        intercept_updates(work, hook, self._run)
        feed = Feed(data, self._run.training.batch_size, peer=peer)
        return _CohortMember(peer, work, step, feed, hook)

    def add_honest_judges(self) -> None:
        """Let the peers without a hook judge on their own data."""
        for name, member in self._peers.items():
            if member.hook is None:
                self.add_judge(name, task_loss(self._task), member.feed)

    def play_round(self, *, checks: bool) -> None:
        """Train every member and aggregate their updates."""
        if checks:
            self.settle(self.train(self._take_steps))
            return
        start = RoundStart(self.state.round, None, self.state)
        updates = {}
        for name, work in self.members.items():
            work.begin(start)
            self._take_steps(name, start)
            if isinstance(update := work.update(), Update):
                updates[name] = update
                self._publish_if_honest(name, update)
        self.adopt(self._plain_mean([*updates.items()]), updates.keys())

    def _take_steps(self, name: str, start: RoundStart) -> None:
        member = self._peers[name]
        if self._slices is not None:
            (positions,) = self._slices.take(1)
        else:
            seed = private_seed(self._run, member.peer)
            count = round_samples(self._run)
            positions = own_positions(member.feed.samples, start.round, count, seed)
        train_batches(member.work, member.step, start, member.feed.batches(positions), member.hook)

    def _publish_if_honest(self, name: str, update: Update | PayloadReader) -> None:
        if self._publish is not None and self._peers[name].hook is None:
            dense = update if isinstance(update, Update) else update.update()
            self._publish(self.state.round, PeerId(name), dense.parameters_D)

    def _plain_mean(self, decoded: Sequence[tuple[str, Update]]) -> AgreedState:
        layouts = [update.layout or self.state.layout for _, update in decoded]
        before = self.state.select(
            {n for candidate in (self.state.layout, *layouts) for n in candidate.slices}
        )
        rows = [(update, layout) for (_, update), layout in zip(decoded, layouts, strict=True)]
        updates_ND = UpdateRows(rows, before.layout)[:, :]
        mean_D, outer = updates_ND.mean(dim=0), self.pipeline.outer
        if isinstance(outer, AdaptiveOuterSGD) and all_finite(mean_D):
            no_rows_R = np.zeros(before.layout.row_count, np.bool_)
            mean = Aggregate(Columns(before.layout), mean_D, agreement(updates_ND), no_rows_R)
            stepped = OuterStep(before, mean, outer).vectors()
        else:
            stepped = outer.step(before.parameters_D, before.outer_momentum_D, mean_D)
        parameters_D, momentum_D = stepped
        return dataclasses.replace(
            before,
            parameters_D=parameters_D,
            outer_momentum_D=momentum_D,
            float_buffers_B=buffer_rows("float_buffer", rows, before).mean(dim=0),
            int_buffers_I=integer_median(buffer_rows("int_buffer", rows, before)),
            round=before.round + 1,
            inner_step=before.inner_step + self._run.training.inner_steps,
        )

    def evaluate(self) -> tuple[float, float | None]:
        """Return the held-out loss and accuracy of the current state."""
        self.state.load_into(self._model)
        return evaluate(self._task, self._model)
