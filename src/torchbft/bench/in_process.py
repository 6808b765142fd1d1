"""Rounds without nodes, for experiments that train their members in turn."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial

from torchbft.features.screening.in_process import InProcessScreening, Judge
from torchbft.features.screening.trainer.judge import UpdateJudge
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.data import Batch, Feed
from torchbft.pytorch.extensions.base import LossFunction
from torchbft.pytorch.links.base import RoundOutcome, RoundStart, TrainerHook
from torchbft.pytorch.round.attacker import TrainBatch, hooked_batch
from torchbft.pytorch.round.local_round import LocalRound
from torchbft.pytorch.solo import InProcessRounds, next_ledger_fields
from torchbft.tensors import aggregation
from torchbft.tensors.advance import advance
from torchbft.tensors.aggregation import Rule
from torchbft.tensors.candidates import RoundCandidates
from torchbft.tensors.compression.reader import PayloadReader
from torchbft.tensors.pipeline import (
    UpdatePipeline,
    bounds_tensors,
    outer_optimizer_for,
    rounding_for,
)
from torchbft.tensors.state import AgreedState
from torchbft.tensors.step.round_aggregate import Advanced
from torchbft.tensors.update import Update


def train_round(
    work: LocalRound,
    step: TrainBatch,
    start: RoundStart,
    batches: Iterable[Batch],
    hook: TrainerHook | None = None,
) -> None:
    """Begin a member's round, and train its batches. An attacker's ``hook`` may alter them."""
    work.begin(start)
    train_batches(work, step, start, batches, hook)


def train_batches(
    work: LocalRound,
    step: TrainBatch,
    start: RoundStart,
    batches: Iterable[Batch],
    hook: TrainerHook | None = None,
) -> None:
    """Like ``train_round``, in a round that has begun."""
    for index, batch in enumerate(batches):
        step(hooked_batch(batch, hook), round=start.round, index=index, base=start.state.inner_step)
        work.batch_done()


def next_state(
    run: RunSpec,
    state: AgreedState,
    updates: Sequence[tuple[PeerId, Update | PayloadReader]],
    rule: Rule,
    f: int,
    steps: Mapping[str, int] | None = None,
) -> AgreedState:
    """Return the state after a round with these updates, and each member's steps if they differ."""
    fields = next_ledger_fields(run, state, steps or {})
    after, _ = advance(
        state,
        updates,
        rule=rule,
        f=f,
        outer=outer_optimizer_for(run),
        ledger=fields,
        rounding=rounding_for(run),
        bounds_tensors=bounds_tensors(run, rule),
    )
    return after


class Cohort(InProcessRounds):
    """Members that train in turn, with the product's own round, screening and step.

    Args:
        run: The run.
        state: The state before the first round.
        members: Each member's round, in the order in which they train.
        rule: Replaces the run's rule.
        f: Replaces the run's f.

    Attributes:
        judges: Each member's judge. Rounds are screened only if there are any.
        on_update: Is called with each update, before the next member trains.
        payload_bytes: The size of each member's latest payload.
    """

    def __init__(
        self,
        run: RunSpec,
        state: AgreedState,
        members: Mapping[str, LocalRound],
        rule: Rule | None = None,
        f: int | None = None,
    ) -> None:
        self.members = members
        rule = rule or aggregation.get(run.aggregation.rule)
        pipeline = UpdatePipeline(
            rule,
            next(iter(members.values())).codec,
            outer_optimizer_for(run),
            rounding_for(run),
            bounds_tensors(run, rule),
        )
        super().__init__(run, state, pipeline, run.contributor_faults.f if f is None else f)
        self.screening = InProcessScreening(run)
        self.judges: dict[str, Judge] = {}
        self.on_update: Callable[[str, PayloadReader], None] = lambda name, update: None
        self.payload_bytes: dict[str, int] = {}

    def add_judge(self, name: str, loss: LossFunction, feed: Feed) -> UpdateJudge:
        """Let a member judge honestly, on its own model."""
        model = self.members[name].model
        judge = UpdateJudge(self._run, model, loss, feed, self.state.initial_values)
        self.judges[name] = judge.judge
        return judge

    def train(
        self,
        take_steps: Callable[[str, RoundStart], object],
        run_ahead: Callable[[str], object] | None = None,
    ) -> dict[str, PayloadReader]:
        """Train a round, and return the valid updates. The caller may replace or remove some.

        Args:
            take_steps: Trains one member, whose round has begun.
            run_ahead: With overlap, takes its first steps of the next round.
        """
        start = RoundStart(self.state.round, None, self.state)
        updates = {}
        for name, work in self.members.items():
            work.begin(start)
            take_steps(name, start)
            payload = work.finish().payload
            self.payload_bytes[name] = len(payload)
            with suppress(DecodeError):  # such as an update with NaN
                updates[name] = work.codec.read(payload, self.state.layout)
            if name in updates:
                self.on_update(name, updates[name])
            if run_ahead is not None:
                work.run_ahead()
                run_ahead(name)
        return updates

    def settle(self, updates: Mapping[str, PayloadReader]) -> Advanced:
        """Screen and aggregate the accepted updates, and give every member the new state."""
        number = self.round
        screened = partial(self.screening.step, judges=self.judges)
        advanced = self.close(updates, screened if self.judges else RoundCandidates.step)
        for name, work in self.members.items():
            work.settle(RoundOutcome(number, name in updates, False, "", self.state))
        return advanced
