"""Splitting, hashing and combining the tensors of a call, with bitwise identical results on any
CPU.

Rows are added elementwise and in order, with IEEE 754 rounding at each step. float16 and bfloat16
are accumulated in float32 and rounded once at the end, float32 and float64 use their own precision,
and integers are exact. A sum of booleans is their OR, and a product their AND.

Shapes: N rows (contributions), D elements per tensor, B elements per part.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import lru_cache

import torch
from torch import Tensor

from torchbft.distributed.allreduce import reduction
from torchbft.distributed.allreduce.messages import SLICED, CallSpec
from torchbft.primitives.digests import Buffer, blake3_digest
from torchbft.primitives.errors import PreconditionError
from torchbft.primitives.faults import FaultModel
from torchbft.tensors.aggregation import check_updates
from torchbft.tensors.exact import all_finite, spans
from torchbft.tensors.workspace import pooled_empty

DTYPES = {
    str(dtype).removeprefix("torch."): dtype
    for dtype in (
        torch.float32,
        torch.float64,
        torch.float16,
        torch.bfloat16,
        torch.int64,
        torch.int32,
        torch.int16,
        torch.int8,
        torch.uint8,
        torch.bool,
        torch.complex64,
        torch.complex128,
    )
}

SPECS_KEPT = 1024

COLUMNS = 1 << 16
"""Elements combined per block, chosen so that one row of a block stays in the L2 cache."""

_ACCUMULATE: dict[str, Callable[..., Tensor]] = {
    "sum": torch.add,
    "mean": torch.add,
    "product": torch.mul,
    "min": torch.minimum,
    "max": torch.maximum,
    "band": torch.bitwise_and,
    "bor": torch.bitwise_or,
    "bxor": torch.bitwise_xor,
}


def dtype_name(dtype: torch.dtype) -> str:
    """Return the wire name of a dtype, or raise PreconditionError if it is unsupported."""
    name = str(dtype).removeprefix("torch.")
    _lookup_dtype(name)
    return name


def _lookup_dtype(name: str) -> torch.dtype:
    if name not in DTYPES:
        what, hint = f"collective calls do not support {name}", f"use one of {', '.join(DTYPES)}"
        raise PreconditionError(what, where="torchbft", hint=hint, code="unsupported-dtype")
    return DTYPES[name]


@lru_cache(maxsize=SPECS_KEPT)
def check_spec(spec: CallSpec, members: int) -> None:
    """Raise PreconditionError unless the operation is valid for its dtype, mode and group size."""
    dtype = _lookup_dtype(spec.dtype)
    if dtype.is_complex:
        ops = ["sum", "mean"]
    else:
        ops = ["sum", "product", "min", "max"]
        ops += ["mean"] if dtype != torch.bool else []
        ops += ["band", "bor", "bxor"] if not dtype.is_floating_point else []
    if spec.op not in (*ops, "gather"):
        what, hint = f"{spec.op} is not defined for {spec.dtype}", f"use one of {', '.join(ops)}"
        raise PreconditionError(what, where="torchbft", hint=hint, code="unsupported-op")
    if spec.mode in SLICED:
        reduction.check_sliced_spec(spec, members)


def part_bounds(elements: int, parts: int) -> list[slice]:
    """Split a range of elements into consecutive parts whose sizes differ by at most one.

    Example:
        >>> [(part.start, part.stop) for part in part_bounds(10, 3)]
        [(0, 3), (3, 6), (6, 10)]
    """
    ends = [elements * (part + 1) // parts for part in range(parts)]
    return [slice(start, end) for start, end in zip([0, *ends], ends, strict=False)]


def part_bytes(spec: CallSpec, parts: int, part: int) -> int:
    """Return the size of one part in bytes."""
    span = part_bounds(math.prod(spec.shape), parts)[part]
    return int(span.stop - span.start) * DTYPES[spec.dtype].itemsize


def flatten_to_cpu(tensor: Tensor) -> Tensor:
    """Return the tensor detached, on the CPU and with shape (D,), without copying if possible."""
    if tensor.layout != torch.strided:
        what = f"this operation does not support {tensor.layout} tensors"
        raise PreconditionError(what, where="torchbft", code="unsupported-operation")
    if tensor.is_cpu and tensor.is_contiguous() and not (tensor.is_conj() or tensor.is_neg()):
        return tensor.detach().view(-1)  # a small call spends much of its time in such operators
    return tensor.detach().to("cpu").resolve_conj().resolve_neg().contiguous().reshape(-1)


def split_parts(vector_D: Tensor, parts: int) -> list[Tensor]:
    """Return views of the parts of a flat tensor."""
    return [vector_D[span] for span in part_bounds(len(vector_D), parts)]


def as_bytes(vector: Tensor) -> memoryview:
    """Return a zero-copy byte view of a flat, contiguous tensor."""
    if not len(vector):
        return memoryview(b"")
    return vector.view(torch.uint8).numpy().data.cast("B")


def tensor_from_bytes(data: Buffer, spec: CallSpec) -> Tensor:
    """Return a flat tensor over the bytes. They are copied only if they are read-only."""
    dtype = DTYPES[spec.dtype]
    if not (view := memoryview(data)).nbytes:
        return torch.empty(0, dtype=dtype)
    return torch.frombuffer(bytearray(data) if view.readonly else data, dtype=dtype)


def part_digest(group: bytes, call: int, part: int, data: Buffer) -> bytes:
    """Return the digest (leaf) of one part.

    It covers the group and call, so bytes from one call cannot be reused in another. Its last byte
    is the part's index, so a leaf cannot be passed off as that of a part with a different length.
    """
    position = group + call.to_bytes(8, "big") + part.to_bytes(4, "big")
    return blake3_digest("allreduce/part", position, data)[:-1] + bytes([part])


def part_digests(group: bytes, call: int, pieces: Sequence[Tensor]) -> bytes:
    """Return the concatenated digests of a contribution's parts."""
    return b"".join(
        part_digest(group, call, part, as_bytes(piece)) for part, piece in enumerate(pieces)
    )


