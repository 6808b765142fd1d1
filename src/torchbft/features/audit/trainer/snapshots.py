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
from torchbft.pytorch.round.optimizers.cleared_state import is_cleared
from torchbft.pytorch.round.state_files import TensorForm
from torchbft.tensors.files.state_root import tensor_view
from torchbft.tensors.layout import StateLayout, TensorSpec

TensorSnapshot = dict[str, Tensor]
Forms = dict[str, TensorForm]
"""The type and shape of each entry of a snapshot."""

# The prefixes of names.
WEIGHT = "weight/"
BUFFER = "buffer/"
GRADIENT = "gradient/"
OPTIMIZER = "optimizer/"
OFFSET = "offset/"
ROUNDED = "rounded/"

RESIDUAL = "residual"
MOMENTUM = "momentum"
VECTORS = (RESIDUAL, MOMENTUM)
"""The kinds of entries that are flat."""

ROUNDING_ULPS = 4
"""Differences of this many units in the last place of a value are rounding, not computation."""

_KEY = blake3_digest("audit/snapshot")
_NUMBER_DTYPES = {"#int": torch.int64, "#float": torch.float64}
"""A Python number in an optimizer's state is stored as a tensor, with its type after the key."""
_FUSED_KEYS = ("step", "exp_avg", "exp_avg_sq", "max_exp_avg_sq", "momentum_buffer", "sum")
_FIRST_MOMENT = f"{OPTIMIZER}exp_avg/"
_SECOND_MOMENT = f"{OPTIMIZER}exp_avg_sq/"
_ADAM_EPSILON = 1e-8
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
    is_cpu_float32 = tensor.is_cpu and tensor.dtype is torch.float32
    if is_cpu_float32 and tensor.is_contiguous() and tensor.numel():
        # Four times faster than the general case, which matters for every step of a small model.
        return tensor.detach().numpy().data.cast("B")
    return tensor_view(tensor.cpu())


@lru_cache(maxsize=1 << 14)
def _header(name: str, dtype: torch.dtype, shape: torch.Size) -> bytes:
    return wire.encode((name, str(dtype), tuple(shape)))


def step_digest(snapshot: TensorSnapshot) -> bytes:
    """Return the digest that a transcript holds for a step."""
    return join_digests(digest(part(snapshot, GRADIENT)), digest(without(snapshot, GRADIENT)))


def join_digests(gradient: bytes, state: bytes) -> bytes:
    """Return ``step_digest`` from its halves. The gradient is hashed before the optimizer runs."""
    return blake3(gradient + state, key=_KEY).digest()


def part(snapshot: TensorSnapshot, prefix: str) -> TensorSnapshot:
    """Return the tensors whose names start with ``prefix``."""
    return {name: tensor for name, tensor in snapshot.items() if name.startswith(prefix)}


def without(snapshot: TensorSnapshot, prefix: str) -> TensorSnapshot:
    """Return the tensors whose names do not start with ``prefix``."""
    return {name: tensor for name, tensor in snapshot.items() if not name.startswith(prefix)}


def kind_of(name: str) -> str:
    """Return an entry's name without that of the model's tensor, such as ``optimizer/exp_avg``."""
    depth = 2 if name.startswith((OPTIMIZER, OFFSET)) else 1
    return "/".join(name.split("/")[:depth])


def tensor_name(name: str) -> str:
    """Return the name of the model's tensor that an entry belongs to."""
    return name[len(kind_of(name)) + 1 :]


def copied(snapshot: TensorSnapshot) -> TensorSnapshot:
    """Return a copy on the CPU that later steps do not change."""
    return {name: tensor.detach().to("cpu", copy=True) for name, tensor in snapshot.items()}


def optimizer_state(
    optimizers: Sequence[Optimizer], parameters: Mapping[str, Tensor]
) -> TensorSnapshot:
    """Return the optimizers' state without copying it.

    Raises:
        ConfigError: It holds something other than tensors and numbers.
    """
    found: TensorSnapshot = {}
    for optimizer in optimizers:
        if not optimizer.state:
            continue
        for name, parameter in parameters.items():
            state = optimizer.state.get(parameter, {})
            for key, value in () if is_cleared(state) else state.items():
                if isinstance(value, Tensor):
                    dense = value.to_dense() if value.is_sparse else value
                    found[f"{OPTIMIZER}{key}/{name}"] = dense
                elif value is not None:
                    suffix = _number_suffix(optimizer, key, value)
                    number = torch.tensor(value, dtype=_NUMBER_DTYPES[suffix], device="cpu")
                    found[f"{OPTIMIZER}{key}{suffix}/{name}"] = number
    return found


