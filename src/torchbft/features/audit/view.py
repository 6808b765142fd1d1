"""The audits of a run, from the verified ledger or else as ``corroborated`` finds them."""

from __future__ import annotations

from dataclasses import dataclass

import msgspec

from torchbft.features.audit.ledger.summary import summarize
from torchbft.primitives.telemetry import AuditSummary
from torchbft.report.run_view import LEDGER, UNSIGNED, RunView, corroborated
from torchbft.verify.findings import Exposure, Verdict, VerifiedAudit


@dataclass(frozen=True, slots=True)
class AuditView:
    """What a report shows of the audits.

    Attributes:
        note: Why there is no summary, or else empty.
        overhead: Optimizer steps repeated for audits per step of training.
        audits: Every audit. Empty without a verified ledger.
        source: ``LEDGER`` or ``UNSIGNED``.
        exposures: What each member that failed an audit may have changed.
    """

    note: str = ""
    summary: AuditSummary | None = None
    overhead: float | None = None
    audits: tuple[VerifiedAudit, ...] = ()
    source: str = UNSIGNED
    exposures: tuple[Exposure, ...] = ()


def audit_view(view: RunView, verdict: Verdict | None = None) -> AuditView:
    """Return the audits of a run. They have each member's status, so no single file decides."""
    if verdict is not None and verdict.audits is not None:
        known, summary = verdict.audits, verdict.audits.summary
        return AuditView("", summary, summary.overhead, known.audits, LEDGER, known.exposures)
    if view.spec is None or view.spec.audit is not msgspec.UNSET:
        reported = corroborated(view, lambda status: status.audits, summarize)
        if reported:
            return AuditView("", reported, reported.overhead)
    return AuditView(_why_none(view))


def _why_none(view: RunView) -> str:
    run, unchecked = view.spec, "Nothing checked that the members really trained"
    if run is None or run.audit is not msgspec.UNSET:
        return "No audit has been recorded."
    if run.data.mode == "private":
        return f"{unchecked}: training on private data cannot be replayed."
    return f"{unchecked}: audits are off. Create a run with --audit-rate to switch them on."
