"""Collect the audits while the verifier replays the ledger.

The replay checks the draws against the committed secrets, every verdict's signature and author, and
the thresholds. It does not repeat any training; ``torchbft verify-evidence`` does that.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from torchbft.features.audit.ledger.events import AuditClosed, AuditorFlagged, AuditOutcome
from torchbft.features.audit.ledger.queries import audits
from torchbft.features.audit.ledger.records import AuditStage, Case
from torchbft.features.audit.ledger.summary import describe_step, summarize
from torchbft.primitives.evidence import Fault
from torchbft.protocols.round.ledger.state import LedgerState
from torchbft.verify.feature_log import FeatureLog
from torchbft.verify.findings import Exposure, LedgerFault, VerifiedAudit, VerifiedAudits

_PASSES = (AuditOutcome.PASSED, AuditOutcome.CLEARED)
_FAILURES = (AuditOutcome.FAILED, AuditOutcome.CONVICTED)


@dataclass
class AuditLog(FeatureLog):
    """The audits that have ended, and the faults that they showed."""

    closed: list[VerifiedAudit] = field(default_factory=list)
    _failed: list[Case] = field(default_factory=list)
    _faults: list[LedgerFault] = field(default_factory=list)

    def on_event(self, event: object, state: LedgerState, place: str) -> None:
        """Record an audit that ended, or an auditor that was flagged."""
        if isinstance(event, AuditorFlagged):
            reason = "other replays contradict its verdict"
            self._faults.append(LedgerFault(event.name, event.reason, event.round, False, reason))
        if not isinstance(event, AuditClosed):
            return
        case, is_proven = event.case, event.outcome == AuditOutcome.CONVICTED
        self.findings.count("audits")
        self.closed.append(audit := _verified(case, event.outcome))
        if is_proven or event.outcome == AuditOutcome.FAILED:
            self._failed.append(case)
            reason = f"{len(case.failed_by)} replays contradict {audit.disputed}"
            if not case.is_refuted:
                reason = "a quorum attested that it was silent for stake.silence_limit"
            fault = str(Fault.FAILED_AUDIT)
            self._faults.append(LedgerFault(case.member, fault, case.round, is_proven, reason))

    def faults(self, state: LedgerState) -> list[LedgerFault]:
        """Return the faults so far. Only a failure in exact arithmetic is proven."""
        reason = "a quorum attested its silence"
        return self._faults + [
            LedgerFault(case.member, "unanswered-audit", case.round, False, reason)
            for case in audits(state).cases
            if case.is_silent
        ]

    def summaries(self, state: LedgerState) -> Mapping[str, object]:
        """Return all audits up to a state."""
        summary = summarize(state)
        assert summary is not None, "the run has audits"
        still_open = (
            _verified(case, "unanswered" if case.is_silent else "open")
            for case in audits(state).cases
        )
        ordered = sorted((*self.closed, *still_open), key=lambda one: (one.round, one.member))
        keys = {
            member.name: tuple(public.hex() for public, _, _ in state.keys_of(member.name))
            for member in state.members
            if member.convicted
        }
        doubted = (*self._failed, *(case for case in audits(state).cases if case.is_silent))
        first = {x.member: x for x in sorted(doubted, key=lambda x: (x.is_refuted, -x.round))}
        exposures = tuple(
            self._exposure(name, case.round, is_refuted=case.is_refuted)
            for name, case in sorted(first.items())
        )
        return {"audits": VerifiedAudits(summary, tuple(ordered), keys, exposures)}

    def _exposure(self, member: str, audited: int, *, is_refuted: bool) -> Exposure:
        own, models = [one for one in self.closed if one.member == member], self.findings.models
        passed = {one.round for one in own if one.outcome in _PASSES} - {audited}
        passed -= {one.round for one in own if one.outcome in _FAILURES}  # by an accomplice
        decided = self.findings.rounds.values()
        counted = (
            decision.round
            for decision in decided
            if member in decision.accepted and not decision.void
        )
        rounds = tuple(sorted(set(counted) - passed))
        clean = max((count for count in models if rounds and count <= rounds[0]), default=None)
        return Exposure(member, rounds, audited, is_refuted, "" if clean is None else models[clean])


def _verified(case: Case, outcome: str) -> VerifiedAudit:
    disputed = describe_step(case.step, case.claim.steps) if case.stage == AuditStage.PANEL else ""
    return VerifiedAudit(
        case.round,
        case.member,
        case.auditor,
        str(outcome),
        disputed,
        case.failed_by,
        case.passed_by,
    )