def _number_suffix(optimizer: Optimizer, key: object, value: object) -> str:
    """Return a number's key in ``_NUMBER_DTYPES``. Raises ConfigError for any other value."""
    suffix = f"#{type(value).__name__}"
    if suffix not in _NUMBER_DTYPES:
        raise ConfigError(
            f"{type(optimizer).__name__} keeps a {type(value).__name__} as its state"
            f" {key!r}, but an audit can open only tensors and numbers",
            where="[audit]",
            hint="use another optimizer, such as SGD or AdamW, or remove [audit]",
            code="not-replayable",
        )
    return suffix


def load_optimizer_state(
    optimizers: Sequence[Optimizer],
    parameters: Mapping[str, Tensor],
    snapshot: TensorSnapshot,
    own: Forms | None,
) -> None:
    """Copy a snapshot's optimizer entries into the optimizers.

    If they are another member's, ``own`` has the entries of a step that this process took.

    Raises:
        DecodeError: An entry belongs to no parameter, or does not fit it.
    """
    owners: dict[Tensor, Optimizer] = {}
    for optimizer in optimizers:
        for group in optimizer.param_groups:
            owners |= dict.fromkeys(group["params"], optimizer)
    fused = _with_option(optimizers, "fused")
    capturable = _with_option(optimizers, "capturable")
    for entry, tensor in part(snapshot, OPTIMIZER).items():
        typed_key, _, name = entry.removeprefix(OPTIMIZER).partition("/")
        key = typed_key.partition("#")[0]
        suffix = typed_key.removeprefix(key)
        is_number = suffix in _NUMBER_DTYPES and tensor.dim() == 0
        if name not in parameters or (suffix and not is_number):
            raise DecodeError(f"{entry[:80]!r} is no optimizer state", code="opening-malformed")
        weight = parameters[name]
        optimizer = owners.get(weight, optimizers[0])
        is_fused = optimizer in fused
        if own is not None and not _is_optimizer_entry(entry, tensor, weight, own):
            raise DecodeError(f"{entry[:80]!r} has another shape or type", code="opening-malformed")
        if is_fused and not is_number and not _fits_fused_kernel(key, tensor, weight):
            raise DecodeError(f"{entry[:80]!r} has another shape or type", code="opening-malformed")
        if is_cleared(optimizer.state.get(weight)):  # its zeros must not fill a gap in the snapshot
            del optimizer.state[weight]
        if is_number:
            optimizer.state[weight][key] = tensor.item()
        elif key == "step" and not (is_fused or optimizer in capturable):
            optimizer.state[weight][key] = tensor.to("cpu", copy=True)
        else:
            optimizer.state[weight][key] = tensor.to(weight.device, copy=True)


def _with_option(optimizers: Sequence[Optimizer], option: str) -> list[Optimizer]:
    return [
        optimizer
        for optimizer in optimizers
        if any(group.get(option) for group in optimizer.param_groups)
    ]


def _fits_fused_kernel(key: str, tensor: Tensor, weight: Tensor) -> bool:
    """A fused kernel checks neither type nor shape, and would write out of bounds."""
    if key not in _FUSED_KEYS:
        return True
    expected = TensorForm(torch.float32, ()) if key == "step" else TensorForm.of(weight)
    return TensorForm.of(tensor) == expected


def misfit(snapshot: TensorSnapshot, layout: StateLayout) -> str | None:
    """Return the first name that no state of the model has with that type and shape, or None.

    Call it on another member's tensors before anything computes with them. The shapes of the
    optimizer's entries are checked when they are loaded.
    """
    for name, tensor in snapshot.items():
        plain_name = name
        form = TensorForm.of(tensor)
        if (
            name.startswith(ROUNDED)
            and layout.format.has_bfloat16_carries
            and tensor.dtype == torch.bfloat16
        ):
            plain_name = name.removeprefix(ROUNDED)
            form = form._replace(dtype=torch.float32)
        match = _NAME.fullmatch(plain_name)
        if match is None:
            return name
        spec = layout.specs.get(match["tensor"])
        if spec is None or not _fits(match["kind"], form, spec):
            return name
    return None


