"""Check that a stored or fetched state belongs to the model of this member's trainer."""

from __future__ import annotations

from pathlib import Path

from torchbft.node.start_rounding import differs_only_by_rounding, is_same_constant
from torchbft.primitives.configuration import accept_hint, is_accepted
from torchbft.primitives.errors import ConfigError, HaltError
from torchbft.primitives.printable import printable
from torchbft.tensors.aggregation import Rule
from torchbft.tensors.layout import StateLayout, shape_differences
from torchbft.tensors.model_difference import is_adoptable, model_difference, other_values
from torchbft.tensors.state import AgreedState, is_start_state
from torchbft.tensors.trained_weights import trained_matrix

WEIGHTS = "weights"
"""The name under which a user accepts that a member's pretrained weights are replaced."""


def check_architecture(agreed: StateLayout, own: StateLayout) -> None:
    """Raise ConfigError if a trainer's model is not that of the run."""
    if own.architecture == agreed.architecture:
        return
    hint = (
        "a new model needs a new run: change the seed in run.toml, sign it with torchbft admit,"
        " and start again"
    )
    what = f"the model's architecture is not the run's: {shape_differences(own, agreed)}"
    raise ConfigError(what, hint=hint, code="model-mismatch")


def check_fetched_architecture(fetched: StateLayout, own: StateLayout) -> None:
    """Raise HaltError if the other members' model is not this member's."""
    if fetched.architecture != own.architecture:
        how = printable(shape_differences(own, fetched))
        raise HaltError(
            f"the model's architecture differs from the other members': {how}",
            where="initial model",
            hint="build it as the other members do, or use the run's task",
            code="model-mismatch",
        )


def check_pinned_start(fetched: AgreedState, expected: StateLayout, rule: Rule) -> None:
    """Check the start state that a trainer without weights is about to get."""
    check_architecture(fetched.layout, expected)
    if not is_start_state(fetched, rule):
        raise HaltError(
            "the pinned start state holds more than weights, such as outer momentum",
            where="task.start_root",
            hint="create the run with torchbft init --weights",
            code="initial-weights-mismatch",
        )


def check_proposed_start(fetched: AgreedState, own: AgreedState, rule: Rule, holders: str) -> None:
    """Raise HaltError if the start state of other members must not replace this member's."""
    alike = []
    if fetched.layout.architecture == own.layout.architecture:
        differing = other_values(own.layout, fetched.layout)
        buffers = (spec.name for spec in differing if spec.kind != "parameter")
        alike = [x for x in buffers if is_same_constant(own.value(x), fetched.value(x))]
    if not is_adoptable(own.layout, fetched.layout, alike):
        error = model_difference(own.layout, fetched.layout, f"at {holders}")
        raise HaltError(error.what, hint=error.hint, code=error.code)
    if not is_accepted(WEIGHTS) and (name := trained_matrix(own, fetched)):
        raise HaltError(
            f"{model_difference(own.layout, fetched.layout, f'at {holders}').what}, and this"
            f" member's {name[:80]!r} looks pretrained, which would be lost",
            hint="load the same saved weights at every member, or use one seed if they are random."
            f" To train from the other members' weights, {accept_hint(WEIGHTS)}",
            code="initial-weights-mismatch",
        )
    if not is_start_state(fetched, rule):
        raise HaltError(
            "the other members' start state holds more than weights, such as outer momentum",
            where="initial model",
            hint="load the same saved weights at every member",
            code="initial-weights-mismatch",
        )


def check_initial_weights(fetched: AgreedState, own: AgreedState) -> None:
    """Raise HaltError if the run file's start state is not this member's, apart from rounding."""
    if not differs_only_by_rounding(own, fetched):
        raise HaltError(
            f"the initial weights (root {own.root().hex()[:16]}…) differ from the"
            f" run file's (root {fetched.root().hex()[:16]}…) by more than rounding",
            where="initial model",
            hint="use the task and the torch version that the run was created with",
            code="initial-weights-mismatch",
        )


def check_frozen_tensors(fetched: StateLayout, own: StateLayout, stored_at: Path) -> None:
    """Raise HaltError if a tensor that is not sent differs from this member's initial one.

    ``stored_at`` is the file of the start state, which a restart would load again.
    """
    for spec in fetched.frozen:
        if not own.is_initial(spec, fetched.initial_digest[spec.name]):
            raise HaltError(
                f"the frozen tensor {spec.name!r} differs from the other members'",
                where="initial model",
                hint="frozen tensors are not sent: load the same pretrained weights or use the"
                f" same seed, delete {stored_at} and the checkpoints, and join again",
                code="frozen-tensor-mismatch",
            )
