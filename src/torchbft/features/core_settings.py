"""The settings of the core that need a format version, or that a feature conflicts with."""

from __future__ import annotations

from torchbft.primitives.features import Conflict, Feature
from torchbft.primitives.formats import Format
from torchbft.primitives.runspec import RunSpec, invalid_setting


def check_weights(run: RunSpec) -> None:
    """Raise ConfigError unless a run with ``task.weights`` has their root, and no task.

    A run that continues another may have both.
    """
    has_task = run.task.digest and not run.parent
    if has_task or not (run.task.start_root and run.task.architecture):
        what = "task.weights needs task.start_root and task.architecture, and excludes task.digest"
        raise invalid_setting(
            what, "create the run with torchbft init --weights", code="bad-weights"
        )


def check_parent(run: RunSpec) -> None:
    """Raise ConfigError unless a run with ``[parent]`` pins the weights that it starts from."""
    if not run.task.weights:
        what = "[parent] needs task.weights, or the run would start from scratch"
        remedy = "remove [parent], or create the run with torchbft continue"
        raise invalid_setting(what, remedy, code="bad-parent")


def _closed(run: RunSpec) -> str:
    if run.relays:
        return ""
    return ", ".join(member.name for member in run.members if not (member.host and member.port))


def _idle(run: RunSpec) -> str:
    return ", ".join(member.name for member in run.members if not member.contributor)


CORE_SETTINGS = (
    Feature(
        "local",
        "training.local",
        lambda run: bool(run.training.local),
        needs=Format.has_local_tensors,
    ),
    Feature(
        "adaptive_outer",
        "outer.adaptive",
        lambda run: run.outer.adaptive,
        needs=Format.has_adaptive_outer,
    ),
    Feature(
        "pinned_weights",
        "task.weights (--weights)",
        lambda run: bool(run.task.weights),
        needs=Format.has_pinned_weights,
        check=check_weights,
    ),
    Feature(
        "member_weights",
        "aggregation.member_weights (--member-weight)",
        lambda run: bool(run.aggregation.member_weights),
        needs=Format.has_member_weights,
        conflicts=(
            Conflict(
                "gossip",
                "its mixing is symmetric, and so converges to the unweighted mean",
                code="gossip-unsupported",
            ),
        ),
    ),
    Feature(
        "parent",
        "[parent] (torchbft continue)",
        lambda run: bool(run.parent),
        needs=Format.has_parent,
        check=check_parent,
    ),
    Feature("private_data", "private data", lambda run: run.data.mode == "private"),
    Feature(
        "plain_loop",
        "a plain training loop",
        lambda run: not (run.task.digest and run.task.start_root),
    ),
    Feature("differential_privacy", "differential privacy", lambda run: False),  # a script's choice
    Feature(
        "gradients",
        'contribution = "gradient" or "momentum"',
        lambda run: run.training.contribution != "pseudo_gradient",
    ),
    Feature("nat", "members without an open port or a relay", _closed),
    Feature("non_contributors", "members that do not contribute", _idle),
)
