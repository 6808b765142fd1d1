"""Unequal steps and overlap. The trainer has no part: its cycle follows what the node offers."""

from __future__ import annotations

from torchbft.primitives.features import Conflict, Feature
from torchbft.primitives.formats import Format
from torchbft.primitives.runspec import RunSpec

_NEEDS_STEPS = Conflict(
    "gradients",
    "a round is then a single step",
    code="needs-inner-steps",
    hint='set contribution = "pseudo_gradient"',
)


def check_overlap(run: RunSpec) -> None:
    """Raise ConfigError if a run's version cannot audit or score overlapped rounds."""
    if run.audit:
        run.format.require(Format.checks_overlapped_rounds, "[audit] with training.overlap")
    if run.scoring:
        setting = "[credit] or [stake] with training.overlap"
        run.format.require(Format.checks_overlapped_rounds, setting)


ADAPTIVE_STEPS = Feature(
    "adaptive_steps",
    "training.adaptive_steps",
    lambda run: run.training.is_adaptive,
    needs=Format.has_unequal_steps,
    conflicts=(_NEEDS_STEPS,),
    parts={
        "ledger": f"{__name__}.ledger.rules:RULES",
        "role": f"{__name__}.role:Pacer",
        "simulator": f"{__name__}.simulator:AdaptiveSteps",
    },
)
OVERLAP = Feature(
    "overlap",
    "training.overlap",
    lambda run: run.training.is_overlapped,
    needs=Format.has_overlap,
    check=check_overlap,
    conflicts=(_NEEDS_STEPS,),
    parts={
        "ledger": f"{__name__}.ledger.rules:RULES",
        "role": f"{__name__}.role:Pacer",
        "simulator": f"{__name__}.simulator:OverlapPart",
    },
)
