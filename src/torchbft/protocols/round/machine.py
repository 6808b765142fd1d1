"""The sending side of a round, sans I/O: what one peer signs, asks for and waits for.

Source: ROUND.md; numbers in comments are its sentences. The ledger decides, through the pure
reader; this machine only answers three questions, from the committed state and what it saw itself:
what may I sign now, what am I missing, and when do I stop waiting. Every input leads to the same
``_reconcile``, so a restart needs no special path: own statements come back from the log
``statements``, the rest is seen again.

Properties: one statement per slot for ever; persisted before it is submitted, resent as the same
bytes until final or too late; an opening leaves only after the block that closed the commitment
window is final; two roots of one round are never signed; every wait has a deadline that fires
without any message.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from torchbft.primitives.effects import Broadcast, Effect, Received, Tick
from torchbft.primitives.errors import MisuseError
from torchbft.primitives.evidence import Evidence, Fault
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.ids import PeerId
from torchbft.primitives.ids import Round as RoundNumber
from torchbft.primitives.keys import KeyRing, SigningKey
from torchbft.primitives.runspec import Timing
from torchbft.primitives.wire import WIRE_VERSION
from torchbft.protocols.round import accusations as told
from torchbft.protocols.round import messages as m
from torchbft.protocols.round import progress
from torchbft.protocols.round.application import RoundApplication
from torchbft.protocols.round.arrivals import ArrivalLog
from torchbft.protocols.round.contributor import Contributor
from torchbft.protocols.round.events import Convicted, Event, RootSigned, RoundDecided, RoundVoid
from torchbft.protocols.round.interface import (
    Abstained,
    Advance,
    CatchUp,
    Diverged,
    DropRound,
    EvidenceFound,
    Finished,
    Halt,
    Input,
    KeyAdded,
    LedgerAdvanced,
    OfferPayload,
    PayloadRejected,
    PayloadStored,
    ReportFault,
    RootAgreed,
    SetProposals,
    StartTraining,
    StateAdvanced,
    StopRequested,
    Trained,
    TxReceived,
    VoidRequested,
    Waiting,
)
from torchbft.protocols.round.outcomes import payload_holders
from torchbft.protocols.round.proposals import MembershipProposals
from torchbft.protocols.round.queries import (
    awaits,
    fetch,
    is_void,
    matches_signed_root,
    quorum_size,
)
from torchbft.protocols.round.results import RoundResults
from torchbft.protocols.round.roots import RootVotes, try_parse
from torchbft.protocols.round.signed_log import SignedLog
from torchbft.protocols.round.state import (
    LedgerState,
    PayloadRef,
    RoundMember,
    RoundPhase,
    RoundState,
    RoundVerdict,
    SignedRoot,
    committed_authors,
)
from torchbft.protocols.round.timeouts import AdaptiveTimeouts
from torchbft.protocols.round.windows import Windows

RESEND_SECONDS = 1.0
"""A submission or root vote is repeated so often: above a block's time, below any time-out."""

NOTICE_SECONDS = 3.0
"""A wait is reported after this long, so that people read it within five seconds."""

MAX_NOTICE_GAP = 600.0
"""A wait of hours is still reported this often."""

CERTIFICATE_HOLD = 5.0
"""The last root's certificate rides in the block of the next commitments, but waits no longer."""

CERTIFICATE_TURN = 0.2
"""Seconds until the next signer in turn submits the certificate as well; a second one is refused
when it comes too late, and costs little when it does not."""

PATIENCE = 4.0
"""Time-outs that a window may last beyond an own final closing until the run halts, if a quorum
closed and yet too few closings count: more than f list what they do not pass on."""

LEAST_PATIENCE = 20.0
"""Seconds at least, where closings of more than f power list what never comes: nothing heals it."""

SILENCE = 86_400.0
"""Seconds without f + 1 commitments, or a quorum of closings or attestations, until the run halts.
Silence looks like a long evaluation, a network partition or a reboot, and those end; contradictions
halt sooner."""

MAX_VOID_STREAK = 5
"""Void rounds in a row until the run halts: time-outs have grown 16-fold by then."""


