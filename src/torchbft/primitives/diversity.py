"""The rule for members whose data differs, and advice for such members."""

from __future__ import annotations

from torchbft.primitives.runspec import Aggregation, RunSpec

PRIVATE_RULE = "norm_clipping+centred_clipping(history=false)"
"""The rule of a new run on private data. It only clips the longest updates, where the rule for
shared data would shrink all to those of sites that have nothing left to learn. It drops no outlier,
which may be an honest site with other data, but clips its distance from the others."""
DEFAULT_RULES = (Aggregation().rule, PRIVATE_RULE)
"""The rules for shared and for private data. They have no state, and work with any members."""
GUIDE = "docs/guides/different-data.md"


def different_data_advice(run: RunSpec) -> str:
    """Return where an honest member that is left out finds help, or nothing for shared data."""
    if run.data.mode == "assigned" or run.is_gossip:
        return ""
    return f"If its data is of another kind, see {GUIDE}"


def corrections_advice(run: RunSpec) -> str:
    """Return a sentence on SCAFFOLD for a warning that the loss rises, if the run has momentum.

    SCAFFOLD assumes that the next model is the members' mean, and momentum overshoots that.
    """
    if run.training.contribution != "pseudo_gradient" or not run.outer.momentum:
        return ""
    return (
        ". A loop that corrects its gradients for drift, as SCAFFOLD does, needs a run with"
        " --preset fedavg, which trusts every member"
    )
