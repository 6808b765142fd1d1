"""The ledger's rules for an open audit: which statements are valid, and what they lead to.

- Upon the auditor's report of a match, ask the member for its witness. Upon an equal one, the audit
  is passed. Upon another, ask a second auditor.
- Upon a report of a mismatch, ask the member for its transcript, and the auditor for a wrong step.
  In the tolerance tier, if that auditor has done so recently, f + 1 replays must agree first.
- In the tolerance tier from version 3 on, ask for one state at a time instead. Upon the auditor's
  verdict, halve the disputed steps, until one is left (``bisection.py``). If it finds none in a
  round that f + 1 replays find far off, ask for all states.
- Upon a named step, ask 2f + 1 of the round's jury to replay it. Upon f + 1 failures, suspend the
  member, or convict it if the arithmetic is exact. Upon f + 1 passes, clear it. With light
  members, a majority of the committee decides instead.
- Upon a quorum of timeouts that blame the member, suspend it until it answers. If an exact replay
  needs nothing from the member, let the panel decide without it.
- Upon a second such quorum, which takes ``stake.silence_limit``, convict the member.
- Upon more than f timeouts that do not, replace the auditor or widen the panel.
- Upon ``1.5 × window`` rounds without an opening, leave its member out as *overdue*. Halfway there,
  validators fetch it and sign receipts, so that a silent auditor cannot keep an honest member out.

See ``docs/protocol/audits.md``.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from torchbft.features.audit.ledger import commitments
from torchbft.features.audit.ledger.bisection import exhaustive_step, midpoint, narrow
from torchbft.features.audit.ledger.events import (
    AuditClosed,
    AuditorFlagged,
    AuditOutcome,
    AuditUnanswered,
)
from torchbft.features.audit.ledger.queries import (
    audits,
    bisection_of,
    can_forfeit,
    candidates,
    case_of,
    eligible,
    marks,
    resting,
    settings_of,
    standing,
    with_bisection,
    with_deadline,
    with_marks,
    with_standings,
)
from torchbft.features.audit.ledger.records import (
    AuditStage,
    Bisection,
    Case,
    Opened,
    Standing,
)
from torchbft.features.audit.ledger.statements import (
    AuditAnswer,
    AuditOpening,
    AuditProbe,
    AuditReceipt,
    AuditTimeout,
    AuditVerdict,
)
from torchbft.primitives.evidence import Evidence, Fault
from torchbft.protocols.round.ledger import events as ev
from torchbft.protocols.round.ledger.convictions import convict
from torchbft.protocols.round.ledger.jury import committee_of, judges_of
from torchbft.protocols.round.ledger.rules import has_light_members
from torchbft.protocols.round.ledger.state import Jury, LedgerState, find_slot, with_extension

MIN_AUDITORS = 3
"""An audit expires once this many auditors, and more than f, have been replaced."""

MAX_DOUBLINGS = 6
"""How often an accuser's rest can double, which it does each time that it is flagged."""

_Step = tuple[LedgerState, list[ev.Event]]
_STALE = "the audit is closed or has moved on"


def verdict_error(verdict: AuditVerdict, state: LedgerState) -> str | None:
    """Return why an auditor's or panel member's verdict is invalid, or None."""
    case = case_of(state, verdict.case)
    if case is None or case.turn != verdict.turn or case.stage == AuditStage.CONFIRM:
        return _STALE
    if verdict.author not in awaited_judges(case):
        return f"{verdict.author} is not asked to judge audit {case.number}"
    if case.needs_opening(settings_of(state)) and not case.opening_root:
        return f"{case.member} has not opened its transcript yet"
    if case.has_panel and verdict.finding == "unable":
        return "a panel member that cannot replay the step does not vote"
    bisection = bisection_of(state, case.number)
    if bisection and not case.has_panel and verdict.finding == "fail":
        if verdict.step == exhaustive_step(case.claim.steps):
            return None
        encoding = [case.step + 1] if case.step == case.claim.steps else []
        if verdict.step not in (0, case.step, bisection.high, *encoding):
            return f"step {verdict.step} does not end a part of the disputed steps"
    return None if verdict.step <= case.claim.steps + 1 else f"there is no step {verdict.step}"


