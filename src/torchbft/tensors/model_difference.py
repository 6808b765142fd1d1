"""Say how two members' initial models differ, tensor by tensor, and what to do about it.

A layout has a digest of each tensor's initial values, so this needs no weights.
"""

from __future__ import annotations

import glob
import shlex
from collections.abc import Collection, Mapping, Sequence

from torchbft.primitives.errors import ConfigError
from torchbft.primitives.printable import printable
from torchbft.primitives.wording import first_few
from torchbft.tensors.layout import NAMED_TENSORS, StateLayout, TensorSpec, shape_differences
from torchbft.tensors.step.spectral_norm import singular_vector_names

SEED_HINT = (
    "call torch.manual_seed(0) directly before building the model, or load the same saved weights"
    " at every member. Then start the script again, with the same run file"
)
_COUNTER = "num_batches_tracked"
_STATISTICS = ("running_mean", "running_var", _COUNTER)


def other_values(own: StateLayout, other: StateLayout) -> list[TensorSpec]:
    """Return the tensors whose initial values differ."""
    digests = other.initial_digest
    return [x for x in own.all_tensors if not own.is_initial(x, digests.get(x.name, b""))]


def is_vector(spec: TensorSpec) -> bool:
    """Return whether a tensor is a scalar or a vector, perhaps shaped for broadcasting."""
    return sum(size > 1 for size in spec.shape) <= 1


def site_constants(own: StateLayout, differing: Sequence[TensorSpec]) -> list[str]:
    """Return those of the differing tensors that a site may have fitted to its own data.

    Those are the buffers other than BatchNorm's statistics and the vectors of spectral norm. If the
    weights differ too, the seed may have drawn them, as for a random projection. They then count
    only if one of them is a scalar or a vector, as in every scaler.
    """
    pooled = {name for pair in singular_vector_names(own.architecture).values() for name in pair}
    layers = (x.removesuffix(_COUNTER) for x in own.specs if x.endswith(_COUNTER))
    pooled |= {layer + statistic for layer in layers for statistic in _STATISTICS}
    buffers = [spec for spec in differing if spec.kind != "parameter"]
    fixed = [spec for spec in buffers if spec.name not in pooled]
    has_vector = any(map(is_vector, fixed))
    has_same_weights = len(buffers) == len(differing)
    return [spec.name for spec in fixed] if has_vector or has_same_weights else []


def is_adoptable(own: StateLayout, other: StateLayout, alike: Collection[str] = ()) -> bool:
    """Return whether a member may replace its model. The buffers in ``alike`` count as equal."""
    if own.architecture != other.architecture:
        return False
    differing = [spec for spec in other_values(own, other) if spec.name not in alike]
    return not site_constants(own, differing) and all(x.name in own.slices for x in differing)


def local_patterns(names: Sequence[str]) -> list[str]:
    """Return the values of ``--local`` that match exactly these tensors."""
    return [*map(glob.escape, names)]


def model_difference(
    own: StateLayout, other: StateLayout, there: str, here: str = "here"
) -> ConfigError:
    """Return the error that describes two different models. ``there`` says who has ``other``."""
    if own.architecture != other.architecture:
        what = f"the models differ: {printable(shape_differences(own, other, there, here))}"
        hint = "build the model alike at every member, and start the script again"
        return ConfigError(what, hint=hint, code="model-mismatch")
    differing = other_values(own, other)
    weights = [spec.name for spec in differing if spec.kind == "parameter"]
    buffers = [spec.name for spec in differing if spec.kind != "parameter"]
    total = sum(spec.kind == "parameter" for spec in own.all_tensors)
    groups = [f"{len(weights)} of the {total} weights ({_listed(weights)})"] if weights else []
    groups += [f"buffers ({_listed(buffers)})"] if buffers else []
    what = f"the initial values of {' and of '.join(groups)} are not the same {here} and {there}"
    if constants := site_constants(own, differing):
        cause = f"{SEED_HINT}. If the buffers still differ," if weights else "the weights agree, so"
        hint = f"{cause} these are each site's own constants. {keep_hint(constants)}"
        return ConfigError(what, hint=hint, code="initial-weights-mismatch")
    if frozen := [name for name in weights if name not in own.slices]:
        hint = f"frozen tensors are not adopted ({_listed(frozen)}), so {SEED_HINT}"
        if len(weights) <= NAMED_TENSORS:
            hint += f". They may be each site's own constants instead. {keep_hint(frozen)}"
        return ConfigError(what, hint=hint, code="frozen-tensor-mismatch")
    hint = SEED_HINT if weights else f"pass no data before join. {keep_hint(buffers)}"
    return ConfigError(what, hint=hint, code="initial-weights-mismatch")


def model_differences(
    own: StateLayout, sites: Mapping[str, StateLayout], here: str = "here"
) -> dict[tuple[str, ...], ConfigError]:
    """Describe the sites' other models. Sites that differ in the same way are named together."""
    groups: dict[str, list[str]] = {}
    for name, other in sorted(sites.items()):
        if other.digest() != own.digest():
            groups.setdefault(model_difference(own, other, "").what, []).append(name)
    return {
        tuple(names): model_difference(own, sites[names[0]], f"at {', '.join(names)}", here)
        for names in groups.values()
    }


def _listed(names: Sequence[str]) -> str:
    return first_few((name[:80] for name in names), NAMED_TENSORS)


def keep_hint(names: Sequence[str]) -> str:
    """Return the options with which each site keeps its own version of these tensors."""
    patterns = local_patterns(names[: 2 * NAMED_TENSORS])
    options = shlex.join(word for pattern in patterns for word in ("--local", pattern))
    more = ", and likewise for the others" if len(patterns) < len(names) else ""
    return f"To keep them at each site, create the run with torchbft init {options}{more}"
