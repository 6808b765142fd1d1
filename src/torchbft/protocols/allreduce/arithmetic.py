"""What is done with the tensors of a call: pure functions, with the same bits on every CPU.

Additions run in the order of the rows, elementwise, each correctly rounded (IEEE 754): float16 and
bfloat16 in float32 and rounded once at the end, float32 and float64 in their own precision,
integers exactly. Nothing here decides who counts.

Shapes: N rows (contributions), D elements, B elements of one part.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from torchbft.primitives.digests import Buffer, blake3_digest
from torchbft.primitives.errors import PreconditionError
from torchbft.primitives.faults import FaultModel
from torchbft.protocols.allreduce import reduction
from torchbft.protocols.allreduce.messages import SLICED, CallSpec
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
    )
}

COLUMNS = 1 << 16
"""Elements combined at once: a row of them stays in a core's second-level cache."""


def dtype_name(dtype: torch.dtype) -> str:
    """The name of a supported dtype. Raises PreconditionError."""
    name = str(dtype).removeprefix("torch.")
    if name not in DTYPES:
        raise PreconditionError(
            f"tensors of {dtype} cannot be exchanged", hint=f"one of {', '.join(DTYPES)}"
        )
    return name


def check_spec(spec: CallSpec, members: int) -> None:
    """Raise PreconditionError unless the operation has a meaning for dtype, mode and group."""
    dtype = DTYPES.get(spec.dtype)
    if dtype is None:
        raise PreconditionError(f"unknown dtype {spec.dtype!r}")
    if spec.op == "mean" and not dtype.is_floating_point:
        raise PreconditionError(f"a mean of {spec.dtype} is no {spec.dtype}", hint="use sum")
    if spec.op == "sum" and dtype is torch.bool:
        raise PreconditionError("a sum of bool is no bool", hint="use max")
    if spec.mode in SLICED:
        reduction.check(spec, members)
    replicas = spec.logical_parts * FaultModel(members).one_honest
    if spec.mode == "replicated" and not 0 < replicas <= members:
        raise PreconditionError(f"{spec.logical_parts} parts need f+1 members each, of {members}")


def numel(spec: CallSpec) -> int:
    """Elements of the tensor."""
    return math.prod(spec.shape)


def part_bounds(elements: int, parts: int) -> list[slice]:
    """The parts of a flat tensor: consecutive, and as equal as whole elements allow."""
    ends = [elements * (part + 1) // parts for part in range(parts)]
    return [slice(start, end) for start, end in zip([0, *ends], ends, strict=False)]


def part_bytes(spec: CallSpec, parts: int, part: int) -> int:
    """Bytes of one part."""
    span = part_bounds(numel(spec), parts)[part]
    return int(span.stop - span.start) * DTYPES[spec.dtype].itemsize


def flatten_to_cpu(tensor: Tensor) -> Tensor:
    """The elements in order, detached, on the CPU: (D,); shares memory where it can."""
    return tensor.detach().to("cpu").contiguous().reshape(-1)


def split_parts(vector_D: Tensor, parts: int) -> list[Tensor]:
    """Views of the parts."""
    return [vector_D[span] for span in part_bounds(len(vector_D), parts)]


def as_bytes(vector: Tensor) -> memoryview:
    """The bytes of a flat contiguous tensor, without a copy."""
    if not len(vector):
        return memoryview(b"")
    return vector.view(torch.uint8).numpy().data.cast("B")


def tensor_from_bytes(data: Buffer, spec: CallSpec) -> Tensor:
    """Elements from bytes, sharing memory where they are writable."""
    dtype = DTYPES[spec.dtype]
    if not memoryview(data).nbytes:
        return torch.empty(0, dtype=dtype)
    writable = data if not memoryview(data).readonly else bytearray(data)
    return torch.frombuffer(writable, dtype=dtype)


def part_digest(group: bytes, call: int, part: int, data: Buffer) -> bytes:
    """A leaf. It names the call, so that bytes of one call are never taken for another's, and it
    ends with the part's number: no part can be claimed for another, whose bytes have another
    length."""
    place = group + call.to_bytes(8, "big") + part.to_bytes(4, "big")
    return blake3_digest("allreduce/part", place, data)[:-1] + bytes([part])


def part_digests(group: bytes, call: int, pieces: Sequence[Tensor]) -> bytes:
    """The digests of a contribution's parts, in order."""
    return b"".join(
        part_digest(group, call, part, as_bytes(piece)) for part, piece in enumerate(pieces)
    )


def is_invalid_part(spec: CallSpec, piece_B: Tensor) -> bool:
    """Whether a part may not enter a sum: a NaN or an infinity would be everybody's. Nor may a
    float64 whose square overflows meet a rule."""
    if spec.op not in ("sum", "mean") or not piece_B.is_floating_point() or not len(piece_B):
        return False
    if spec.mode in SLICED and piece_B.dtype == torch.float64:
        return check_updates([piece_B], len(piece_B)) != [None]
    return not all_finite(piece_B)


def combine(
    spec: CallSpec, rows: Sequence[Tensor], members: int, out_B: Tensor | None = None
) -> Tensor:
    """One part of the result from the same part of each contribution in S, in order.

    rows: N >= 1 tensors (B,). members: P. A sum of floats is (P/N)·Σ and a mean Σ/N; a sum of
    integers is the plain Σ, whoever is missing; so is one of replicated parts. Written to ``out_B``
    if that is given.
    """
    members = len(rows) if spec.mode == "replicated" else members
    result_B = pooled_empty(len(rows[0]), rows[0]) if out_B is None else out_B
    wide = torch.float32 if result_B.dtype in (torch.float16, torch.bfloat16) else result_B.dtype
    for span in spans(len(result_B), COLUMNS):
        block = rows[0][span].to(wide, copy=wide != result_B.dtype)
        total = block if wide != result_B.dtype else result_B[span].copy_(block)
        for row in rows[1:]:
            _join(spec.op, total, row[span].to(wide))
        _scale(spec.op, total, len(rows), members)
        if wide != result_B.dtype:
            result_B[span].copy_(total)
    return result_B


def _join(op: str, total: Tensor, row: Tensor) -> None:
    if op == "min":
        torch.minimum(total, row, out=total)
    elif op == "max":
        torch.maximum(total, row, out=total)
    else:
        total.add_(row)


def _scale(op: str, total: Tensor, rows: int, members: int) -> None:
    if op == "mean":
        total.div_(rows)
    elif op == "sum" and total.is_floating_point() and rows < members:
        total.mul_(members / rows)