def awaited_judges(case: Case) -> list[str]:
    """Return the members whose verdict the case waits for."""
    if case.has_panel:
        return [name for name in case.panel if name not in case.failed_by + case.passed_by]
    return [] if case.stage == AuditStage.CONFIRM else [case.auditor]


def answer_error(answer: AuditAnswer, state: LedgerState) -> str | None:
    """Return why a member's answer does not open its witness, or None."""
    case = case_of(state, answer.case)
    if case is None or case.stage != AuditStage.CONFIRM or case.member != answer.author:
        return _STALE
    steps_root = commitments.steps_root(answer.states_root, answer.witness)
    opens = commitments.trace_root(steps_root, answer.carry_root) == case.claim.trace_root
    return None if opens else "the answer does not match the trace root"


def opening_error(opening: AuditOpening, state: LedgerState) -> str | None:
    """Return why a member's announcement of an opening is invalid, or None."""
    case = case_of(state, opening.case)
    if case is None or case.member != opening.author or case.opening_root:
        return _STALE
    if not case.needs_opening(settings_of(state)) or opening.is_full != case.is_disputed:
        return _STALE
    if bisection_of(state, case.number):
        return "a bisection opens one state at a time"
    return None if opening.claim == case.claim.digest() else "the opening is for another claim"


def probe_error(probe: AuditProbe, state: LedgerState) -> str | None:
    """Return why a member's announcement of one state is invalid, or None."""
    case = case_of(state, probe.case)
    if case is None or case.member != probe.author or case.opening_root:
        return _STALE
    if bisection_of(state, case.number) is None or probe.step != case.step:
        return _STALE
    return None if probe.claim == case.claim.digest() else "the opening is for another claim"


def timeout_error(vote: AuditTimeout, state: LedgerState) -> str | None:
    """Return why a validator's timeout vote is invalid, or None."""
    case = case_of(state, vote.case)
    if case is None or case.turn != vote.turn:
        return _STALE
    if vote.author in (case.silent_by if vote.is_silent else case.held_by):
        return "already on the ledger"
    needs_opening = case.needs_opening(settings_of(state))
    if vote.is_silent:
        is_open = not case.is_silent or can_forfeit(state, case)
        owes = (needs_opening or case.stage == AuditStage.CONFIRM) and is_open
        return None if owes else f"{case.member} owes no answer, or is suspended for it already"
    owes = case.stage == AuditStage.CONFIRM or (needs_opening and not case.opening_root)
    return f"{case.member} has not answered" if owes else None


def receipt_error(receipt: AuditReceipt, state: LedgerState) -> str | None:
    """Return why a validator's receipt is invalid, or None."""
    case, known = case_of(state, receipt.case), marks(state)
    if case is None or case.turn != receipt.turn or case.number not in dict(known.deadlines):
        return _STALE
    if not case.opening_root:
        return f"{case.member} has not answered"
    return "already on the ledger" if (case.number, receipt.author) in known.receipts else None


def apply_receipt(receipt: AuditReceipt, state: LedgerState) -> _Step:
    """Once an honest validator holds the opening, a silent judge cannot make its member overdue."""
    receipts = (*marks(state).receipts, (receipt.case, receipt.author))
    holders = {name for number, name in receipts if number == receipt.case}
    if state.current.power(holders) > state.current.voting.f:
        return with_deadline(state, receipt.case, is_owed=False), []
    return with_marks(state, receipts=receipts), []