def is_invalid_part(spec: CallSpec, piece_B: Tensor) -> bool:
    """Return whether a part must be kept out of a sum or mean.

    A NaN or Inf would spread to every member's result. The sliced modes also reject float64 values
    whose squares overflow.
    """
    if not spec.is_filtered or not piece_B.is_floating_point() or not len(piece_B):
        return False
    if spec.mode in SLICED and piece_B.dtype == torch.float64:
        return check_updates([piece_B], len(piece_B)) != [None]
    return not all_finite(piece_B)


def combine(
    spec: CallSpec, rows: Sequence[Tensor], members: int, out_B: Tensor | None = None
) -> Tensor:
    """Combine the same part of each accepted contribution, in order.

    A floating-point sum is scaled by ``members`` / N to make up for missing contributions, and a
    mean is the sum divided by N. Sums of integers are never scaled, and their means are truncated.

    Args:
        spec: The operation.
        rows: N >= 1 tensors of shape (B,).
        members: The size of the group.
        out_B: An optional output buffer.

    Example:
        >>> spec = CallSpec("all_reduce", "commitment", "sum", "float32", (2,))
        >>> combine(spec, [torch.ones(2)] * 3, members=4)
        tensor([4., 4.])
    """
    result_B = pooled_empty(len(rows[0]), rows[0]) if out_B is None else out_B
    wide = _accumulator(result_B.dtype, spec.op)
    if len(result_B) > COLUMNS:
        for span in spans(len(result_B), COLUMNS):
            combine(spec, [row[span] for row in rows], members, result_B[span])
        return result_B
    is_widened = wide != result_B.dtype
    first, *others = [row.to(wide) for row in rows] if is_widened else rows
    total = first if is_widened else result_B.copy_(first)
    for row in others:
        _ACCUMULATE[spec.op](total, row, out=total)
    _scale(spec.op, total, len(rows), members)
    return result_B.copy_(total) if is_widened else result_B


def combine_whole(
    spec: CallSpec, rows: Sequence[Tensor], members: int, out_D: Tensor | None = None
) -> Tensor:
    """Combine whole contributions in any mode, with the bits that their slices would give."""
    if spec.mode not in SLICED or not len(rows[0]):
        return combine(spec, rows, members, out_D)
    slices = zip(*(split_parts(row, members) for row in rows), strict=True)
    filled = (one for one in slices if len(one[0]) and reduction.reads_gram(spec.rule))
    matrices = tuple(reduction.gram(spec, one) for one in filled)
    result_D = reduction.reduce(spec, rows, matrices, FaultModel(members).f, members)
    return result_D if out_D is None else out_D.copy_(result_D)


def _accumulator(dtype: torch.dtype, op: str) -> torch.dtype:
    if dtype in (torch.float16, torch.bfloat16):
        return torch.float32
    is_integer = not (dtype.is_floating_point or dtype.is_complex)
    return torch.int64 if is_integer and op == "mean" else dtype


def _scale(op: str, total: Tensor, rows: int, members: int) -> None:
    if op == "mean":
        total.div_(rows, rounding_mode="trunc" if total.dtype == torch.int64 else None)
    elif op == "sum" and (total.is_floating_point() or total.is_complex()) and rows < members:
        total.mul_(members / rows)
