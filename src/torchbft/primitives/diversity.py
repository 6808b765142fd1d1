"""The settings for members whose data differs, and the advice that leads to them."""

from __future__ import annotations

from torchbft.primitives.runspec import RunSpec

DIVERSE_RULE = "norm_clipping+mean"
"""The rule of ``--preset diverse``. It discards no update, and leaves that to screening."""
GUIDE = "docs/guides/different-data.md"


def is_diverse(run: RunSpec) -> bool:
    """Return whether a run has the settings of ``--preset diverse``."""
    excuses_dilution = run.screening and run.screening.excuse_dilution
    return run.aggregation.rule == DIVERSE_RULE and excuses_dilution is True


def different_data_advice(run: RunSpec, *, is_suspected: bool = False) -> str:
    """Return the remedy for an honest member that is left out, or nothing if the run has none.

    Every remedy weakens the defences, so none is named for a member that looks harmful.
    """
    if run.data.mode == "assigned" or run.is_gossip:
        return ""
    if is_suspected or is_diverse(run):
        return f"If its data is of another kind, see {GUIDE}"
    return (
        "If you know that it is honest and has another kind of data, create the run with --preset"
        f" diverse, which also lets an attacker do more harm; see {GUIDE}"
    )