@dataclass(frozen=True, slots=True)
class RoundConfig:
    """What one peer's machine is told at its start."""

    me: PeerId
    timing: Timing = field(default_factory=Timing)
    guard_log: bool = True
    """Halt when the ledger holds a statement of this peer that its log does not. Only adversaries,
    whose statements differ from their log on purpose, turn this off."""


@dataclass(slots=True)
class _Span:
    """The phase that the ledger is in, as this peer lives it."""

    number: int
    phase: str
    since: float | None
    notice_at: float
    notice_gap: float = NOTICE_SECONDS
    """Doubles with each notice."""


class RoundMachine:
    """``handle(input, now) -> effects``; ``deadline()`` is when to call with ``Tick`` at last.

    ``secret`` is 32 secret bytes from which salts and shares derive. ``application`` is the peer's
    own, already replayed; it is only read. ``records`` is the log ``statements``.
    """

    def __init__(
        self,
        config: RoundConfig,
        key: SigningKey | KeyRing,
        secret: bytes,
        application: RoundApplication,
        records: Sequence[bytes] = (),
    ) -> None:
        if len(secret) != 32:
            raise MisuseError(f"secret must be 32 bytes, got {len(secret)}", where="RoundMachine")
        self._me, self._application = config.me, application
        self._keys = KeyRing.of(key)
        self._own = SignedLog(config.me, self._keys, records, application, RESEND_SECONDS)
        self._wishes = MembershipProposals(self._own)
        self._checked: LedgerState | None = None
        self._void_streak = 0
        """Void rounds in a row that this process witnessed; a peer that replays them goes on."""
        self._guard_log = config.guard_log
        self.results = RoundResults(config.me)
        self._deadlines = AdaptiveTimeouts(config.timing)
        self._span: _Span | None = None
        self._wake: float | None = None
        self._over = False
        self._seen = ArrivalLog()
        self._windows = Windows(config.me, config.timing.factor, self._deadlines, self._seen)
        self._contributor = Contributor(config.me, secret, self._own, self._seen, self._head)
        self._found: dict[str, Evidence] = {}
        self._asked: set[tuple[str, int, str]] = set()
        self._applied: StateAdvanced | None = None
        self._copied: int | None = None
        self._basis: dict[int, SignedRoot | None] = {}
        self._votes: RootVotes | None = None
        self._votes_since = 0.0
        self._vote_sent: float | None = None
        self._agreed: tuple[SignedRoot, float] | None = None
        self._early_votes: dict[str, m.ParsedTx] = {}

    # --- entry ----------------------------------------------------------------------------------

    def start(self, now: float) -> list[Effect]:
        """Take up where the log and the ledger stand."""
        state = self._application.state
        for evidence in self._own.accusing():
            self._found.setdefault(evidence.accused, evidence)
        self._seen.note_ledger(state, now)
        self.results.update(state)
        return [*self._contributor.resume(state, now), *self._reconcile(now)]

    def handle(self, event: Input, now: float) -> list[Effect]:
        """Take one input. Effects are to be carried out in order."""
        if self._over or (isinstance(event, TxReceived) and not self._hear(event.tx, now)):
            return []
        return [*self._absorb(event, now), *self._reconcile(now)]

    def deadline(self) -> float | None:
        """When to call ``handle(Tick(), ...)`` if nothing else comes before."""
        return None if self._over else self._wake

    def last_arrival(self, number: int, kind: str) -> float | None:
        """When the newest item of a kind came in a round; None before the first."""
        return max(self._seen.arrivals(number, kind, 0.0), default=None)

    def _absorb(self, event: Input, now: float) -> list[Effect]:
        match event:
            case LedgerAdvanced():
                self._seen.note_ledger(self._application.state, now)
                self.results.update(self._application.state, event.events)
                return [effect for told in event.events for effect in self._told(told)]
            case Trained():
                return self._contributor.trained(event, self._application.state, now)
            case Abstained():
                return self._contributor.abstained(event, self._application.state, now)
            case StopRequested():
                self._contributor.request_stop()
            case PayloadStored() | PayloadRejected():
                self._seen.note_payload(event, now)
            case StateAdvanced():
                self._applied = event
            case EvidenceFound():
                self._found.setdefault(event.evidence.accused, event.evidence)
            case Received():
                return self._received(event, now)
            case VoidRequested():
                return self._own.make(m.VoidVote(*self._head(event.round), event.reason[:120]))
            case SetProposals():
                self._wishes.replace(event.changes)
            case KeyAdded():
                self._keys.add(event.key)
            case TxReceived() | Tick():
                pass
        return []

    def _hear(self, tx: bytes, now: float) -> bool:
        """Hold an item of another author. Whether anything may be due that was not: only with the
        first of its kind or one that moves the commit timeout, since blocks move a round on."""
        if self._application.mempool_error(tx) is not None:
            return False
        parsed = m.parse(tx)
        number, kind = parsed.statement.round, parsed.slot
        if kind.startswith(_ANY_NUMBER):
            return False
        first, current = self.last_arrival(number, kind) is None, self._application.state.current
        self._seen.note_item(parsed, tx, now)
        if first or kind not in ("commit", m.ABSTAIN_SLOT):
            return first
        return len(self._seen.arrivals(number, "commit", now)) in (
            current.f + 1,
            quorum_size(current),
        )

    def _reconcile(self, now: float) -> list[Effect]:
        """Do all that the state and the facts at hand allow; note when to look again."""
        state = self._application.state
        self._wake = None
        self._follow(state, now)
        effects: list[Effect] = []
        for step in (
            self._check_run,
            self._be_ready,
            self._report,
            self._wish,
            self._contributor.vote_stop,
            self._follow_roots,
            self._advance,
            self._train,
            self._close,
            self._offer,
            self._attest,
            self._stalled,
            self._starved,
            self._notice,
            self._finish,
        ):
            if self._over:
                return effects
            effects += step(state, now)
        due, again = self._own.due(now)
        self._wake_at(again)
        return [*effects, *due]

    def _wake_at(self, at: float | None) -> None:
        if at is not None:
            self._wake = at if self._wake is None else min(self._wake, at)

    def _once(self, what: str, number: int, detail: str = "") -> bool:
        """Whether this is the first time since the start that this is asked for."""
        if (what, number, detail) in self._asked:
            return False
        self._asked.add((what, number, detail))
        return True

    def _halt(self, reason: str, *, mute: bool = False) -> list[Effect]:
        self._over = True
        return [Halt(reason, mute)]

    def _head(self, number: int) -> tuple[int, bytes, int, int, str]:
        state = self._application.state
        known = state.round_of(number)
        epoch = known.epoch if known is not None else state.epoch
        return (WIRE_VERSION, state.genesis.run_id, epoch, number, self._me)

    def _validates(self, current: RoundState) -> bool:
        seat = current.member(self._me)
        return seat is not None and seat.validator

    # --- following the ledger ---------------------------------------------------------------------

    def _told(self, event: Event) -> list[Effect]:
        if isinstance(event, RoundDecided):
            self._deadlines.round_ended(void=False)
            self._void_streak = 0
            return told.accusations(event)
        if isinstance(event, RoundVoid):
            self._deadlines.round_ended(void=True)
            self._void_streak += self._own.spoke_in(event.round) or self._seen.has_heard(
                event.round
            )
            undone = self._applied is not None and self._applied.round == event.round
            self._applied = None if undone else self._applied
            return [DropRound(event.round, event.reason), *told.accusations(event)]
        if isinstance(event, RootSigned):
            return [RootAgreed(event.round, event.root, on_ledger=True)]
        return [told.conviction(event)] if isinstance(event, Convicted) else []

    def _follow(self, state: LedgerState, now: float) -> None:
        """Notice a new phase; its time-out starts when this peer can do its part."""
        span, current = self._span, state.current
        if span is None or (span.number, span.phase) != (current.number, state.phase):
            if span is not None:
                self._measure(span, now)
            self._span = span = _Span(current.number, state.phase, None, now + NOTICE_SECONDS)
            self._forget(current.number)
        waits_for_root = state.phase == RoundPhase.COMMIT and state.unsigned_round is not None
        if span.since is None and not (waits_for_root and self._agreed_root(state) is None):
            span.since = now

    def _forget(self, current: int) -> None:
        self._own.forget(current)
        self._seen.forget(current - 1)
        self._asked = {k for k in self._asked if k[1] >= current - 1}
        self._basis = {k: v for k, v in self._basis.items() if k >= current - 1}

    def _measure(self, span: _Span, now: float) -> None:
        kind = _MEASURED.get(RoundPhase(span.phase))
        known = self._application.state.round_of(span.number)
        if (
            kind is None
            or span.since is None
            or known is None
            or known.verdict == RoundVerdict.VOID
        ):
            return
        name = "attest" if kind == "payload" else kind
        arrivals = self._seen.arrivals(span.number, kind, span.since)
        self._deadlines.observe(name, arrivals, quorum_size(known), now - span.since)

    # --- the steps --------------------------------------------------------------------------------

    def _check_log(self) -> list[Effect]:
        foreign = self._own.foreign() if self._guard_log else None
        if foreign is not None:
            return self._halt(
                f"the ledger holds a statement of {self._me} that its log does not ({foreign}): "
                "the log was lost, or the key is used twice; rotate the key by vote",
                mute=True,
            )
        return []

    def _check_run(self, state: LedgerState, now: float) -> list[Effect]:
        if state is self._checked:
            return []
        self._checked = state
        if halt := self._check_log():
            return halt
        beyond = told.too_many_convicts(state)
        if beyond is not None:
            return self._halt(beyond)
        if self._void_streak >= MAX_VOID_STREAK:
            return self._halt(
                f"{self._void_streak} rounds in a row are void; the last: "
                f"{(state.previous or state.current).reason}; once enough members take part again, "
                "start the nodes again"
            )
        here = len(state.current.contributors)
        if (
            state.phase not in (RoundPhase.READY, RoundPhase.FINISHED)
            and here < state.current.m_min
        ):
            return self._halt(
                f"{here} contributors are left where {state.current.m_min} are needed"
            )
        return []

    def _be_ready(self, state: LedgerState, now: float) -> list[Effect]:
        """A contributor once it has the model, or the run would begin without it."""
        seat = state.current.member(self._me)
        lacks = self._applied is None and seat is not None and seat.contributor
        if state.phase != RoundPhase.READY or lacks or not self._validates(state.current):
            return []
        return self._own.make(m.Ready(*self._head(state.current.number)))

    def _report(self, state: LedgerState, now: float) -> list[Effect]:
        """Put evidence on the ledger, anew in each round until the accused is convicted."""
        effects: list[Effect] = []
        for accused, evidence in list(self._found.items()):
            member, number = state.member(accused), state.current.number
            if member is None or member.convicted or self._application.evidence_error(evidence):
                del self._found[accused]
            elif state.phase != RoundPhase.FINISHED:
                effects += self._own.make(m.EvidenceTx(*self._head(number), evidence))
        return effects

    def _wish(self, state: LedgerState, now: float) -> list[Effect]:
        return self._wishes.due(state, self._head(state.current.number))

    def _train(self, state: LedgerState, now: float) -> list[Effect]:
        """Train from the newest signed root, never from another."""
        current, applied = state.current, self._applied
        if state.phase != RoundPhase.COMMIT or applied is None:
            return []
        if not self._contributor.is_due(state, current.number):
            return []
        signed = self._newest_root(state)
        waits = state.unsigned_round is not None and self._agreed_root(state) is None
        if (
            waits
            or not matches_signed_root(applied, signed)
            or not self._once("train", current.number)
        ):
            return []
        share = dict(current.shares).get(self._me, ())
        return [StartTraining(RoundNumber(current.number), share, applied.root)]

    def _close(self, state: LedgerState, now: float) -> list[Effect]:
        """At the own time-out, list the items held and pass them on (6)."""
        kind, span, current = _KIND_OF.get(RoundPhase(state.phase)), self._span, state.current
        if kind is None or span is None or span.since is None or not self._validates(current):
            return []
        if self._own.own(current.number, f"close-{kind}") is not None:
            return []
        at = self._windows.closes_at(current, kind, span.since)
        if at is None or now < at:
            self._wake_at(at)
            return []
        effects: list[Effect] = []
        listed = set()
        for index, seat in enumerate(current.members):
            held = self._held_item(state, kind, seat)
            if held is None and kind == "commit":
                held = self._held_item(state, m.ABSTAIN_SLOT, seat)
            if held is not None:
                listed.add(index)
                effects += self._own.relay(held) if held else []
        bits = m.encode_bitmap(listed, len(current.members))
        closing = m.WindowTimeout(*self._head(current.number), kind, bits)
        return [*effects, *self._own.make(closing)]

    def _held_item(self, state: LedgerState, kind: str, seat: RoundMember) -> bytes | None:
        """The author's item that is still to be passed on; empty if it needs none; else None."""
        slot = state.current.slot(kind, seat.name)
        if slot is not None and not slot.late:
            return b""
        if seat.name == self._me and self._own.own(state.current.number, kind) is not None:
            return b""
        for tx in self._seen.items(state.current.number, kind, seat.name):
            if self._application.validation_error(tx) is None:
                return tx
        return None

    def _offer(self, state: LedgerState, now: float) -> list[Effect]:
        current = state.current
        if state.phase not in (
            RoundPhase.REVEAL,
            RoundPhase.ATTEST,
        ) or self._me not in committed_authors(current):
            return []
        said = self._own.statement(current.number, "open")
        if not isinstance(said, m.Reveal) or not self._once("offer", said.round):
            return []
        return [OfferPayload(RoundNumber(said.round), said.payload_root, said.payload_length)]

    def _attest(self, state: LedgerState, now: float) -> list[Effect]:
        """Fetch what is missing; attest once all that is waited for is here, or at the time-out
        (10). A member that is not waited for costs no time-out by withholding its payload, unless
        the round would be void without it."""
        current, span = state.current, self._span
        if state.phase != RoundPhase.ATTEST or span is None or span.since is None:
            return []
        lacking = [
            item for item in current.revealed if not self._seen.decided(current.number, item)
        ]
        others = tuple(PeerId(seat.name) for seat in current.members if seat.name != self._me)
        effects: list[Effect] = [
            fetch(current.number, item, others)
            for item in lacking
            if self._once("fetch", current.number, item.author)
        ]
        if not self._validates(current) or self._own.own(current.number, "attest") is not None:
            return effects
        at = span.since + self._windows.attest_timeout(current, span.since)
        if now < at and (awaits(current, lacking) or self._too_few(current, lacking)):
            self._wake_at(at)
            return effects
        opened = {item.author: item for item in current.revealed}
        statuses = bytes(
            self._seen.status(current.number, opened.get(seat.name)) for seat in current.members
        )
        return [*effects, *self._own.make(m.Attestation(*self._head(current.number), statuses))]

    def _too_few(self, current: RoundState, lacking: Sequence[PayloadRef]) -> bool:
        held = sum(self._seen.stored(current.number, item) for item in current.revealed)
        return bool(lacking) and held < current.m_min

    def _stalled(self, state: LedgerState, now: float) -> list[Effect]:
        """Halt when more than f validators do not do their part, and say what is missing."""
        current, span = state.current, self._span
        slot = _LAST_WORD.get(RoundPhase(state.phase))
        if slot is None or span is None or span.since is None:
            return []
        said = self._seen.when(current.number, slot, self._me)
        if said is None or current.slot(slot, self._me) is None:
            return []
        # What waits for a block may be what they list: no block comes while the network is cut.
        lying = not self._application.pending() and told.lying_closings(current, slot)
        least = LEAST_PATIENCE if lying > current.voting.f else SILENCE
        at = said + max(PATIENCE * self._phase_timeout(state, span.since), least)
        if now < at:
            self._wake_at(at)
            return []
        return self._halt(told.who_is_silent(current, slot))

    def _phase_timeout(self, state: LedgerState, since: float) -> float:
        kind = _KIND_OF.get(RoundPhase(state.phase))
        if kind is None:
            return self._windows.attest_timeout(state.current, since)
        return self._windows.predicted(state.current, kind, since)

    def _starved(self, state: LedgerState, now: float) -> list[Effect]:
        """Halt when the commit window is a day old and still has too few arrivals to time out."""
        current, span = state.current, self._span
        if state.phase != RoundPhase.COMMIT or span is None or span.since is None:
            return []
        if self._windows.closes_at(current, "commit", span.since) is not None:
            return []
        limit = max(PATIENCE * self._phase_timeout(state, span.since), SILENCE)
        if now < span.since + limit:
            self._wake_at(span.since + limit)
            return []
        silent = self._silent(current.number, "commit", {s.name for s in current.contributors})
        return self._halt(told.too_few_commitments(current, silent, limit))

    # --- the agreed state and its root ------------------------------------------------------------

    def _agreed_root(self, state: LedgerState) -> SignedRoot | None:
        """The root of the fixed round that a quorum signed, if its certificate is still to come."""
        due = state.unsigned_round
        if self._agreed is None or due is None or self._agreed[0].round != due.number:
            return None
        return self._agreed[0]

    def _newest_root(self, state: LedgerState) -> SignedRoot | None:
        """None while the start state is the newest."""
        return self._agreed_root(state) or state.signed

    def _advance(self, state: LedgerState, now: float) -> list[Effect]:
        """Bring the own state to the newest fixed round, or to a signed root if that fails."""
        applied = self._applied
        if applied is None:
            return []
        if is_void(state, applied.round):
            self._applied, known = None, state.round_of(applied.round)
            reason = known.reason if known else "voted void"
            self.results.record_void(applied.round, reason)
            return [DropRound(RoundNumber(applied.round), reason)]
        if state.unsigned_round is not None:
            self._basis.setdefault(state.unsigned_round.number, state.signed)
        newest = self._newest_root(state)
        if newest is not None and applied.round == newest.round and applied.root != newest.root:
            return self._resynchronise(state, newest, applied)
        for known in (state.previous, state.current):
            if (
                known is None
                or known.verdict != RoundVerdict.FIXED
                or known.number <= applied.round
            ):
                continue
            if known.number in self._basis and matches_signed_root(
                applied, self._basis[known.number]
            ):
                return self._collect(state, known, applied, now)
        if newest is not None and applied.round < newest.round:
            return self._resynchronise(state, newest, applied)
        return []

    def _collect(
        self, state: LedgerState, fixed: RoundState, applied: StateAdvanced, now: float
    ) -> list[Effect]:
        number = fixed.number
        lacking = [item for item in fixed.accepted if not self._seen.stored(number, item)]
        if not lacking:
            if fixed.agreed is None or not self._once("advance", number):
                return []
            return [
                Advance(
                    RoundNumber(number),
                    fixed.accepted,
                    fixed.agreed,
                    applied.root,
                    fixed.f_accepted,
                )
            ]
        effects: list[Effect] = [
            fetch(
                number, item, tuple(h for h in payload_holders(fixed, item.author) if h != self._me)
            )
            for item in lacking
            if self._once("fetch-accepted", number, item.author)
        ]
        newest = self._newest_root(state)
        if newest is None or newest.round < number or self._agreed is None:
            return effects
        at = self._agreed[1] + self._deadlines.timeout(
            "attest", size=sum(item.payload_length for item in lacking)
        )
        if now < at:
            self._wake_at(at)
            return effects
        return [*effects, *self._resynchronise(state, newest, applied)]

    def _resynchronise(
        self, state: LedgerState, newest: SignedRoot, applied: StateAdvanced
    ) -> list[Effect]:
        if not self._once("resynchronise", newest.round):
            return []
        self._copied = newest.round
        number, peers = RoundNumber(newest.round), self._signers(state, newest)
        if applied.round == newest.round:
            return [Diverged(number, applied.root, newest.root, peers)]
        return [CatchUp(number, newest.root, peers)]

    def _signers(self, state: LedgerState, signed: SignedRoot) -> tuple[PeerId, ...]:
        """Who signed that root, as far as known; else all validators."""
        if self._votes is not None and self._votes.round.number == signed.round:
            names = self._votes.by_root().get(signed.root, ())
            if names:
                return tuple(name for name in names if name != self._me)
        return tuple(
            PeerId(seat.name) for seat in state.current.validators if seat.name != self._me
        )

    def _follow_roots(self, state: LedgerState, now: float) -> list[Effect]:
        due = state.unsigned_round
        if due is None:
            return []
        if self._votes is None or self._votes.round.number != due.number:
            self._votes, self._votes_since, self._vote_sent = RootVotes(due), now, None
            early, self._early_votes = self._early_votes, {}
            for parsed in early.values():
                self._votes.add(parsed)
        effects = self._vote_root(self._votes, now)
        root = self._votes.agreed()
        if root is None:
            return [*effects, *self._await_roots(self._votes, now)]
        if self._agreed_root(state) is None:
            self._agreed = (SignedRoot(due.number, root), now)
            self._measure_roots(self._votes, now)
            self._follow(state, now)
            effects.append(RootAgreed(RoundNumber(due.number), root, on_ledger=False))
        return [*effects, *self._certify(state, self._votes, root, now)]

    def _measure_roots(self, votes: RootVotes, now: float) -> None:
        since = self._votes_since
        arrivals = self._seen.arrivals(votes.round.number, "root", since)
        need = FaultModel(len(votes.round.validators)).quorum
        self._deadlines.observe("root", arrivals, need, now - since)

    def _vote_root(self, votes: RootVotes, now: float) -> list[Effect]:
        """Sign the own root once, and repeat the vote until the certificate is final (13)."""
        number, applied = votes.round.number, self._applied
        effects: list[Effect] = []
        computed = applied is not None and applied.round == number and self._copied != number
        if computed and applied is not None and self._validates(votes.round):
            effects += self._own.make(m.RootVote(*self._head(number), applied.root))
        tx = self._own.own(number, "root")
        if tx is None:
            return effects
        votes.add(m.parse(tx))
        self._seen.note(number, "root", self._me, now)
        if self._vote_sent is None or now >= self._vote_sent + RESEND_SECONDS:
            self._vote_sent = now
            effects.append(Broadcast(tx))
        self._wake_at(self._vote_sent + RESEND_SECONDS)
        return effects

    def _received(self, event: Received, now: float) -> list[Effect]:
        """A root vote; anything else is none of this machine's and is left alone."""
        parsed = try_parse(event.message)
        state = self._application.state
        if parsed is None or not isinstance(parsed.statement, m.RootVote):
            return []
        vote = parsed.statement
        due = state.unsigned_round
        if vote.run_id != state.genesis.run_id or vote.author != event.sender:
            return []
        if due is None or due.number != vote.round or self._votes is None:
            if vote.round == state.current.number and state.current.member(vote.author):
                self._early_votes[vote.author] = parsed
            return []
        reason = self._votes.add(parsed)
        if reason is not None:
            number = RoundNumber(vote.round)
            return [ReportFault(event.sender, number, Fault.BAD_SIGNATURE, False, reason)]
        self._seen.note(vote.round, "root", vote.author, now)
        return []

    def _root_timeout(self, votes: RootVotes) -> float:
        size = sum(item.payload_length for item in votes.round.accepted)
        return self._deadlines.timeout("root", size=size)

    def _await_roots(self, votes: RootVotes, now: float) -> list[Effect]:
        """Halt if no root can reach a quorum any more (14). Votes that are only missing may come
        yet, however long their members are away: ``_notice`` tells who is waited for."""
        if votes.possible():
            return []
        at = self._votes_since + self._root_timeout(votes)
        if now >= at:
            return self._halt(told.who_signed(votes))
        self._wake_at(at)
        return []

    def _certify(
        self, state: LedgerState, votes: RootVotes, root: bytes, now: float
    ) -> list[Effect]:
        """Put the quorum's signatures on the ledger, one signer after the other in turn.

        They ride with the next commitments, if those come soon: that saves a block.
        """
        number = votes.round.number
        if not self._validates(votes.round) or self._own.own(number, "rooted") is not None:
            return []
        agreed_at = self._agreed[1] if self._agreed is not None else now
        commits = self._seen.arrivals(number + 1, "commit", 0.0)
        hold = 0.0 if state.phase == RoundPhase.ROOT else CERTIFICATE_HOLD
        ready = max(agreed_at, min([*commits, agreed_at + hold]))
        alive = sorted({*votes.by_root()[root], self._me})
        turn = (alive.index(self._me) - number) % len(alive)
        at = ready + turn * CERTIFICATE_TURN
        if now < at:
            self._wake_at(at)
            return []
        return self._own.make(votes.certificate(self._me, state.genesis.run_id, root))

    # --- telling people ---------------------------------------------------------------------------

    def _notice(self, state: LedgerState, now: float) -> list[Effect]:
        """Say whom the phase waits for, first soon, then ever more rarely."""
        span = self._span
        if span is None or state.phase == RoundPhase.FINISHED:
            return []
        if now < span.notice_at:
            self._wake_at(span.notice_at)
            return []
        span.notice_gap = min(2 * span.notice_gap, MAX_NOTICE_GAP)
        span.notice_at = now + span.notice_gap
        self._wake_at(span.notice_at)
        name, whom, until = self._awaited(state, span)
        if not whom:
            name, until = "ledger", None  # all is here, but no block brings it
        peers = tuple(PeerId(peer) for peer in whom)
        return [Waiting(RoundNumber(state.current.number), name, peers, until)]

    def _awaited(self, state: LedgerState, span: _Span) -> tuple[str, Iterable[str], float | None]:
        current, phase = state.current, RoundPhase(state.phase)
        validators = {seat.name for seat in current.validators}
        if state.unsigned_round is not None and self._agreed_root(state) is None:
            missing = self._votes.missing() if self._votes is not None else ()
            return "root", missing, None
        kind = _KIND_OF.get(phase)
        if kind is not None:
            waited = set(current.waited) & (
                committed_authors(current) if kind == "open" else {*current.waited}
            )
            since = span.since
            until = self._windows.closes_at(current, kind, since) if since is not None else None
            if self._own.own(current.number, f"close-{kind}") is not None:
                # Nobody's item is waited for any more, but a quorum of closings.
                return kind, self._silent(current.number, f"close-{kind}", validators), None
            return kind, self._silent(current.number, kind, waited), until
        name = {RoundPhase.READY: "ready", RoundPhase.ATTEST: "attest"}.get(phase, "rooted")
        return name, self._silent(current.number, name, validators), None

    def _silent(self, number: int, kind: str, expected: set[str]) -> list[str]:
        """Who has said nothing yet; this peer's own word counts before it is on the ledger."""
        mine = {self._me} if self._own.own(number, kind) is not None else set()
        return self._seen.silent(number, kind, expected - mine)

    def _finish(self, state: LedgerState, now: float) -> list[Effect]:
        if state.phase != RoundPhase.FINISHED:
            return []
        untrained = progress.untrained_error(state)
        if untrained is not None:
            return self._halt(untrained)
        here = self._applied is not None and matches_signed_root(self._applied, state.signed)
        if not here or not self._once("finish", state.current.number):
            return []
        reason = progress.STOPPED_EARLY if progress.is_stopped(state) else ""
        return [Finished(progress.rounds_used(state), reason)]


_LAST_WORD = {
    RoundPhase.COMMIT: "close-commit",
    RoundPhase.REVEAL: "close-open",
    RoundPhase.ATTEST: "attest",
}
"""What a validator says last in a phase."""
_ANY_NUMBER = (m.MEMBER_SLOT, "evidence-")
"""Slots of which an author has as many as it likes. Nobody waits for one, or passes it on."""
_MEASURED = {RoundPhase.COMMIT: "commit", RoundPhase.REVEAL: "open", RoundPhase.ATTEST: "payload"}
_KIND_OF: dict[RoundPhase, m.Window] = {RoundPhase.COMMIT: "commit", RoundPhase.REVEAL: "open"}
