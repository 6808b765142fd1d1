"""Read the audit state of the ledger. In a run without audits it is empty."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from msgspec.structs import replace

from torchbft.primitives.digests import sha256
from torchbft.protocols.credit.staking import newcomer_names
from torchbft.protocols.round.audit.records import AuditSettings, AuditState, Case, Standing
from torchbft.protocols.round.state import LedgerState, extension, feature, with_extension


def audits(state: LedgerState) -> AuditState:
    """Return the audit state."""
    return extension(state, AuditState)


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
    """Return whether an audit can still end. An unanswered one does not hold up the run."""
    return any(not case.is_silent for case in audits(state).cases)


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
    unlikely.update(suspended(state))
    barred = {case.member, *newcomer_names(state)}  # f does not account for those newcomers
    names = (name for name in eligible(state) if name not in barred)
    return sorted(names, key=lambda name: (name in unlikely, rank(seed, name)))
