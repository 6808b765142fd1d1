"""The settings for members whose data differs, and the advice that leads to them."""

from __future__ import annotations

from torchbft.primitives.runspec import RunSpec

DIVERSE_RULE = "norm_clipping+mean"
"""The rule of ``--preset diverse``. It discards no update, and leaves that to screening."""
GUIDE = "docs/guides/different-data.md"


def different_data_advice(run: RunSpec) -> str:
    """Return the remedy for an honest member that is left out, or nothing if the run has none."""
    if run.data.mode == "assigned" or run.is_gossip:
        return ""
    is_lenient = not run.screening or run.screening.excuse_dilution is True
    remedy = "--preset diverse, which also lets an attacker do more harm"
    if run.aggregation.rule == DIVERSE_RULE and is_lenient:
        remedy = "--trust-all, which stops no attacker"
    return f"If its data is of another kind, create the run with {remedy}; see {GUIDE}"
