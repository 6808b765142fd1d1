"""The training state after a step as named tensors: capture, hash, restore and compare it.

Names are ``weight/NAME``, ``buffer/NAME``, ``gradient/NAME`` and ``optimizer/KEY/NAME``, where NAME
is the tensor's name in the model. The state that is carried between rounds has ``residual/NAME``,
``momentum/NAME`` and the optimizer's entries. A copy of the weights among them is
``offset/KEY/NAME``, and holds its difference from the parameter. A float32 entry that is carried as
bfloat16 has the prefix ``rounded/``.
"""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache

import torch
from blake3 import blake3
from torch import Tensor
from torch.optim import Optimizer

from torchbft.primitives import wire
from torchbft.primitives.digests import blake3_digest
from torchbft.primitives.errors import ConfigError, DecodeError
from torchbft.tensors.files.state_root import tensor_view
from torchbft.tensors.layout import StateLayout, TensorSpec

Snapshot = dict[str, Tensor]
Forms = dict[str, tuple[torch.dtype, tuple[int, ...]]]
"""The type and shape of each entry of a snapshot."""

GRADIENT, OPTIMIZER, ROUNDED = "gradient/", "optimizer/", "rounded/"
VECTORS = ("residual", "momentum")
"""The kinds of entries that are flat."""

ROUNDING_ULPS = 4
"""Differences of this many units in the last place of a value are rounding, not computation."""

_KEY = blake3_digest("audit/snapshot")
_SCALARS = {"#int": (int, torch.int64), "#float": (float, torch.float64)}
"""A Python number in an optimizer's state is stored as a tensor, with its type after the key."""
_FUSED_KEYS = ("step", "exp_avg", "exp_avg_sq", "max_exp_avg_sq", "momentum_buffer", "sum")
_MOMENT, _EPSILON = f"{OPTIMIZER}exp_avg/", 1e-8
_NAME = re.compile(
    r"(?:(?P<kind>weight|buffer|gradient|residual|momentum)|(?:optimizer|offset)/[^/]{1,128})"
    r"/(?P<tensor>.+)"
)


def digest(snapshot: Mapping[str, Tensor]) -> bytes:
    """Return the digest of the names, types, shapes and values of tensors on any device."""
    hasher = blake3(key=_KEY)
    for name in sorted(snapshot):
        tensor = snapshot[name]
        hasher.update(_header(name, tensor.dtype, tensor.shape))
        hasher.update(_raw(tensor))
    return hasher.digest()


def _raw(tensor: Tensor) -> memoryview:
    if (
        tensor.is_cpu
        and tensor.dtype is torch.float32
        and tensor.is_contiguous()
        and tensor.numel()
    ):
        # Four times faster than the general case, which matters for every step of a small model.
        return tensor.detach().numpy().data.cast("B")
    return tensor_view(tensor.cpu())


@lru_cache(maxsize=1 << 14)
def _header(name: str, dtype: torch.dtype, shape: torch.Size) -> bytes:
    return wire.encode((name, str(dtype), tuple(shape)))


def step_digest(snapshot: Snapshot) -> bytes:
    """Return the digest that a transcript holds for a step."""
    gradient = part(snapshot, GRADIENT)
    rest = {name: tensor for name, tensor in snapshot.items() if name not in gradient}
    return join_digests(digest(gradient), digest(rest))


def join_digests(gradient: bytes, state: bytes) -> bytes:
    """Return ``step_digest`` from its halves. The gradient is hashed before the optimizer runs."""
    return blake3(gradient + state, key=_KEY).digest()


def part(snapshot: Snapshot, prefix: str) -> Snapshot:
    """Return the tensors whose names start with ``prefix``."""
    return {name: tensor for name, tensor in snapshot.items() if name.startswith(prefix)}


def kind_of(name: str) -> str:
    """Return an entry's name without that of the model's tensor, such as ``optimizer/exp_avg``."""
    return "/".join(name.split("/")[: 2 if name.startswith((OPTIMIZER, "offset/")) else 1])