def _fits(kind: str | None, form: TensorForm, spec: TensorSpec) -> bool:
    """``kind`` is None for an entry of the optimizer."""
    needs_parameter = kind != "buffer"
    if needs_parameter != (spec.kind == "parameter"):
        return False
    if kind in VECTORS:
        return form == TensorForm(torch.float32, (spec.size,))
    return kind is None or form == TensorForm(spec.torch_dtype, spec.shape)


def _is_optimizer_entry(entry: str, tensor: Tensor, parameter: Tensor, own: Forms) -> bool:
    """Return whether an entry has the type and the shape that this process's optimizer gives it.

    Other shapes could broadcast to a product that exhausts the memory, which would look like the
    auditor's own failure. A parameter that this process has not stepped may have any factor of its
    shape.
    """
    form = TensorForm.of(tensor)
    flat_shapes = ((), (parameter.numel(),))
    is_flat = form.shape in flat_shapes
    if entry in own:
        # Some optimizers keep a scalar for a tensor of zeros.
        return form == own[entry] or (is_flat and own[entry].shape in flat_shapes)
    is_square = form.shape in [(size, size) for size in parameter.shape]
    return is_flat or is_square or _is_factor(form.shape, parameter.shape)


def _is_factor(shape: Sequence[int], whole: Sequence[int]) -> bool:
    """Whether the sizes other than 1 are a subsequence of ``whole``."""
    remaining = iter(whole)  # each ``in`` consumes it up to the match
    return len(shape) <= len(whole) and all(size == 1 or size in remaining for size in shape)


def adam_directions(snapshot: TensorSnapshot) -> Iterator[tuple[str, Tensor]]:
    """Yield ``direction/NAME`` with m / (√v + ε) for each parameter that has Adam's two moments.

    A change of their smallest values hardly shows in their norms, but can multiply the next step.
    """
    named = {name.removeprefix(ROUNDED): tensor for name, tensor in snapshot.items()}
    for entry in sorted(part(named, _FIRST_MOMENT)):
        name = entry.removeprefix(_FIRST_MOMENT)
        first = named[entry]
        second = named.get(_SECOND_MOMENT + name)
        if second is not None and second.shape == first.shape and second.is_floating_point():
            yield f"direction/{name}", first / second.float().abs().sqrt_().add_(_ADAM_EPSILON)


def has_nan(snapshot: TensorSnapshot) -> bool:
    """Return whether any value is NaN."""
    return any(tensor.is_floating_point() and tensor.isnan().any() for tensor in snapshot.values())


def with_directions(snapshot: TensorSnapshot) -> TensorSnapshot:
    """Return a whole snapshot together with its ``adam_directions``."""
    return snapshot | dict(adam_directions(snapshot))


def distance(claimed: TensorSnapshot, own: TensorSnapshot, before: TensorSnapshot) -> float:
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
    # Sums of squares, by kind.
    errors = defaultdict[str, float](float)
    changes = defaultdict[str, float](float)
    for name, ours in own.items():
        theirs = claimed[name]
        if TensorForm.of(theirs) != TensorForm.of(ours):
            return math.inf
        kind = kind_of(name)
        values = ours.double()
        changes[kind] += _squared_change(values, before.get(name))
        if not torch.equal(theirs, ours):
            errors[kind] += _squared_error(theirs, ours, values)
    largest = 0.0
    for kind, error in errors.items():
        if error == 0:
            continue
        ratio = error / changes[kind] if changes[kind] else math.inf
        if math.isnan(ratio):
            return math.inf
        largest = max(largest, ratio)
    return math.sqrt(largest)


def _squared_change(values: Tensor, old: Tensor | None) -> float:
    """Return the squared distance of float64 values from ``old``, where both are finite."""
    if old is not None and old.shape == values.shape:
        values = values - old.double()
    return float(values.nan_to_num(0, 0, 0).square().sum())


def _squared_error(theirs: Tensor, ours: Tensor, values: Tensor) -> float:
    """Return the squared distance beyond ``ROUNDING_ULPS``. ``values`` is ``ours`` as float64."""
    ulp = torch.finfo(ours.dtype).eps if ours.is_floating_point() else 0.0
    excess = (theirs.double() - values).abs() - ROUNDING_ULPS * ulp * values.abs()
    # Equal infinities have the excess NaN.
    return float(excess.where(theirs != ours, 0).clamp(min=0).square().sum())
