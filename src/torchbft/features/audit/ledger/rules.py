"""Audits, as the ledger sees them."""

from __future__ import annotations

from collections.abc import Iterator

from torchbft.features.audit.ledger import cases, queries, selection
from torchbft.features.audit.ledger import statements as s
from torchbft.features.audit.ledger.records import (
    AuditMarks,
    AuditSettings,
    AuditState,
    PayloadLengths,
)
from torchbft.features.audit.ledger.summary import audit_notice, summarize
from torchbft.primitives.formats import Format
from torchbft.protocols.round.ledger.rules import (
    FeatureRules,
    Restriction,
    Right,
    Role,
    feature_statement,
)
from torchbft.protocols.round.ledger.state import LedgerState

_SUSPENDED = Right.AGGREGATED | Right.PAID | Right.JUDGE


def _restrictions(state: LedgerState) -> Iterator[Restriction]:
    for one in queries.audits(state).standings:
        if one.owed or one.conviction:
            reason = f"it failed an audit, and must pass {one.owed} more"
            yield Restriction(one.name, _SUSPENDED, "suspended", reason)
    for name in queries.unanswered(state):
        yield Restriction(name, _SUSPENDED, "suspended", "it has not answered an audit")
    for name in queries.overdue(state):
        yield Restriction(name, Right.AGGREGATED, "suspended", "an audit of it is overdue")
    for name in queries.resting(state) if queries.settings_of(state).exact else ():
        yield Restriction(name, Right.JUDGE, "active", "exact replays contradict its accusation")


RULES = FeatureRules(
    settings=(AuditSettings,),
    from_run=lambda run: filter(None, [AuditSettings.from_run(run)]),
    extensions=(AuditState, AuditMarks, PayloadLengths),
    statements={
        s.AuditVerdict: feature_statement(
            Role.CONTRIBUTOR, cases.verdict_error, cases.apply_verdict
        ),
        s.AuditAnswer: feature_statement(Role.CONTRIBUTOR, cases.answer_error, cases.apply_answer),
        s.AuditOpening: feature_statement(
            Role.CONTRIBUTOR, cases.opening_error, cases.apply_opening
        ),
        s.AuditProbe: feature_statement(
            Role.CONTRIBUTOR, cases.probe_error, cases.apply_probe, needs=Format.has_bisection
        ),
        s.AuditTimeout: feature_statement(Role.VALIDATOR, cases.timeout_error, cases.apply_timeout),
        s.AuditReceipt: feature_statement(
            Role.VALIDATOR, cases.receipt_error, cases.apply_receipt, needs=Format.has_audit_marks
        ),
    },
    order=10,
    on_events=selection.on_events,
    restrictions=_restrictions,
    is_busy=queries.is_busy,
    open_rounds=queries.open_rounds,
    summary=lambda state: {"audits": summarize(state)},
    notice=audit_notice,
)
