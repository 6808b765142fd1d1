"""The audit options of ``init``, ``up`` and ``demo``, and the audits' part of their results."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer

from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import Audit
from torchbft.verify.findings import Verdict

AuditRate = Annotated[
    float | None,
    typer.Option(help="Audit this fraction of the updates by replaying them, such as 0.05."),
]
Exact = Annotated[
    bool,
    typer.Option(
        "--exact", help="With --audit-rate: train in exact arithmetic, so that audits can convict."
    ),
]
AuditTolerances = Annotated[
    str,
    typer.Option(
        metavar="STEP,ROUND", help="With --audit-rate: the result of torchbft calibrate audit."
    ),
]


def audit_table(rate: float | None, exact: bool, tolerances: str) -> Audit | msgspec.UnsetType:
    """Return the run file's ``[audit]`` table. Raises ConfigError for invalid options."""
    if rate is not None and not 0 <= rate <= 1:
        what, hint = f"must be between 0 and 1, got {rate}", "0.05 audits 5 % of the updates"
        raise ConfigError(what, code="invalid-audit-rate", where="--audit-rate", hint=hint)
    if (exact or tolerances) and not rate:
        what, hint = "has no effect without audits", "add --audit-rate 0.05"
        where = "--exact" if exact else "--audit-tolerances"
        raise ConfigError(what, code="conflicting-options", where=where, hint=hint)
    if not rate:
        return msgspec.UNSET
    try:
        values = map(float, tolerances.split(","))
        keys = (
            dict(zip(("tolerance", "round_tolerance"), values, strict=True)) if tolerances else {}
        )
        return msgspec.convert({"rate": rate, "exact": exact, **keys}, Audit)
    except (ValueError, msgspec.ValidationError):
        raise ConfigError(
            f"must be two numbers between 0 and 1, got {tolerances[:40]!r}",
            code="invalid-audit-tolerances",
            where="--audit-tolerances",
            hint="for example 2e-4,1e-4; torchbft calibrate audit measures them",
        ) from None


def audit_results(verdict: Verdict, directories: list[Path]) -> dict[str, Any]:
    """Return the ``--json`` keys about audits. ``directories`` are those of the honest peers."""
    if verdict.audits is None:
        return {"suspended": [], "audit_overhead": 0.0}
    summary = verdict.audits.summary
    results: dict[str, Any] = {
        "suspended": summary.with_status("suspended", "silent"),
        "flagged_auditors": [member.name for member in summary.members if member.flagged],
        "audit_overhead": summary.overhead,
        "audits": summary,
        "audit_result": summary.describe(),
    }
    if summary.exact:  # every honest panel member wrote the same file
        copies = (path for folder in directories for path in folder.glob("evidence/*.evidence"))
        results["evidence_files"] = sorted({path.name: str(path) for path in copies}.values())
    return results
