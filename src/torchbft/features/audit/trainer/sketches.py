"""Compare a member's carry with the auditor's without transferring it, from format version 3 on.

A *sketch* is a few random projections of each kind of tensor in a carry, such as the residual or
Adam's first moment, and of Adam's direction. They are drawn from the carry's digest, so a forgery
cannot be fitted to them. In version 4 each block of ``BLOCK_VALUES`` has projections of its own,
so that what a member can hide does not grow with the model.

Shape suffixes: P projections, K blocks with projections, R rows, W values of a row, B values of one
block.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

import numpy as np
import torch
from blake3 import blake3
from torch import Tensor

from torchbft.features.audit.trainer import blocks
from torchbft.features.audit.trainer.snapshots import (
    ROUNDED,
    TensorSnapshot,
    adam_directions,
    kind_of,
)
from torchbft.primitives import wire
from torchbft.primitives.digests import blake3_digest
from torchbft.primitives.formats import Format
from torchbft.tensors.exact import Array, spans

PROJECTIONS = 16
BLOCK_VALUES = 4096

SKETCH_ROUNDING = 1e-4
"""The relative difference that two machines' sketches of one carry may have."""

RESOLUTION = 1e-5
"""A smaller share of a block may be lost in rounding, so no error counts as less than that."""

_UNDERFLOW = 1e-25
"""Machines may flush the products of a smaller block to zero."""
_DIRECTION = "direction"
_WIDTH = 256
_CHUNK_VALUES = 1 << 18
_PROJECTION_DIVISOR = 2**12
"""The mean magnitude of a value's coefficient, which is the product of two random bytes."""


class SketchError(NamedTuple):
    """The estimated relative distance of one kind of tensor: as a whole, and in its worst block."""

    whole: float
    block: float


def sketch(carry: TensorSnapshot, digest: bytes, flags: Format) -> bytes:
    """Return the projections of a carry's whole tensors that ``digest`` selects."""
    found = _projections(carry, digest, flags).values()
    return b"".join(sums_KP.astype("<f4").tobytes() for sums_KP in found)


def _projections(carry: TensorSnapshot, digest: bytes, flags: Format) -> dict[str, Array]:
    projections_of = _project_blocks if flags.sketches_blocks else project
    found = {}
    for kind, names in sorted(_by_kind(carry).items()):
        forms = wire.encode([(name, tuple(carry[name].shape)) for name in names])
        key = blake3_digest("audit/sketch", digest, forms)
        found[kind] = projections_of([carry[name] for name in names], key)
    if carry:
        directions = (values for _, values in adam_directions(carry))
        found[_DIRECTION] = projections_of(directions, blake3_digest("audit/sketch", digest))
    return found


def sketch_errors(
    claimed: bytes,
    carry: TensorSnapshot,
    digest: bytes,
    flags: Format,
    rescale: Callable[[blocks.BlockSizes], blocks.BlockSizes] = blocks.floored,
) -> dict[str, SketchError]:
    """Estimate each kind's distance from the carry with this sketch and digest.

    ``rescale`` takes one kind's part of ``block_scales``, and returns the unit of each error.
    """
    own = _projections(carry, digest, flags)
    if len(claimed) != 4 * sum(sums_KP.size for sums_KP in own.values()):
        return {"": SketchError(math.inf, math.inf)}
    rest = torch.from_numpy(np.frombuffer(claimed, "<f4").copy()).double()
    errors = {}
    for kind, sums_KP in own.items():
        ours_KP = torch.from_numpy(sums_KP).double()
        theirs, rest = rest.tensor_split([sums_KP.size])
        errors_K = (theirs.view_as(ours_KP) - ours_KP).norm(dim=1)
        scales_K = ours_KP.norm(dim=1)
        units_K = scales_K
        if flags.sketches_blocks and len(scales_K):
            units_K = torch.cat([*rescale(_by_entry(scales_K, kind, carry)).values()])
        errors[kind] = SketchError(
            blocks.worst_ratio({"": errors_K.norm()}, {"": scales_K.norm()}),
            blocks.worst_ratio({"": errors_K.maximum(RESOLUTION * scales_K)}, {"": units_K}),
        )
    return errors


