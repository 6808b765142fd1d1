"""Audits: replay a member's training, and record the verdict on the ledger.

Start with ``ledger/cases.py``. See ``docs/protocol/audits.md``.
"""

from __future__ import annotations

from msgspec import UNSET

from torchbft.primitives.features import NEEDS_TASK_HINT, SAME_MODEL_REASON, Conflict, Feature
from torchbft.primitives.formats import Format

AUDITS = Feature(
    "audits",
    "[audit] (--audit-rate)",
    lambda run: run.audit is not UNSET,
    needs=Format.has_audits,
    conflicts=(
        Conflict(
            "differential_privacy",
            "an auditor must repeat the noise, and could then subtract it",
            code="audit-reveals-noise",
            hint="create the run without audits",
        ),
        Conflict("local", SAME_MODEL_REASON, code="local-unsupported"),
        Conflict(
            "private_data",
            "no auditor has the samples, so training cannot be replayed",
            code="audit-needs-assigned-data",
            hint="share one dataset, or run without audits",
            in_drafts=False,
        ),
    ),
    parts={
        "ledger": f"{__name__}.ledger.rules:RULES",
        "role": f"{__name__}.role:AuditRole",
        "node": f"{__name__}.node:AuditService",
        "trainer": f"{__name__}.trainer.extension:AuditExtension",
        "verifier": f"{__name__}.verifier:AuditLog",
        "simulator": f"{__name__}.simulator.part:Audits",
    },
)
EXACT_AUDITS = Feature(
    "exact_audits",
    "audit.exact (--exact)",
    lambda run: run.is_exact,
    needs=Format.has_audits,
    conflicts=(
        Conflict(
            "plain_loop",
            "outsiders check evidence by running pinned code, so it needs a torchbft.Task",
            code="audit-needs-task",
            hint=f"{NEEDS_TASK_HINT}, or remove it",
            in_drafts=False,
        ),
    ),
)
