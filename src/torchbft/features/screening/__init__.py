"""Screening: members judge a round's candidate model on their own data before it is signed.

Start with ``ledger/attempts.py``. See ``docs/protocol/screening.md``.
"""

from __future__ import annotations

from msgspec import UNSET

from torchbft.primitives.features import Feature
from torchbft.primitives.formats import Format
from torchbft.primitives.runspec import RunSpec, invalid_setting


def check_screening(run: RunSpec) -> None:
    """Raise ConfigError unless ``screening.excluded`` names at most f contributors."""
    excluded = (run.screening and run.screening.excluded) or {}
    if unknown := sorted(excluded.keys() - {member.name for member in run.contributors}):
        what = f"screening.excluded names {unknown[0]!r:.80}, which is not a contributor"
        raise invalid_setting(what, "remove that entry", code="bad-exclusions")
    if len(excluded) > (f := run.contributor_faults.f):
        what = f"screening.excluded has {len(excluded)} entries, but the run can spare only {f}"
        raise invalid_setting(
            what, "remove the members from the run instead", code="bad-exclusions"
        )


SCREENING = Feature(
    "screening",
    "[screening] (--screening)",
    lambda run: run.screening is not UNSET,
    needs=Format.has_screening,
    check=check_screening,
    parts={
        "ledger": f"{__name__}.ledger.rules:RULES",
        "role": f"{__name__}.role:ScreeningRole",
        "node": f"{__name__}.node:ScreeningService",
        "trainer": f"{__name__}.trainer.extension:ScreeningExtension",
        "in_process": f"{__name__}.in_process:InProcessScreening",
        "verifier": f"{__name__}.verifier:ScreeningLog",
        "simulator": f"{__name__}.simulator:SimulatedJudges",
    },
)