def block_scales(carry: TensorSnapshot, flags: Format) -> blocks.BlockSizes:
    """Return the size of each block's projections, by entry."""
    scales: blocks.BlockSizes = {}
    for kind, sums_KP in _projections(carry, b"", flags).items() if flags.sketches_blocks else ():
        scales |= _by_entry(torch.from_numpy(sums_KP).double().norm(dim=1), kind, carry)
    return scales


def _by_entry(values_K: Tensor, kind: str, carry: TensorSnapshot) -> blocks.BlockSizes:
    entries: Iterable[tuple[str, Tensor]] = adam_directions(carry)
    if kind != _DIRECTION:
        entries = ((name.removeprefix(ROUNDED), carry[name]) for name in _by_kind(carry)[kind])
    sizes = {name: sum(map(len, _chunks(tensor))) for name, tensor in entries}
    counts = [math.ceil(size / BLOCK_VALUES) for size in sizes.values()]
    return dict(zip(sizes, torch.split(values_K, counts), strict=True))


def is_sketch_of(claimed: bytes, carry: TensorSnapshot, digest: bytes, flags: Format) -> bool:
    """Return whether a sketch is that of the carry with this digest."""

    def without_median(scales: blocks.BlockSizes) -> blocks.BlockSizes:
        return {name: scale.clamp(min=_UNDERFLOW) for name, scale in scales.items()}

    errors = sketch_errors(claimed, carry, digest, flags, without_median).values()
    return all(max(error) <= SKETCH_ROUNDING for error in errors)


def _project_blocks(tensors: Iterable[Tensor], key: bytes) -> Array:
    """Return finite random projections of each block. No block spans two tensors."""
    data = blake3(key=key).digest(BLOCK_VALUES * PROJECTIONS)
    drawn_BP = np.frombuffer(data, np.int8).reshape(BLOCK_VALUES, PROJECTIONS)
    coefficients_BP = (drawn_BP + np.float32(0.5)) / np.float32(_PROJECTION_DIVISOR)
    parts = [np.empty((0, PROJECTIONS), np.float32)]
    with np.errstate(all="ignore"):
        for values in (
            chunk.float().cpu().numpy() for tensor in tensors for chunk in _chunks(tensor)
        ):
            whole = len(values) - len(values) % BLOCK_VALUES
            parts.append(values[:whole].reshape(-1, BLOCK_VALUES) @ coefficients_BP)
            if whole < len(values):
                parts.append(values[None, whole:] @ coefficients_BP[: len(values) - whole])
    finite_KP: Array = np.nan_to_num(np.concatenate(parts))
    return finite_KP


def _chunks(tensor: Tensor) -> Iterator[Tensor]:
    real = torch.view_as_real(tensor) if tensor.is_complex() else tensor
    flat = real.detach().reshape(-1)
    return (flat[span] for span in spans(len(flat), _CHUNK_VALUES))


def project(tensors: Iterable[Tensor], key: bytes) -> Array:
    """Return finite random projections of all values, as one block."""
    stream = blake3(key=key)
    position = 0

    def draw(count: int) -> Array:
        """Return the next ``count`` coefficients of each projection, symmetric around zero."""
        nonlocal position
        data = stream.digest(PROJECTIONS * count, seek=position)
        position += len(data)
        coefficients: Array = np.frombuffer(data, np.int8).reshape(PROJECTIONS, count) + np.float32(
            0.5
        )
        return coefficients

    # A value's coefficient is that of its row times that of its column.
    total_PW = np.zeros((PROJECTIONS, _WIDTH))
    with np.errstate(all="ignore"):
        for values_B in _packed(tensors):
            values_RW = values_B.numpy().reshape(-1, _WIDTH)
            total_PW += draw(len(values_RW)) @ values_RW
        sums_P = (total_PW * draw(_WIDTH)).sum(1) / _PROJECTION_DIVISOR
        finite_P: Array = np.nan_to_num(sums_P.astype(np.float32))
    return finite_P[None]


def _packed(tensors: Iterable[Tensor]) -> Iterator[Tensor]:
    """Yield all values as float32 on the CPU, in pieces of whole rows that end with zeros."""
    block = torch.empty(_CHUNK_VALUES, dtype=torch.float32, device="cpu")
    used = 0
    for chunk in (chunk for tensor in tensors for chunk in _chunks(tensor)):
        if used + len(chunk) > _CHUNK_VALUES:
            yield _padded(block, used)
            used = 0
        block[used : used + len(chunk)] = chunk
        used += len(chunk)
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