def copied(snapshot: Snapshot) -> Snapshot:
    """Return a copy on the CPU that later steps do not change."""
    return {name: tensor.detach().to("cpu", copy=True) for name, tensor in snapshot.items()}


def optimizer_state(optimizers: Sequence[Optimizer], parameters: Mapping[str, Tensor]) -> Snapshot:
    """Return the optimizers' state without copying it.

    Raises:
        ConfigError: It holds something other than tensors and numbers.
    """
    found: Snapshot = {}
    pairs = ((each, item) for each in optimizers if each.state for item in parameters.items())
    for optimizer, (name, parameter) in pairs:
        for key, value in optimizer.state.get(parameter, {}).items():
            if isinstance(value, Tensor):
                found[f"{OPTIMIZER}{key}/{name}"] = value.to_dense() if value.is_sparse else value
            elif (suffix := f"#{type(value).__name__}") in _SCALARS:
                number = torch.tensor(value, dtype=_SCALARS[suffix][1], device="cpu")
                found[f"{OPTIMIZER}{key}{suffix}/{name}"] = number
            elif value is not None:
                raise ConfigError(
                    f"{type(optimizer).__name__} keeps a {type(value).__name__} as its state"
                    f" {key!r}, but an audit can open only tensors and numbers",
                    where="[audit]",
                    hint="use another optimizer, such as SGD or AdamW, or remove [audit]",
                    code="not-replayable",
                )
    return found


def load_optimizer_state(
    optimizers: Sequence[Optimizer],
    parameters: Mapping[str, Tensor],
    snapshot: Snapshot,
    own: Forms | None,
) -> None:
    """Copy a snapshot's optimizer entries into the optimizers.

    If they are another member's, ``own`` has the entries of a step that this process took.

    Raises:
        DecodeError: An entry belongs to no parameter, or does not fit it.
    """
    owners = {p: each for each in optimizers for g in each.param_groups for p in g["params"]}
    fused, capturable = (
        [each for each in optimizers if any(group.get(option) for group in each.param_groups)]
        for option in ("fused", "capturable")
    )
    for entry, tensor in part(snapshot, OPTIMIZER).items():
        key, _, name = entry.removeprefix(OPTIMIZER).partition("/")
        key, mark, kind = key.partition("#")
        if name not in parameters or (mark and (mark + kind not in _SCALARS or tensor.dim())):
            raise DecodeError(f"{entry[:80]!r} is no optimizer state", code="opening-malformed")
        if own is not None and not _is_optimizer_entry(entry, tensor, parameters[name], own):
            raise DecodeError(f"{entry[:80]!r} has another shape or type", code="opening-malformed")
        optimizer, weight = owners.get(parameters[name], optimizers[0]), parameters[name]
        is_fused = optimizer in fused
        on_device = is_fused or optimizer in capturable
        form = (torch.float32, ()) if key == "step" else (weight.dtype, weight.shape)
        is_alike = (tensor.dtype, tensor.shape) == form
        if is_fused and key in _FUSED_KEYS and not (mark or is_alike):
            # A fused kernel checks neither, and would write out of bounds.
            raise DecodeError(f"{entry[:80]!r} has another shape or type", code="opening-malformed")
        device = "cpu" if key == "step" and not on_device else weight.device
        value = tensor.item() if mark else tensor.to(device, copy=True)
        optimizer.state[weight][key] = value


def misfit(snapshot: Snapshot, layout: StateLayout) -> str | None:
    """Return the first name that no state of the model has with that type and shape, or None.

    Call it on another member's tensors before anything computes with them. The shapes of the
    optimizer's entries are checked when they are loaded.
    """
    specs = {spec.name: spec for spec in layout.all_tensors}
    for name, tensor in snapshot.items():
        is_rounded = name.startswith(ROUNDED) and layout.version > 2
        is_rounded &= tensor.dtype == torch.bfloat16
        parts = _NAME.fullmatch(name.removeprefix(ROUNDED) if is_rounded else name)
        form = torch.float32 if is_rounded else tensor.dtype, tuple(tensor.shape)
        spec = specs.get(parts["tensor"]) if parts else None
        if not (parts and spec and _fits(parts["kind"], form, spec)):
            return name
    return None


