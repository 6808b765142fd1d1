"""Read the audit state of the ledger. In a run without audits it is empty."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from msgspec.structs import replace

from torchbft.features.audit.ledger.bisection import PROBE_ROUNDS
from torchbft.features.audit.ledger.records import (
    AuditMarks,
    AuditSettings,
    AuditStage,
    AuditState,
    Bisection,
    Case,
    PayloadLengths,
    Standing,
)
from torchbft.features.credit.ledger.records import SilenceSettings
from torchbft.primitives.digests import sha256
from torchbft.protocols.round.ledger.jury import judges_of
from torchbft.protocols.round.ledger.rules import Right, lacking
from torchbft.protocols.round.ledger.state import LedgerState, extension, feature, with_extension


def audits(state: LedgerState) -> AuditState:
    """Return the audit state."""
    return extension(state, AuditState)


def marks(state: LedgerState) -> AuditMarks:
    """Return the marks. Before version 3 there are none."""
    return extension(state, AuditMarks)


def with_marks(state: LedgerState, **fields: Iterable[Any]) -> LedgerState:
    """Return the state with these marks replaced. Before version 3 that has no effect."""
    new = replace(marks(state), **{key: tuple(sorted(value)) for key, value in fields.items()})
    is_kept = state.genesis.format.has_audit_marks and new != marks(state)
    return with_extension(state, new) if is_kept else state


def bisection_of(state: LedgerState, number: int) -> Bisection | None:
    """Return the bisection of the audit with this number, if it has one."""
    return next((one for one in marks(state).bisections if one.case == number), None)


def with_bisection(state: LedgerState, number: int, new: Bisection | None) -> LedgerState:
    """Return the state with an audit's bisection replaced or removed."""
    others = [one for one in marks(state).bisections if one.case != number]
    return with_marks(state, bisections=[*others, new] if new else others)


def openings_of(state: LedgerState, case: Case) -> list[tuple[bytes, int]]:
    """Return the root and the length of each opening that the member of an audit must serve."""
    if bisection := bisection_of(state, case.number):
        return [(one.root, one.length) for one in bisection.opened]
    return [case.opening] if case.opening_root else []


def payload_of(state: LedgerState, case: Case) -> tuple[bytes, int] | None:
    """Return the root and the length of an audit's payload, if a judge may have to fetch it."""
    for number, member, length in extension(state, PayloadLengths).held:
        if number == case.round and member == case.member:
            return case.claim.payload_root, length
    return None


def with_deadline(state: LedgerState, number: int, *, is_owed: bool) -> LedgerState:
    """Begin or end the wait for an audit's opening. It is longer than a turn usually is.

    The waits of a bisection share one allowance, so that stalling at each probe does not multiply
    it. A silent auditor cannot use it up, since receipts end a wait once it ``is_urgent``.
    """
    deadlines, now = dict(marks(state).deadlines), state.current.number
    rounds, last = settings_of(state).window * 3 // 2, deadlines.pop(number, None)
    if bisection := bisection_of(state, number):
        spare = bisection.spare if last is None else max(last - now, 0)
        state = with_bisection(state, number, replace(bisection, spare=spare))
        rounds = min(rounds, spare + PROBE_ROUNDS)
    deadlines |= {number: now + rounds} if is_owed else {}
    receipts = (one for one in marks(state).receipts if one[0] != number)
    return with_marks(state, deadlines=deadlines.items(), receipts=receipts)


def is_urgent(state: LedgerState, case: Case) -> bool:
    """Return whether at most half of a full wait for an audit's opening is left."""
    last = dict(marks(state).deadlines).get(case.number)
    return last is not None and state.current.number >= last - settings_of(state).window * 3 // 4


def resting(state: LedgerState) -> list[str]:
    """Return the auditors that rest after an accusation. See ``AuditMarks.accusers``."""
    return [name for name, until in marks(state).accusers if state.current.number < until]


def settings_of(state: LedgerState) -> AuditSettings:
    """Return the settings of a run that has audits."""
    settings = feature(state, AuditSettings)
    assert settings is not None, "audit rules run only if the run enables them"
    return settings