def apply_verdict(verdict: AuditVerdict, state: LedgerState) -> _Step:
    """Record a valid verdict. The panel's votes are tallied at the end of the block."""
    case, settings = _case(state, verdict.case), settings_of(state)
    has_failed = verdict.finding == "fail"
    if verdict.finding == "unable":
        return _replace_auditor(state, case)
    state = with_deadline(state, case.number, is_owed=False)
    if bisection := bisection_of(state, case.number):
        return _bisect(state, case, bisection, verdict)
    state = _count(state, 0, case.opening_length)
    if case.has_panel:
        steps = min(case.step, case.claim.steps) if settings.exact else 1
        steps = case.claim.steps if case.stage == AuditStage.REVIEW else steps
        return _vote(_count(state, steps), case, verdict)
    if case.stage == AuditStage.DISPUTE:
        stopped_early = settings.exact and has_failed and verdict.step <= case.claim.steps
        state = _count(state, verdict.step if stopped_early else case.claim.steps)
        if not has_failed:
            return _close(state, case, AuditOutcome.PASSED)
        return _call_panel(state, case, AuditStage.PANEL, verdict.step)
    return _after_replay(_count(state, case.claim.steps), case, verdict)


def _vote(state: LedgerState, case: Case, verdict: AuditVerdict) -> _Step:
    field = "failed_by" if verdict.finding == "fail" else "passed_by"
    votes = {field: tuple(sorted((*getattr(case, field), verdict.author)))}
    return _put(state, replace(case, **votes)), []


def _bisect(state: LedgerState, case: Case, known: Bisection, verdict: AuditVerdict) -> _Step:
    """Apply a verdict in a bisection. For step 0 the panel gets all that the auditor had."""
    size, steps = sum(one.length for one in known.opened), range(1, case.claim.steps + 1)
    if verdict.author == known.holder:
        size = 0 if case.has_panel else case.opening_length
    if case.has_panel:
        return _vote(_count(state, int(case.step in steps), size), case, verdict)
    state, known = _count(state, known.high - known.low, size), replace(known, holder=case.auditor)
    if verdict.finding == "pass":
        return _close(state, case, AuditOutcome.PASSED)
    if verdict.step == exhaustive_step(case.claim.steps):
        carry = next((x for x in known.opened if not x.step), Opened(0, b"", 0))
        case = replace(case, opening_root=carry.root, opening_length=carry.length)
        state = with_bisection(state, case.number, None)
        return _call_panel(state, case, AuditStage.REVIEW, verdict.step)
    if verdict.step not in steps:
        state = with_bisection(state, case.number, known)
        return _call_panel(state, case, AuditStage.PANEL, verdict.step)
    low, high = narrow(known.low, known.high, case.step, verdict.step)
    kept = tuple(one for one in known.opened if one.step in (0, low, high))
    state = with_bisection(state, case.number, replace(known, low=low, high=high, opened=kept))
    if high - low == 1:
        return _call_panel(state, case, AuditStage.PANEL, high)
    return _ask(state, case, midpoint(low, high))