def _fits(kind: str | None, form: tuple[torch.dtype, tuple[int, ...]], spec: TensorSpec) -> bool:
    if (kind == "buffer") == (spec.kind == "parameter"):
        return False
    if kind in VECTORS:
        return form == (torch.float32, (spec.size,))
    return kind is None or form == (spec.torch_dtype, spec.shape)


def _is_optimizer_entry(entry: str, tensor: Tensor, parameter: Tensor, own: Forms) -> bool:
    """Return whether an entry has the type and the shape that this process's optimizer gives it.

    Other shapes could broadcast to a product that exhausts the memory, which would look like the
    auditor's own failure. A parameter that this process has not stepped may have any factor of its
    shape.
    """
    shape, flat = tuple(tensor.shape), ((), (parameter.numel(),))
    if (form := own.get(entry)) is not None:  # some optimizers keep a scalar for a tensor of zeros
        return (tensor.dtype, shape) == form or (shape in flat and form[1] in flat)
    sizes = iter(parameter.shape)
    is_factor = len(shape) <= parameter.dim() and all(x == 1 or x in sizes for x in shape)
    return is_factor or shape in flat or shape in [(x, x) for x in parameter.shape]


def adam_directions(snapshot: Snapshot) -> Iterator[tuple[str, Tensor]]:
    """Yield ``direction/NAME`` with m / (√v + ε) for each parameter that has Adam's two moments.

    A change of their smallest values hardly shows in their norms, but can multiply the next step.
    """
    named = {name.removeprefix(ROUNDED): tensor for name, tensor in snapshot.items()}
    for name in sorted(part(named, _MOMENT)):
        first, tensor = named[name], name.removeprefix(_MOMENT)
        second = named.get(f"{OPTIMIZER}exp_avg_sq/{tensor}")
        if second is not None and second.shape == first.shape and second.is_floating_point():
            yield f"direction/{tensor}", first / second.float().abs().sqrt_().add_(_EPSILON)


def has_nan(snapshot: Snapshot) -> bool:
    """Return whether any value is NaN."""
    return any(tensor.is_floating_point() and tensor.isnan().any() for tensor in snapshot.values())


def with_directions(snapshot: Snapshot) -> Snapshot:
    """Return a whole snapshot together with its ``adam_directions``."""
    return snapshot | dict(adam_directions(snapshot))


def distance(claimed: Snapshot, own: Snapshot, before: Snapshot) -> float:
    """Return how far a claimed state is from a replayed one, relative to the replay's own change.

    Weights, buffers, gradients and each key of the optimizer are measured separately, by Euclidean
    norm, and the largest ratio counts. Other names, types or shapes are infinitely far.

    Args:
        claimed: The member's state.
        own: The replayed state.
        before: The state that both started from. A missing tensor counts as zero.
    """
    if claimed.keys() != own.keys():
        return math.inf
    errors, changes = defaultdict[str, float](float), defaultdict[str, float](float)
    for name, ours in own.items():
        theirs, old = claimed[name], before.get(name)
        if (theirs.dtype, theirs.shape) != (ours.dtype, ours.shape):
            return math.inf
        group, values = kind_of(name), ours.double()
        change = values if old is None or old.shape != ours.shape else values - old.double()
        changes[group] += float(change.nan_to_num(0, 0, 0).square().sum())
        if not torch.equal(theirs, ours):
            ulp = torch.finfo(ours.dtype).eps if ours.is_floating_point() else 0.0
            excess = (theirs.double() - values).abs() - ROUNDING_ULPS * ulp * values.abs()
            errors[group] += float(excess.where(theirs != ours, 0).clamp(min=0).square().sum())
    ratios = [e / changes[g] if changes[g] else math.inf for g, e in errors.items() if e != 0]
    return math.inf if any(map(math.isnan, ratios)) else math.sqrt(max(ratios, default=0.0))
