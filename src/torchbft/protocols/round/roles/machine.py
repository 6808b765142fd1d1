"""The sending side of the round protocol: what one peer signs, requests and waits for.

The ledger makes every decision (see ``transition``). This sans-I/O machine only acts on the
committed state and on what the peer has seen itself. Its roles are:

- ``Contributor``: upon holding the newest signed root, train; upon the result, commit; upon the
  close of the commit window, reveal and offer the payload.
- ``WindowVoter``: upon a window's timeout, vote to close it; upon the close of the reveal window,
  fetch the payloads and attest.
- ``StateFollower``: upon a decided round, aggregate it, or copy the state if this peer is behind.
- ``AggregateExchange``: in a run with light members, offer or fetch each round's aggregate.
- ``RootCertifier``: upon the new state, vote for its root; upon a quorum, submit the certificate.
- ``EvidenceReporter`` and ``MembershipProposals``: submit evidence, and the operator's votes.
- A ``FeatureRole`` for each optional feature that the genesis enables.
- ``StallDetector``: report whom a phase waits for, and halt if the run cannot continue.

Every input updates the local facts and then runs all roles in a fixed order, so a restart needs no
special path: this peer's statements come back from its log, and everything else is seen again.

The machine signs at most one statement per slot, persists it before sending it, and resends the
same bytes until it is final or too late. A reveal is sent only after the commit window has closed.
``Waits`` sets the deadlines, which fire without any message. See ``docs/protocol/round.md``.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

from torchbft.primitives.effects import Effect, Received
from torchbft.primitives.errors import MisuseError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import KeyRing, SigningKey
from torchbft.primitives.runspec import Timing
from torchbft.protocols.round.ledger import events as ev
from torchbft.protocols.round.ledger import messages as m
from torchbft.protocols.round.ledger import progress
from torchbft.protocols.round.ledger.application import RoundApplication
from torchbft.protocols.round.ledger.kinds import kind_of
from torchbft.protocols.round.ledger.rules import LEDGER_PARTS, enabled_rules
from torchbft.protocols.round.ledger.state import LedgerState, RoundPhase
from torchbft.protocols.round.roles import interface as io
from torchbft.protocols.round.roles.accusations import (
    EvidenceReporter,
    conviction_report,
    fault_reports,
)
from torchbft.protocols.round.roles.aggregates import AggregateExchange
from torchbft.protocols.round.roles.context import RoundContext
from torchbft.protocols.round.roles.contributor import Contributor
from torchbft.protocols.round.roles.feature_role import ROLE_PARTS, FeatureRole
from torchbft.protocols.round.roles.proposals import MembershipProposals
from torchbft.protocols.round.roles.remedies import START_ANEW, void_streak_remedy
from torchbft.protocols.round.roles.results import RoundResults
from torchbft.protocols.round.roles.root_certifier import RootCertifier
from torchbft.protocols.round.roles.signed_log import SignedLog
from torchbft.protocols.round.roles.stall_detector import StallDetector, convictions_error
from torchbft.protocols.round.roles.state_follower import StateFollower
from torchbft.protocols.round.roles.window_voter import WindowVoter

MAX_VOID_STREAK = 5
"""Consecutive void rounds after which the run halts. Timeouts may have grown 16-fold by then."""


def _roles_of(state: LedgerState) -> list[type[FeatureRole]]:
    held = {rules.settings for rules in enabled_rules(state)}
    enabled = (x for x in ROLE_PARTS.features() if LEDGER_PARTS.part_of(x).settings in held)
    return list(dict.fromkeys(map(ROLE_PARTS.part_of, enabled)))


class RoundMachine:
    """Runs the round protocol for one peer. Inputs and effects are defined in ``interface``.

    Args:
        me: This peer.
        timing: The run file's timeout settings.
        key: This peer's voting key, or all of its keys during a rotation.
        secret: 32 secret bytes from which salts and beacon secrets are derived.
        application: This peer's application, with its blocks already replayed. It is only read.
        records: The contents of the ``statements`` log.

    Attributes:
        results: How recent rounds ended for this peer.

    Raises:
        CorruptLogError: If a record is not a statement.
    """

    def __init__(
        self,
        me: PeerId,
        timing: Timing,
        key: SigningKey | KeyRing,
        secret: bytes,
        application: RoundApplication,
        records: Sequence[bytes] = (),
    ) -> None:
        if len(secret) != 32:
            raise MisuseError(f"secret must be 32 bytes, got {len(secret)}", where="RoundMachine")
        self._keys = KeyRing.of(key)
        log = SignedLog(me, self._keys, records, application)
        self._ctx = ctx = RoundContext(me, timing, application, log, secret)
        self.results = RoundResults(me)
        self._contributor = Contributor(ctx)
        self._voter = WindowVoter(ctx)
        self._roots = RootCertifier(ctx)
        self._aggregates = AggregateExchange(ctx)
        self._follower = StateFollower(ctx, self._roots, self._aggregates, self.results)
        self._stalls = StallDetector(ctx, self._voter, self._roots)
        self._evidence = EvidenceReporter(ctx)
        self._proposals = MembershipProposals(ctx)
        self._features = [role(ctx, self._contributor) for role in _roles_of(application.state)]
        self._takers = {kind: role for role in self._features for kind in role.inputs}
        self._phase: tuple[int, str] | None = None
        self._checked: LedgerState | None = None
        self._void_streak = 0
        """Counts only void rounds witnessed live, so a peer that replays them does not halt."""
        self._halted = False

    def start(self, now: float) -> list[Effect]:
        """Resume from the log and the ledger state. Call this once, before ``handle``."""
        self._observe_ledger((), now)
        return [*self._contributor.resume(self._ctx.application.state, now), *self._run_roles(now)]

    def handle(self, event: object, now: float) -> list[Effect]:
        """Process an input of ``interface`` or of a feature, and return the effects, in order."""
        if self._halted or (isinstance(event, io.TxReceived) and not self._on_tx(event.tx, now)):
            return []
        if isinstance(event, io.TransferProgressed):  # it can only postpone a deadline
            self._ctx.arrivals.record_progress(event.root, now)
            return []
        if isinstance(event, io.Trained):
            for role in self._features:
                event = role.on_trained(event, now)
        return [*self._on_input(event, now), *self._run_roles(now)]

    def deadline(self) -> float | None:
        """Return when to call ``handle(Tick(), now)`` if no other input arrives first."""
        return None if self._halted else self._ctx.deadline

    def awaits_until(self, name: str, number: int, phase: str) -> float:
        """Return when this peer would give up on a member's answer, as things stand.

        That is infinite before the phase has begun, and in the past once it has ended.
        """
        ctx = self._ctx
        state = ctx.application.state
        for wait in (self._voter.open_wait(state), *(x.open_wait(state) for x in self._features)):
            if wait is not None and (wait.round, wait.phase) == (number, phase):
                return ctx.waits.deadline_for(wait, name)
        is_ahead = (number, RoundPhase.COMMIT) == (state.current.number, state.phase)
        return math.inf if is_ahead and phase == "commit" else -math.inf

    def last_arrival(self, number: int, kind: str) -> float | None:
        """Return when a round's latest statement for a slot arrived, or None if none has."""
        return max(self._ctx.arrivals.delays(number, kind, 0.0), default=None)

    # --- Inputs -----------------------------------------------------------------------------------

    def _on_input(self, event: object, now: float) -> list[Effect]:
        ctx, state = self._ctx, self._ctx.application.state
        if (role := self._takers.get(type(event))) is not None:
            return role.on_input(event, state, now)
        match event:
            case io.LedgerAdvanced():
                self._observe_ledger(event.events, now)
                effects = self._end_phase(state, now)
                return effects + [x for item in event.events for x in self._on_ledger_event(item)]
            case io.StartChosen():
                return ctx.log.sign(m.StartChoice(*ctx.header(state.current.number), event.root))
            case io.Trained():
                return self._contributor.on_trained(event, state, now)
            case io.Abstained():
                return self._contributor.on_abstained(event, state, now)
            case io.StopRequested():
                self._contributor.on_stop_request(event)
            case io.ConnectionsChanged():
                ctx.waits.connected = {ctx.me, *event.peers}
            case io.PayloadStored() | io.PayloadRejected():
                ctx.arrivals.record_payload(event, now)
            case io.StateAdvanced():
                self._follower.applied = event
            case io.EvidenceFound():
                self._evidence.add(event.evidence)
            case Received():
                answers = self._aggregates.on_message(event, state)
                for role in self._features:
                    answers += role.on_message(event, state, now)
                return [*answers, *self._roots.on_message(event, state, now)]
            case io.AggregateStored():
                return self._aggregates.on_stored(event)
            case io.VoidRequested():
                reason = event.reason[: m.MAX_REASON_BYTES]
                return ctx.log.sign(m.VoidVote(*ctx.header(event.round), reason))
            case io.SetProposals():
                self._proposals.replace(event.changes)
            case io.KeyAdded():
                self._keys.add(event.key)
        return []

    def _on_tx(self, tx: bytes, now: float) -> bool:
        """Record another peer's transaction, and return whether the roles need to run.

        Blocks are what advances a round. A transaction matters only if it is the first of its kind
        or can move a deadline.
        """
        ctx = self._ctx
        if ctx.application.mempool_error(tx) is not None:
            return False
        parsed, current = m.parse(tx), ctx.application.state.current
        if not kind_of(parsed.statement).tracked:
            return False
        is_first = self.last_arrival(parsed.statement.round, parsed.slot) is None
        ctx.arrivals.record_tx(parsed, tx, now)
        kind = "commit" if parsed.slot == m.ABSTAIN_SLOT else parsed.slot
        if is_first or kind == "attest":
            return is_first
        if kind not in ("commit", "open"):
            return True
        jury = ctx.jury(current)
        count = len(ctx.arrivals.delays(parsed.statement.round, kind, now, jury.uncounted))
        return count == jury.f + 1 or count >= jury.quorum

    def _observe_ledger(self, events: Sequence[ev.Event], now: float) -> None:
        self._ctx.arrivals.record_ledger(self._ctx.application.state, now)
        self.results.update(self._ctx.application.state, events)

    def _on_ledger_event(self, event: ev.Event) -> list[Effect]:
        ctx = self._ctx
        match event:
            case ev.RoundDecided():
                ctx.waits.round_ended(needs_more_time=False)
                self._void_streak = 0
                return fault_reports(event)
            case ev.RoundVoid(number, reason):
                # A longer timeout helps only if members were too slow. A round that was voted void
                # has no outcomes.
                if event.outcomes and not event.is_from_abstentions:
                    ctx.waits.round_ended(needs_more_time=True)
                self._void_streak += ctx.log.has_round(number) or ctx.arrivals.has_txs(number)
                return [self._follower.drop_round(number, reason), *fault_reports(event)]
            case ev.RootSigned(number, root):
                return [io.RootAgreed(number, root, on_ledger=True)]
            case ev.Convicted():
                return [conviction_report(event)]
        return []

    # --- Running the roles ------------------------------------------------------------------------

    def _run_roles(self, now: float) -> list[Effect]:
        """Do everything that is possible now, and work out the next deadline."""
        state = self._ctx.application.state
        self._ctx.deadline = None
        self._track_phase(state, now)
        effects: list[Effect] = []
        for step in self._steps(state, now):
            effects += step
            if step and isinstance(step[-1], io.Halt):
                self._halted = True
                return effects
        submissions, next_resend = self._ctx.log.submissions(now)
        self._ctx.wake_at(next_resend)
        return [*effects, *submissions]

    def _steps(self, state: LedgerState, now: float) -> Iterator[list[Effect]]:
        """Yield the effects of each step. No step runs after one whose last effect is ``Halt``."""
        follower = self._follower
        if state is not self._checked:
            self._checked = state
            yield self._check_log()
            yield self._check_run(state)
        yield self._voter.announce_ready(state, has_model=follower.applied is not None)
        yield self._evidence.submit(state)
        yield self._proposals.vote(state)
        yield self._contributor.vote_stop(state)
        yield self._roots.certify(state, follower.computed, now)
        for role in self._features:
            yield role.step(state, follower.applied, now)
        yield follower.advance(state, now)
        yield follower.fetch_aggregates(state, now)
        root = follower.training_root(state)
        if follower.is_catching_up(state):
            yield self._contributor.sit_out(state, root, now)
        yield self._train(state, root, now)
        yield self._voter.vote_timeout(state, now)
        yield self._contributor.offer_payload(state)
        yield self._voter.attest(state, now)
        yield self._stalls.check_votes(state, now)
        yield self._stalls.check_commitments(state, now)
        yield self._stalls.report_waiting(state, now)
        yield self._finish(state)

    def _train(self, state: LedgerState, root: bytes | None, now: float) -> list[Effect]:
        roles = self._features
        if root is None or not all(role.allows_training(state) for role in roles):
            return []
        if (start := self._contributor.train(state, root, now)) is None:
            return []
        for role in roles:
            start = role.on_training(state, start)
        return [
            start,
            *(x for role in roles for x in role.step(state, self._follower.applied, now)),
        ]

    def _end_phase(self, state: LedgerState, now: float) -> list[Effect]:
        if self._phase is None or self._phase == (state.current.number, state.phase):
            return []
        return self._voter.end_phase(state, *self._phase, now)

    def _track_phase(self, state: LedgerState, now: float) -> None:
        """Notice a new phase, and start its timeout once this peer can do its part."""
        ctx, phase = self._ctx, (state.current.number, state.phase)
        if phase != self._phase:
            self._phase, ctx.phase_start = phase, None
            self._stalls.start_phase(now)
            for role in self._features:
                role.on_phase(state, now)
            ctx.forget(state.current.number - 1)
        waits_for_root = state.phase == RoundPhase.COMMIT and self._roots.is_waiting(state)
        if ctx.phase_start is None and not waits_for_root:
            ctx.start_phase(now)

    def _check_log(self) -> list[Effect]:
        """Halt if this peer may have signed something that it does not remember."""
        unlogged = self._ctx.log.unlogged_statement()
        if unlogged is None:
            return []
        reason = (
            f"the ledger holds a statement by {self._ctx.me} that is not in its log ({unlogged}):"
            " the log was lost, or the key is used twice; rotate the key with"
            " torchbft members run.toml rotate NAME,"
            " then move the old logs away as docs/guides/troubleshooting.md describes"
        )
        return [io.Halt(reason, mute=True)]

    def _check_run(self, state: LedgerState) -> list[Effect]:
        error = convictions_error(state)
        if error is None and self._void_streak >= MAX_VOID_STREAK:
            error = (
                f"{self._void_streak} rounds in a row are void (the last:"
                f" {state.rounds[0].reason}); {void_streak_remedy(state)}"
            )
        n, needed = len(state.current.contributors), state.current.m_min
        if n < needed and state.phase not in (RoundPhase.READY, RoundPhase.FINISHED):
            shortage = f"only {n} contributors are left, but a round needs {needed}"
            error = error or f"{shortage}; {START_ANEW}"
        return [io.Halt(error)] if error else []

    def _finish(self, state: LedgerState) -> list[Effect]:
        if state.phase != RoundPhase.FINISHED:
            return []
        if error := progress.untrained_error(state):
            remedy = (
                "create a new run with torchbft init in a new directory, or, if this run continues"
                " another, with torchbft continue"
            )
            return [io.Halt(f"{error}; {remedy}")]
        if self._follower.is_at(state.signed) and self._ctx.once("finish", state.current.number):
            reason = progress.STOPPED_EARLY if progress.is_stopped(state) else ""
            return [io.Finished(progress.rounds_used(state), reason)]
        return []
