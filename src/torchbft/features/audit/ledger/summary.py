"""Condense the audit state into the figures that ``status``, ``verify`` and the report show."""

from __future__ import annotations

from torchbft.features.audit.ledger.events import (
    AuditClosed,
    AuditorFlagged,
    AuditOutcome,
    AuditUnanswered,
)
from torchbft.features.audit.ledger.queries import audits, overdue, suspended
from torchbft.features.audit.ledger.records import RATE_SCALE, AuditSettings
from torchbft.primitives.telemetry import AuditSummary, MemberAudited
from torchbft.protocols.round.ledger.state import LedgerState, feature


def draw_chance(rate: float, contributors: int, colluders: int = 0) -> float:
    """Return the chance that an honest auditor draws a given update.

    Args:
        rate: The run's audit rate.
        contributors: The number of contributors, of which all but one can audit it.
        colluders: How many of those would let it pass.

    Example:
        >>> round(draw_chance(0.05, 7), 4), round(draw_chance(0.05, 7, colluders=1), 4)
        (0.049, 0.041)
    """
    others = max(contributors - 1, 1)
    honest = max(contributors - 1 - colluders, 0)
    return honest / others if rate >= 1 else 1 - (1 - rate / others) ** honest


def summarize(state: LedgerState) -> AuditSummary | None:
    """Return the audits so far, or None if the run has none."""
    if (settings := feature(state, AuditSettings)) is None:
        return None
    known, excluded = audits(state), {*suspended(state), *overdue(state)}
    rate, n = settings.rate / RATE_SCALE, len(state.current.contributors)
    chance = draw_chance(rate, n)
    members = []
    for one in known.standings:
        status = "probation" if one.updates < settings.probation else "ok"
        if one.name in excluded:
            status = "convicted" if one.conviction else "suspended" if one.owed else "silent"
        members.append(
            MemberAudited(
                name=one.name,
                status=status,
                updates=one.updates,
                passed=one.passed,
                failed=one.failed,
                open=sum(case.member == one.name for case in known.cases),
                flagged=one.flagged,
                detection=1 - (1 - chance) ** max(one.updates - settings.probation, 0),
            )
        )
    return AuditSummary(
        rate=rate,
        exact=settings.exact,
        chance=chance,
        chance_with_colluders=draw_chance(rate, n, max(state.current.f - 1, 0)),
        audits=known.opened,
        trained_steps=known.trained_steps,
        replayed_steps=known.replayed_steps,
        opened_bytes=known.opened_bytes,
        members=tuple(members),
    )


def describe_step(step: int, steps: int) -> str:
    """Return a disputed step in words."""
    return "its opening" if not step else "its payload" if step > steps else f"step {step}"


def audit_notice(event: object) -> str:
    """Return a line for the operator about a block's event, or nothing if it needs none."""
    if isinstance(event, AuditUnanswered):
        case = event.case
        return f"{case.member} is suspended until it answers the audit of round {case.round}"
    if isinstance(event, AuditorFlagged):
        return f"other replays contradict {event.name} in round {event.round}: {event.reason}"
    if not isinstance(event, AuditClosed):
        return ""
    case, subject = event.case, f"the audit of round {event.case.round}"
    if event.outcome == AuditOutcome.CONVICTED and not case.is_refuted:
        return f"{case.member} left {subject} unanswered for too long, and is convicted"
    if event.outcome in (AuditOutcome.FAILED, AuditOutcome.CONVICTED):
        result = "suspended" if event.outcome == AuditOutcome.FAILED else "convicted"
        wrong = describe_step(case.step, case.claim.steps)
        return f"{case.member} failed {subject} at {wrong}, and is {result}"
    is_expired = event.outcome == AuditOutcome.EXPIRED
    if is_expired and (case.is_disputed or case.has_panel):
        return f"too few judges decided the dispute with {case.member} in {subject}, so it expired"
    return f"no auditor of {case.member} finished {subject}" if is_expired else ""
