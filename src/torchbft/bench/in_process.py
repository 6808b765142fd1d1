"""Rounds without nodes, for experiments that train their members in turn."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress

from torchbft.primitives.errors import DecodeError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.data import Batch, Feed
from torchbft.pytorch.features.extension import LossFunction
from torchbft.pytorch.features.screening.in_process import InProcessScreening, Judge
from torchbft.pytorch.features.screening.judge import UpdateJudge
from torchbft.pytorch.links.base import RoundOutcome, RoundStart, TrainerHook
from torchbft.pytorch.round.attacker import TrainBatch, hooked_batch
from torchbft.pytorch.round.local_round import LocalRound
from torchbft.tensors import aggregation
from torchbft.tensors.advance import LedgerFields, advance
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
    fields = _ledger_fields(run, state, steps or {})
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


def _ledger_fields(run: RunSpec, state: AgreedState, steps: Mapping[str, int]) -> LedgerFields:
    inner_step = state.inner_step + run.training.inner_steps
    digests = state.membership_digest, state.credit_digest
    weights = run.aggregation.member_weights or {}
    return LedgerFields(state.round + 1, inner_step, 0, 0, *digests, steps, weights)


class Cohort:
    """Members that train in turn, with the product's own round, screening and step.

    Args:
        run: The run.
        state: The state before the first round.
        members: Each member's round, in the order in which they train.
        rule: Replaces the run's rule.
        f: Replaces the run's f.

    Attributes:
        state: The agreed state.
        judges: Each member's judge. Rounds are screened only if there are any.
        steps: Each member's inner steps, or empty if all take the run's.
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
        self._run = run
        self.state = state
        self.members = members
        rule = rule or aggregation.get(run.aggregation.rule)
        self.pipeline = UpdatePipeline(
            rule,
            next(iter(members.values())).codec,
            outer_optimizer_for(run),
            rounding_for(run),
            bounds_tensors(run, rule),
        )
        self.f = run.contributor_faults.f if f is None else f
        self.screening = InProcessScreening(run)
        self.judges: dict[str, Judge] = {}
        self.steps: Mapping[str, int] = {}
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

    def candidates(self, updates: Mapping[str, PayloadReader]) -> RoundCandidates:
        """Return the states that the open round could end with, given these updates."""
        ledger = _ledger_fields(self._run, self.state, self.steps)
        ordered = dict(sorted(updates.items()))
        return RoundCandidates(self.pipeline, self.state, ordered, self.f, ledger)

    def settle(self, updates: Mapping[str, PayloadReader]) -> None:
        """Screen and aggregate the accepted updates, and give every member the new state."""
        candidates = self.candidates(updates)
        state, _ = (
            self.screening.step(candidates, self.judges) if self.judges else candidates.step()
        )
        self.adopt(state, updates.keys())

    def adopt(self, state: AgreedState, accepted: Collection[str]) -> None:
        """End the open round with any state."""
        for name, work in self.members.items():
            work.settle(RoundOutcome(self.state.round, name in accepted, False, "", state))
        self.state = state
