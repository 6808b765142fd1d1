"""Make a carry small, and comparable without opening it. Both begin with format version 3.

A carry is rounded to bfloat16, and its member continues from the rounded values.

A *sketch* is a few random projections of each kind of tensor in a carry, such as the residual or
Adam's first moment, and of Adam's direction. An auditor compares the member's sketch with that of
its own replay. The projections are drawn from the carry's digest, so a forgery cannot be fitted to
them.

Shape suffixes: P projections, R rows, W values of a row, B values of one block.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping

import numpy as np
import torch
from blake3 import blake3
from torch import Tensor

from torchbft.primitives import wire
from torchbft.primitives.digests import blake3_digest, sha256
from torchbft.pytorch.features.audit.snapshots import (
    ROUNDED,
    VECTORS,
    TensorSnapshot,
    adam_directions,
    kind_of,
    tensor_name,
)
from torchbft.tensors.dtensors import local_values, with_local_values
from torchbft.tensors.exact import Array, spans

PROJECTIONS = 16
MAX_SKETCH_BYTES = 64 * 4 * PROJECTIONS
"""Enough for 64 kinds of tensors."""

SKETCH_ROUNDING = 1e-4
"""The relative difference that two machines' sketches of one carry may have."""

BFLOAT16_LOSS = 2.0**-9
"""The relative error of rounding to bfloat16."""

_WIDTH = 256
_BLOCK_VALUES = 1 << 18
_PROJECTION_DIVISOR = 2**12
"""The mean magnitude of a value's coefficient, which is the product of two random bytes."""
_DROPPED_BITS = 16
_GOLDEN = 40503
"""2^16 divided by the golden ratio. Its multiples cover the 16 dropped bits evenly."""


def shrink(carry: TensorSnapshot, parameters: Mapping[str, Tensor], round: int) -> TensorSnapshot:
    """Return a copy in which float32 state with a value for each weight is bfloat16.

    The rounding threshold changes from round to round. With a fixed one, a slow average such as
    Adam's second moment would stop moving.
    """
    threshold = round * _GOLDEN % (1 << _DROPPED_BITS)
    small: TensorSnapshot = {}
    for name, tensor in carry.items():
        if tensor.dtype == torch.float32 and _has_value_per_weight(name, tensor, parameters):
            bits = local_values(tensor).contiguous().view(torch.int32) + threshold
            upper = bits.bitwise_right_shift_(_DROPPED_BITS).to(torch.int16)
            small[ROUNDED + name] = with_local_values(tensor, upper.view(torch.bfloat16))
        else:
            small[name] = tensor.detach().clone()
    return small


def _has_value_per_weight(name: str, tensor: Tensor, parameters: Mapping[str, Tensor]) -> bool:
    weight = parameters.get(tensor_name(name))
    if weight is None or weight.numel() <= 1:
        return False
    return kind_of(name) in VECTORS or tensor.shape == weight.shape


def expand(carry: TensorSnapshot) -> TensorSnapshot:
    """Return a carry with the names and types that it had before ``shrink``."""
    return {
        name.removeprefix(ROUNDED): tensor.float() if name.startswith(ROUNDED) else tensor
        for name, tensor in carry.items()
    }


def carry_root(digest: bytes, sketch: bytes) -> bytes:
    """Return what a trace root holds of a carry."""
    return sha256("audit/carry", digest, sketch) if sketch else digest


def sketch(carry: TensorSnapshot, digest: bytes) -> bytes:
    """Return the projections of a carry's whole tensors that ``digest`` selects."""
    parts = []
    for _, names in sorted(_by_kind(carry).items()):
        forms = wire.encode([(name, tuple(carry[name].shape)) for name in names])
        key = blake3_digest("audit/sketch", digest, forms)
        parts.append(project([carry[name] for name in names], key).astype("<f4").tobytes())
    if carry:
        directions = (values for _, values in adam_directions(carry))
        key = blake3_digest("audit/sketch", digest)
        parts.append(project(directions, key).astype("<f4").tobytes())
    return b"".join(parts)