def _call_panel(state: LedgerState, case: Case, stage: AuditStage, step: int = 0) -> _Step:
    f, committee = judges_of(state, case.round).f, _committee(state, case)
    if _is_too_small(committee):
        return _close(state, case, AuditOutcome.EXPIRED)
    if committee:
        panel, needed = committee.members, max(len(committee.members) // 2, committee.f) + 1
    else:
        panel, needed = tuple(sorted(candidates(state, case)[: 2 * f + 1])), f + 1
    votes = {"failed_by": (), "passed_by": ()}
    return _move(state, case, stage=stage, step=step, panel=panel, needed=needed, **votes)


def _committee(state: LedgerState, case: Case) -> Jury | None:
    """Return the committee's members that can judge a case, or None if the jury does."""
    committee = committee_of(state, state.current, judges_of(state, case.round))
    if committee is None:
        return None
    able = tuple(sorted(set(candidates(state, case)).intersection(committee.members)))
    is_usable = state.genesis.format.keeps_small_committees or len(able) > 2 * committee.f
    return Jury(committee.since, able, committee.f) if is_usable else None


def _is_too_small(committee: Jury | None) -> bool:
    """Return whether the committee's members that can judge a case might all be Byzantine."""
    return committee is not None and len(committee.members) <= committee.f


def _accuse(state: LedgerState, case: Case) -> _Step:
    """A dispute in the tolerance tier moves whole states, so an auditor can rarely open one alone.

    A member can make honest auditors rest, so one other auditor's word must not overrule them.
    """
    if settings_of(state).exact:
        return _open_dispute(state, case)
    if case.auditor in resting(state):
        return _call_panel(state, case, AuditStage.REVIEW)
    return _open_dispute(_rest(state, case.auditor), case)


def _open_dispute(state: LedgerState, case: Case) -> _Step:
    settings, steps = settings_of(state), case.claim.steps
    can_bisect = state.genesis.format.has_bisection and not settings.exact
    if not can_bisect or case.step == exhaustive_step(steps):
        return _ask(state, case, case.step)
    carry = (Opened(0, *case.opening),) if settings.carries else ()
    bisection = Bisection(case.number, 0, steps, carry, case.auditor, settings.window * 3 // 2)
    return _ask(with_bisection(state, case.number, bisection), case, steps)


def _ask(state: LedgerState, case: Case, step: int) -> _Step:
    """Ask the member for the next opening of a dispute."""
    state = with_deadline(state, case.number, is_owed=True)
    return _move(
        state, case, stage=AuditStage.DISPUTE, step=step, opening_root=b"", opening_length=0
    )


def _rest(state: LedgerState, name: str) -> LedgerState:
    rounds = settings_of(state).window << min(standing(state, name).flagged, MAX_DOUBLINGS)
    accusers = dict(marks(state).accusers) | {name: state.current.number + rounds}
    return with_marks(state, accusers=accusers.items())


def _end_rest(state: LedgerState, name: str) -> LedgerState:
    return with_marks(state, accusers=(one for one in marks(state).accusers if one[0] != name))


def _after_replay(state: LedgerState, case: Case, verdict: AuditVerdict) -> _Step:
    flags: list[ev.Event] = []
    contradicts = verdict.witness and not commitments.witnesses_agree(verdict.witness, case.witness)
    if case.doubted and contradicts:
        state, flags = _flag(state, case.doubted, case, "lazy-audit")
    if verdict.finding == "fail":
        step = _accuse(state, case)
    elif case.doubted:  # the witness is public by now, so it would confirm nothing
        step = _close(state, case, AuditOutcome.PASSED)
    else:
        step = _move(state, case, stage=AuditStage.CONFIRM, witness=verdict.witness)
    return step[0], [*flags, *step[1]]


def apply_answer(answer: AuditAnswer, state: LedgerState) -> _Step:
    """Pass the audit if the auditor knew the member's witness, or else ask another auditor."""
    case = _case(state, answer.case)
    if commitments.witnesses_agree(answer.witness, case.witness):
        return _close(state, case, AuditOutcome.PASSED)
    return _replace_auditor(state, replace(case, stage=AuditStage.REPLAY, doubted=case.auditor))


def apply_opening(opening: AuditOpening, state: LedgerState) -> _Step:
    """Record where the opening can be fetched. Announcing it does not yet end a silence."""
    case = _case(state, opening.case)
    fields = {"opening_root": opening.root, "opening_length": opening.length}
    if opening.is_full and settings_of(state).exact:
        slot = find_slot(state.slots_of(opening.round), opening.slot, opening.author)
        assert slot is not None, "the statement has just been recorded"
        fields["opening_tx"] = slot.txs[-1]
    elif opening.is_full:  # the member had to compute its states again
        state = _count(state, case.claim.steps)
    return _move(state, case, **fields, is_silent=case.is_silent)


def apply_probe(probe: AuditProbe, state: LedgerState) -> _Step:
    """Record where a state can be fetched. The member had to repeat the steps from ``low`` on."""
    case, known = _case(state, probe.case), bisection_of(state, probe.case)
    assert known is not None, "the statement's check has passed"
    opened = (*known.opened, Opened(probe.step, probe.root, probe.length))
    known = replace(known, opened=tuple(sorted(opened, key=lambda one: one.step)))
    state = with_bisection(_count(state, probe.step - known.low), case.number, known)
    fields = {"opening_root": probe.root, "opening_length": probe.length}
    return _move(state, case, **fields, is_silent=case.is_silent)


def apply_timeout(vote: AuditTimeout, state: LedgerState) -> _Step:
    """Record a timeout vote. They are tallied at the end of the block."""
    case, field = _case(state, vote.case), "silent_by" if vote.is_silent else "held_by"
    votes = {field: tuple(sorted((*getattr(case, field), vote.author)))}
    return _put(state, replace(case, **votes)), []


def tally(state: LedgerState) -> _Step:
    """Count the votes in every open audit."""
    emitted: list[ev.Event] = []
    able = set(eligible(state)) if audits(state).cases else set()
    for number in [case.number for case in audits(state).cases]:
        if (case := case_of(state, number)) and (step := _tally(state, case, able)):
            state, more = step
            emitted += more
            able = set(eligible(state))
    return state, emitted


def _tally(state: LedgerState, case: Case, able: set[str]) -> _Step | None:
    current, record = state.current, state.member(case.member)
    if record is not None and record.convicted:
        return _close(state, case, AuditOutcome.DROPPED)
    if case.is_refuted:
        return _fail(state, case)
    if case.stage == AuditStage.PANEL and len(case.passed_by) >= case.needed:
        state = _rest(state, case.auditor)
        state, flags = _flag(state, case.auditor, case, "false-accusation")
        state, closed = _close(state, case, AuditOutcome.CLEARED)
        return state, [*flags, *closed]
    if case.stage == AuditStage.REVIEW and len(case.failed_by) >= case.needed:
        return _open_dispute(_end_rest(state, case.auditor), case)
    if case.stage == AuditStage.REVIEW and len(case.passed_by) >= case.needed:
        return _close(state, case, AuditOutcome.PASSED)
    is_attested = bool(case.silent_by) and current.is_quorum(set(case.silent_by))
    if current.member(case.member) is None:  # it can no longer answer, and leaving ends no silence
        return None if case.is_silent else _close(state, case, AuditOutcome.DROPPED)
    if is_attested and case.is_silent and can_forfeit(state, case):
        return _fail(state, case)
    if case.held_by and current.power(set(case.held_by)) > current.voting.f:
        state = with_deadline(state, case.number, is_owed=False)
        return (_widen_panel if case.has_panel else _replace_auditor)(state, case)
    if is_attested and not case.is_silent:
        return _after_silence(state, case)
    is_idle = case.is_silent or case.has_panel or case.stage == AuditStage.CONFIRM
    return None if is_idle or case.auditor in able else _replace_auditor(state, case)


def _after_silence(state: LedgerState, case: Case) -> _Step:
    settings = settings_of(state)
    needs_no_opening = settings.exact and not settings.carries
    lacks_panel = _is_too_small(_committee(state, case))
    can_judge = state.genesis.format.judges_silent_disputes and not lacks_panel
    if can_judge and case.is_disputed and needs_no_opening:
        bare = replace(case, opening_root=b"", opening_length=0, opening_tx=b"")
        return _call_panel(state, bare, AuditStage.PANEL, case.claim.steps + 1)
    case = replace(case, is_silent=True)
    if can_forfeit(state, case):  # the votes of the next turn convict
        return _move(state, case, is_silent=True)[0], [AuditUnanswered(case)]
    return _put(state, case), [AuditUnanswered(case)]


def _fail(state: LedgerState, case: Case) -> _Step:
    settings, name, digest = settings_of(state), case.member, case.claim.digest()
    outcome = AuditOutcome.CONVICTED if settings.exact else AuditOutcome.FAILED
    state, events = _close(state, case, outcome)
    for other in [one for one in audits(state).cases if one.member == name]:
        state, dropped = _close(state, other, AuditOutcome.DROPPED)
        events += dropped
        if other.is_disputed and not settings.exact:  # or its next mismatch would need a review
            state = _end_rest(state, other.auditor)
    fields: dict[str, Any] = {"conviction": digest}
    if not settings.exact:
        fields = {"owed": settings.probation, "rests_until": state.current.number + settings.window}
    state = with_standings(state, [name], lambda one: replace(one, failed=one.failed + 1, **fields))
    state = state if settings.exact else _end_rest(state, case.auditor)
    proofs = [Evidence(Fault.FAILED_AUDIT, name, case.round, (digest,))] if settings.exact else []
    state, convicted = convict(state, proofs)
    return state, [*events, *convicted]


def _replace_auditor(state: LedgerState, case: Case) -> _Step:
    replaced = (*case.replaced, case.auditor)
    others = [name for name in candidates(state, case) if name not in replaced]
    if not others or len(replaced) >= max(MIN_AUDITORS, judges_of(state, case.round).f + 1):
        return _close(state, case, AuditOutcome.EXPIRED)
    return _move(state, case, auditor=others[0], replaced=replaced)


def _widen_panel(state: LedgerState, case: Case) -> _Step:
    everyone = tuple(sorted({*case.panel, *candidates(state, case)}))
    if everyone == case.panel or _committee(state, case):
        return _close(state, case, AuditOutcome.EXPIRED)
    needed = judges_of(state, case.round).f + 1 if has_light_members(state) else 0
    return _move(state, case, panel=everyone, needed=max(needed, case.needed))


def _flag(state: LedgerState, name: str, case: Case, reason: str) -> _Step:
    state = with_standings(state, [name], lambda one: replace(one, flagged=one.flagged + 1))
    return state, [AuditorFlagged(name, case.round, reason)]


def _close(state: LedgerState, case: Case, outcome: AuditOutcome) -> _Step:
    def passed(one: Standing) -> Standing:
        # A suspended member's claim has links only if it may be from before the failure.
        is_tainted = state.genesis.format.restarts_failed_carries and bool(case.claim.links)
        owed = one.owed if is_tainted else max(one.owed - 1, 0)
        return replace(one, passed=one.passed + 1, owed=owed)

    if outcome in (AuditOutcome.PASSED, AuditOutcome.CLEARED):
        state = with_standings(state, [case.member], passed)
    elif outcome == AuditOutcome.EXPIRED:
        state = with_marks(state, repeats={*marks(state).repeats, case.member})
    state = with_deadline(with_bisection(state, case.number, None), case.number, is_owed=False)
    others = tuple(one for one in audits(state).cases if one.number != case.number)
    state = with_extension(state, replace(audits(state), cases=others))
    return state, [AuditClosed(case, outcome)]


def _move(state: LedgerState, case: Case, **fields: Any) -> _Step:
    """Begin the next turn, with no timeout votes."""
    cleared = {"turn": case.turn + 1, "silent_by": (), "held_by": (), "is_silent": False}
    return _put(state, replace(case, **cleared | fields)), []


def _case(state: LedgerState, number: int) -> Case:
    case = case_of(state, number)
    assert case is not None, "the statement's check has passed"
    return case


def _put(state: LedgerState, case: Case) -> LedgerState:
    cases = tuple(case if one.number == case.number else one for one in audits(state).cases)
    return with_extension(state, replace(audits(state), cases=cases))


def _count(state: LedgerState, steps: int, size: int = 0) -> LedgerState:
    """Add to the cost. ``size`` is a member's own claim, so the sum must not overflow."""
    known = audits(state)
    totals = {"opened_bytes": min(known.opened_bytes + size, 2**62)}
    return with_extension(
        state, replace(known, replayed_steps=known.replayed_steps + steps, **totals)
    )