def case_of(state: LedgerState, number: int) -> Case | None:
    """Return the open audit with this number, if any."""
    return next((case for case in audits(state).cases if case.number == number), None)


def standing(state: LedgerState, name: str) -> Standing:
    """Return a member's audit record."""
    return next((one for one in audits(state).standings if one.name == name), Standing(name))


def with_standings(
    state: LedgerState, names: Iterable[str], change: Callable[[Standing], Standing]
) -> LedgerState:
    """Return the state with ``change`` applied to the records of these members."""
    known = {one.name: one for one in audits(state).standings}
    known |= {name: change(known.get(name) or Standing(name)) for name in names}
    standings = tuple(known[name] for name in sorted(known))
    return with_extension(state, replace(audits(state), standings=standings))


def unanswered(state: LedgerState) -> tuple[str, ...]:
    """Return the members whose silence a quorum has attested, and who have not answered since."""
    return tuple(sorted({case.member for case in audits(state).cases if case.is_silent}))


def suspended(state: LedgerState) -> tuple[str, ...]:
    """Return the members that failed an audit or do not answer one, in that order."""
    failed = (one.name for one in audits(state).standings if one.owed or one.conviction)
    return tuple(dict.fromkeys((*failed, *unanswered(state))))


def overdue(state: LedgerState) -> list[str]:
    """Return the members whose audit has waited for their data for too many rounds.

    A slow transfer extends an audit's timeouts, so those do not bound how long a cheater counts.
    """
    late = {number for number, last in marks(state).deadlines if state.current.number > last}
    return [x.member for x in audits(state).cases if x.number in late or x.is_in_absentia]


def can_forfeit(state: LedgerState, case: Case) -> bool:
    """Return whether a long silence in this audit convicts. A match needs no defence."""
    return feature(state, SilenceSettings) is not None and case.stage != AuditStage.CONFIRM


def is_pending(state: LedgerState, case: Case) -> bool:
    """Return whether an audit is sure to end, whether or not its member answers."""
    is_seated = state.current.member(case.member) is not None
    return not case.is_silent or (is_seated and can_forfeit(state, case))


def open_rounds(state: LedgerState) -> set[int]:
    """Return the rounds that are being audited, or may still be."""
    return {one.round for one in audits(state).cases} | {x.round for x in audits(state).undrawn}


def has_open_audit(state: LedgerState, name: str) -> bool:
    """Return whether an update of a member is being audited, or may still be drawn."""
    known = audits(state)
    return any(one.member == name for one in known.cases) or any(
        claim.member == name for claim in known.undrawn
    )


def on_probation(state: LedgerState, name: str) -> bool:
    """Return whether a member is a newcomer, all of whose updates are audited."""
    settings = feature(state, AuditSettings)
    return settings is not None and standing(state, name).updates < settings.probation


def is_busy(state: LedgerState) -> bool:
    """Return whether the end of the run must wait for an audit."""
    return any(is_pending(state, case) for case in audits(state).cases)


def rank(seed: bytes, name: str) -> bytes:
    """Return a member's sort key in the random order that ``seed`` selects."""
    return sha256("audit/rank", seed, name.encode())


def eligible(state: LedgerState) -> list[str]:
    """Return the current contributors that are not convicted."""
    convicted = {member.name for member in state.members if member.convicted}
    return [one.name for one in state.current.contributors if one.name not in convicted]


def candidates(state: LedgerState, case: Case) -> list[str]:
    """Return who may judge a case, in random order. Those least likely to do so come last."""
    seed = sha256("audit/candidates", state.beacons[0], case.claim.digest())
    unlikely = {m.name for m in state.members if m.absent or m.since > case.round}
    unlikely.update(lacking(state, Right.JUDGE))
    names = set(judges_of(state, case.round).members).intersection(eligible(state)) - {case.member}
    return sorted(names, key=lambda name: (name in unlikely, rank(seed, name)))