def sketch_errors(claimed: bytes, carry: TensorSnapshot, digest: bytes) -> dict[str, float]:
    """Estimate each kind's relative distance from the carry with this sketch and digest."""
    own = sketch(carry, digest)
    if len(claimed) != len(own):
        return {"": math.inf}
    kinds = sorted(_by_kind(carry))
    if carry:
        kinds.append("direction")
    errors = {}
    with np.errstate(all="ignore"):
        theirs = np.frombuffer(claimed, "<f4").astype(float)
        ours = np.frombuffer(own, "<f4").astype(float)
        for kind, span in zip(kinds, spans(len(ours), PROJECTIONS), strict=True):
            errors[kind] = _relative_error(theirs[span], ours[span])
    return errors


def _relative_error(theirs_P: Array, ours_P: Array) -> float:
    error = np.linalg.norm(theirs_P - ours_P)
    if error == 0:  # also if both are zero
        return 0.0
    ratio = float(error / np.linalg.norm(ours_P))
    return math.inf if math.isnan(ratio) else ratio


def is_sketch_of(claimed: bytes, carry: TensorSnapshot, digest: bytes) -> bool:
    """Return whether a sketch is that of the carry with this digest."""
    return all(error <= SKETCH_ROUNDING for error in sketch_errors(claimed, carry, digest).values())


def drift(error: float, loss: float) -> float:
    """Return the relative difference of two vectors, given that of their quantised values.

    A difference d moves about d / q of the values to the next level, which is q away. So it becomes
    d + 2·sqrt(d·loss), where ``loss`` is the quantiser's relative error.
    """
    if not loss:
        return error
    return (math.sqrt(loss + error) - math.sqrt(loss)) ** 2


def project(tensors: Iterable[Tensor], key: bytes) -> Array:
    """Return ``PROJECTIONS`` finite random projections of the values of whole tensors."""
    stream = blake3(key=key)
    position = 0

    def draw(count: int) -> Array:
        """Return the next ``count`` coefficients of each projection, symmetric around zero."""
        nonlocal position
        data = stream.digest(PROJECTIONS * count, seek=position)
        position += len(data)
        return np.frombuffer(data, np.int8).reshape(PROJECTIONS, count) + np.float32(0.5)

    # A value's coefficient is that of its row times that of its column.
    total_PW = np.zeros((PROJECTIONS, _WIDTH))
    with np.errstate(all="ignore"):
        for values_B in _blocks(tensors):
            values_RW = values_B.numpy().reshape(-1, _WIDTH)
            total_PW += draw(len(values_RW)) @ values_RW
        sums_P = (total_PW * draw(_WIDTH)).sum(1) / _PROJECTION_DIVISOR
        finite_P: Array = np.nan_to_num(sums_P.astype(np.float32))
    return finite_P


def _blocks(tensors: Iterable[Tensor]) -> Iterator[Tensor]:
    """Yield all values as float32 on the CPU, in blocks of whole rows that end with zeros."""
    block = torch.empty(_BLOCK_VALUES, dtype=torch.float32, device="cpu")
    used = 0
    for tensor in tensors:
        real = torch.view_as_real(tensor) if tensor.is_complex() else tensor
        flat = real.detach().reshape(-1)
        for span in spans(len(flat), _BLOCK_VALUES):
            size = span.stop - span.start
            if used + size > _BLOCK_VALUES:
                yield _padded(block, used)
                used = 0
            block[used : used + size] = flat[span]
            used += size
    yield _padded(block, used)


def _padded(block: Tensor, used: int) -> Tensor:
    padding = -used % _WIDTH
    rows = block[: used + padding]
    rows[used:] = 0
    return rows


def _by_kind(carry: TensorSnapshot) -> dict[str, list[str]]:
    kinds = defaultdict[str, list[str]](list)
    for name in sorted(carry):
        kinds[kind_of(name.removeprefix(ROUNDED))].append(name)
    return kinds
