"""The rollout role of ``RoundMachine``: generate for a ticket, and pick what a round trains on.

It keeps nothing that a restart would need: tickets and batches are on the ledger, and a check that
is run again gives the same result. See ``docs/protocol/rollouts.md``.
"""

from __future__ import annotations

from dataclasses import replace

from torchbft.features.rollouts import interface as io
from torchbft.features.rollouts.ledger import queries as q
from torchbft.features.rollouts.ledger.records import (
    AnnouncedBatch,
    Finding,
    Order,
    RolloutState,
)
from torchbft.features.rollouts.ledger.statements import RolloutsMade, RolloutVerdict
from torchbft.features.rollouts.ledger.transition import verdict_error
from torchbft.primitives.digests import sha256
from torchbft.primitives.effects import Effect
from torchbft.primitives.ids import PeerId, Round
from torchbft.protocols.round.ledger import messages as m
from torchbft.protocols.round.ledger.state import LedgerState, RoundPhase, extension
from torchbft.protocols.round.roles.context import RoundContext
from torchbft.protocols.round.roles.contributor import Contributor
from torchbft.protocols.round.roles.feature_role import FeatureRole
from torchbft.protocols.round.roles.interface import StartTraining, StateAdvanced, Waiting
from torchbft.protocols.round.roles.retries import Backoff
from torchbft.protocols.round.roles.stall_detector import FIRST_NOTICE, MAX_NOTICE_GAP

GRACE_SECONDS = 1.0
"""How long after its announcement a learner waits for a batch before it takes another one."""
MISSING_ROUNDS = 2
"""A batch is also reported unavailable after this many rounds, which each moved whole updates."""


class RolloutRole(FeatureRole):
    """Does this peer's part as a worker and as a learner."""

    inputs = (io.Generated, io.BatchStored, io.BatchChecked)

    def __init__(self, ctx: RoundContext, contributor: Contributor) -> None:
        super().__init__(ctx, contributor)
        ctx.trains_from_ledger = True
        self._plan: io.RolloutPlan | None = None
        self._held: set[bytes] = set()
        """The policies that this peer has held since it started."""
        self._order: Order | None = None
        self._generated: io.Generated | None = None
        self._retry = Backoff()
        self._stored: set[bytes] = set()
        self._findings: dict[int, Finding | None] = {}
        self._seen: dict[int, float] = {}
        """When each open batch was first seen."""
        self._training: tuple[int, tuple[int, ...]] = (-1, ())
        self._stuck: tuple[tuple[int, ...], float] = ((), 0.0)
        self._notice: tuple[int, float, float] = (-1, 0.0, 0.0)
        """The round that lacks rollouts, since when, and when to report that next."""

    def on_input(self, event: io.RolloutInput, state: LedgerState, now: float) -> list[Effect]:
        """Note the host's answer to a plan."""
        if isinstance(event, io.BatchChecked):
            self._findings[event.number] = event.finding
        elif isinstance(event, io.BatchStored):
            self._stored.add(event.root)
        elif event.order == self._order:
            self._generated = event
        return []

    def allows_training(self, state: LedgerState) -> bool:
        """Return whether this peer has its rollouts for the current round."""
        return self._training[0] == state.current.number

    def on_training(self, state: LedgerState, start: StartTraining) -> StartTraining:
        """Name the batches to train on by their ticket numbers."""
        return replace(start, batches=self._training[1])

    def step(self, state: LedgerState, applied: StateAdvanced | None, now: float) -> list[Effect]:
        """Sign what is ready, and give the host the remaining work."""
        if applied is None:
            return []
        is_over = state.phase == RoundPhase.FINISHED
        batches = () if is_over else extension(state, RolloutState).batches
        roots = {applied.root, *(one.root for one in q.policies(state))}
        roots.update(batch.order.policy.root for batch in batches)
        self._held = (self._held & roots) | {applied.root}
        self._seen = {batch.number: self._seen.get(batch.number, now) for batch in batches}
        self._findings = {k: v for k, v in self._findings.items() if k in self._seen}
        self._stored &= {batch.root for batch in batches}
        effects, due = self._work(state, now), list[AnnouncedBatch]()
        if is_learner := self._ctx.is_contributor(state.current):
            due, learned = self._learn(state, batches, now)
            effects += learned
        is_current = q.policies(state)[-1].root in self._held
        plan = io.RolloutPlan(
            state.current.number,
            frozenset(roots),
            None if self._generated else self._order,
            tuple(
                self._wanted(state, batch, now)
                for batch in batches
                if (is_learner or batch.worker == self._ctx.me) and not _size_error(state, batch)
            ),
            tuple(
                io.BatchCheck(batch.order, batch.root)
                for batch in dict.fromkeys(due)
                if batch.root in self._stored
                and (is_current or batch.order.policy.root in self._held)
            ),
        )
        if plan != self._plan:
            self._plan = plan
            effects.append(plan)
        return [*effects, *self._report_waiting(state, now)]

    def _sign(self, state: LedgerState, statement: m.Statement) -> list[Effect]:
        """Sign a statement, unless the one signed in the previous round is still valid."""
        log = self._ctx.log
        return [] if log.get(state.current.number - 1, statement.slot) else log.sign(statement)

    # --- Worker -----------------------------------------------------------------------------------

    def _work(self, state: LedgerState, now: float) -> list[Effect]:
        """Keep an order until its ticket closes or its policy is too stale, then announce it."""
        ctx, order = self._ctx, self._order
        is_over = state.phase in (RoundPhase.ROOT, RoundPhase.FINISHED)
        tickets = () if is_over else extension(state, RolloutState).tickets
        ticket = next((one for one in tickets if one.worker == ctx.me), None)
        oldest = q.version(state) + bool(state.unsigned_round) - q.settings_of(state).max_staleness
        usable = [x for x in q.policies(state) if x.version >= oldest and x.root in self._held]
        newest = Order(ticket, usable[-1]) if ticket and usable else None
        has_failed = self._generated is not None and not self._generated.root
        if order is None or order.ticket != ticket or order.policy not in usable or has_failed:
            self._order, self._generated = newest, self._generated if newest == order else None
        made = self._generated
        if made is not None and not made.root and self._retry.is_due(ctx, now):
            self._generated = None
        if made is None or not made.root:
            return []
        self._retry = Backoff()
        policy, head = made.order.policy, ctx.header(state.current.number)
        place = (made.order.ticket.number, policy.version, policy.root, made.root, made.length)
        return self._sign(state, RolloutsMade(*head, *place))

    # --- Learner ----------------------------------------------------------------------------------

    def _learn(
        self, state: LedgerState, batches: tuple[AnnouncedBatch, ...], now: float
    ) -> tuple[list[AnnouncedBatch], list[Effect]]:
        """Return the batches to check, most urgent first, and this peer's new statements."""
        me, assigned = self._ctx.me, [batch for batch in batches if batch.learner]
        for batch in assigned:
            if finding := _size_error(state, batch):
                self._findings[batch.number] = finding
        due, effects = self._select(state, now)
        for batch in (batch for batch in assigned if not batch.is_judged_by(me)):
            finding = self._findings.get(batch.number)
            if batch.number not in self._findings:
                finding = "unavailable" if self._is_missing(state, batch, now) else None
                due += [batch] if batch.learner == me or q.is_disputed(state, batch) else []
            if finding is not None:
                head = self._ctx.header(state.current.number)
                verdict = RolloutVerdict(*head, batch.number, finding)
                effects += [] if verdict_error(verdict, state) else self._sign(state, verdict)
        return due, effects

    def _select(self, state: LedgerState, now: float) -> tuple[list[AnnouncedBatch], list[Effect]]:
        """Take this peer's own batches, and other learners' in place of those that are unusable.

        With too few for twice ``rl.timeout``, it trains on those that passed.

        Returns:
            The batches whose checks the choice waits for, and an abstention if none is usable.
        """
        ctx, settings, number = self._ctx, q.settings_of(state), state.current.number
        supply, wanted = q.supply(state), settings.batches_per_round
        if self.allows_training(state) or not q.is_training(state) or len(supply) < wanted:
            return [], []
        own = ctx.me.encode()
        supply.sort(
            key=lambda x: (x.learner != ctx.me, sha256("rl/spare", own, x.order.ticket.seed))
        )
        chosen = [batch for batch in supply if self._may_pass(batch, now)][:wanted]
        pending = [batch for batch in chosen if batch.number not in self._findings]
        if not pending and len(chosen) < wanted:  # The other learners' verdicts will replace them.
            numbers = tuple(batch.number for batch in supply)
            self._stuck = self._stuck if self._stuck[0] == numbers else (numbers, now)
            if ctx.wait_until(self._stuck[1] + 2 * settings.timeout, now):
                return [], []
        if not chosen and ctx.log.get(number, "open") is None:
            return [], ctx.log.sign(m.Abstention(*ctx.header(number), "no usable rollouts"))
        if not pending:
            self._training = number, tuple(batch.number for batch in chosen)
        return pending, []

    def _may_pass(self, batch: AnnouncedBatch, now: float) -> bool:
        if batch.number in self._findings:
            return self._findings[batch.number] == "pass"
        due = self._seen[batch.number] + GRACE_SECONDS
        return batch.root in self._stored or self._ctx.wait_until(due, now)

    def _is_missing(self, state: LedgerState, batch: AnnouncedBatch, now: float) -> bool:
        is_old = state.current.number >= batch.round + MISSING_ROUNDS
        due = self._seen[batch.number] + (GRACE_SECONDS if is_old else q.settings_of(state).timeout)
        return batch.root not in self._stored and not self._ctx.wait_until(due, now)

    def _wanted(self, state: LedgerState, batch: AnnouncedBatch, now: float) -> io.WantedBatch:
        """A worker may serve only some learners, so after a while they ask each other."""
        holders, due = [batch.worker], self._seen[batch.number] + GRACE_SECONDS / 2
        if batch.root not in self._stored and not self._ctx.wait_until(due, now):
            holders += [member.name for member in state.current.contributors]
        others = tuple(PeerId(name) for name in dict.fromkeys(holders) if name != self._ctx.me)
        return io.WantedBatch(batch.root, batch.length, others)

    def _report_waiting(self, state: LedgerState, now: float) -> list[Effect]:
        number = state.current.number
        if (
            not q.is_training(state)
            or len(q.supply(state)) >= q.settings_of(state).batches_per_round
        ):
            return []
        if self._notice[0] != number:
            self._notice = number, now, now + FIRST_NOTICE
        _, since, due = self._notice
        if self._ctx.wait_until(due, now):
            return []
        self._notice = number, since, now + min(now - since, MAX_NOTICE_GAP)
        self._ctx.wake_at(self._notice[2])
        workers = sorted(PeerId(one.worker) for one in extension(state, RolloutState).tickets)
        return [Waiting(Round(number), "rollouts", tuple(workers), None)]


def _size_error(state: LedgerState, batch: AnnouncedBatch) -> Finding | None:
    if batch.length > q.settings_of(state).max_batch_bytes:
        return "oversized"
    return None if batch.length else "empty"
