"""The byte format of a payload. Little-endian; one valid byte string per update.

Shape suffixes: R rows, W values of a row, K values that travel.

    0   4  magic "TBUP"
    4   1  version: 1 all tensors of the model, 2 some of them
    5   1  selector: 0 dense, 1 top-k of each chunk
    6   1  quantiser: 1 float32, 2 bfloat16, 3 int8
    7   1  zero
    8   4  chunk (0 when dense)
    12  4  k (0 when dense)
    16  8  parameter values
    24  8  bytes of the parameter section
    32  8  bytes of the float buffer section: 4 each, float32, never compressed
    40  8  bytes of the integer buffer section: 8 each, int64
    48     version 2 only: a bit for each tensor in order of name, lowest bit first, set if the
           payload contains it; padded with zeros to a multiple of 8 bytes
           then the three sections, without gaps

Version 2 is valid only against a version 2 layout, and only if a tensor is left out.

Parameter section, dense: one scale byte per block (int8 only; blocks of 256 values, the last may be
shorter), then one code per value. Sparse: for each chunk the count of its values (uint16, at most
k), for each chunk a scale byte (int8 only), then all indices within their chunks (uint16, strictly
ascending in a chunk), then all codes in the same order. No value that travels is zero, so a chunk
of zeros has the count 0 and, with int8, the scale 0. Codes are defined in ``quantiser``.

Every field is checked against what the run agreed on before anything is allocated; the memory a
decoder needs is bounded by the layout, never by what the bytes claim.
"""

from __future__ import annotations

import struct

import numpy as np
import torch
from torch import Tensor

from torchbft.primitives.errors import DecodeError
from torchbft.tensors.compression.quantiser import NO_SCALES, Codes, Quantiser
from torchbft.tensors.compression.selector import ChunkTopK, padded
from torchbft.tensors.layout import Kind, StateLayout
from torchbft.tensors.state_root import tensor_view
from torchbft.tensors.update import Update

MAGIC = b"TBUP"
WHOLE, PARTIAL = 1, 2
HEADER = struct.Struct("<4sBBBBIIQQQQ")
DENSE, SPARSE = 0, 1

_NUMPY = {
    torch.float32: "<f4",
    torch.int64: "<i8",
    torch.int32: "<i4",
    torch.int16: "<i2",
    torch.int8: "i1",
    torch.uint8: "u1",
}


def preamble(selector: ChunkTopK | None, quantiser: Quantiser) -> tuple[int, ...]:
    """The header fields after the version that a codec fixes."""
    if selector is None:
        return DENSE, quantiser.ident, 0, 0, 0
    return SPARSE, quantiser.ident, 0, selector.chunk, selector.k


def max_head_bytes(layout: StateLayout) -> int:
    """The most bytes before the sections, in any payload of this model."""
    return HEADER.size + (_mask_bytes(layout) if layout.version > 1 else 0)


def head_bytes(layout: StateLayout | None) -> int:
    """The bytes before the sections, in a payload of exactly these tensors."""
    return HEADER.size + (_mask_bytes(layout) if layout and layout.frozen else 0)


def _mask_bytes(layout: StateLayout) -> int:
    return 8 * -(-len(layout.all_tensors) // 64)


def head(preamble: tuple[int, ...], parameter_bytes: int, update: Update) -> bytes:
    """The bytes before the sections."""
    layout, mask = update.layout, b""
    if layout and layout.frozen:
        bits = sum(1 << i for i, name in enumerate(layout.specs) if name in layout.slices)
        mask = bits.to_bytes(_mask_bytes(layout), "little")
    lengths = (parameter_bytes, update.float_buffers_B.nbytes, update.int_buffers_I.nbytes)
    version = PARTIAL if mask else WHOLE
    return HEADER.pack(MAGIC, version, *preamble, len(update.parameters_D), *lengths) + mask


def split(
    head: memoryview, length: int, expected: tuple[int, ...], layout: StateLayout
) -> tuple[StateLayout, dict[Kind, range]]:
    """Check the first bytes of a payload of ``length`` bytes. Raises DecodeError.

    Returns:
        The tensors that the payload contains, and where its sections are.
    """
    if head.nbytes < HEADER.size:
        raise DecodeError(f"payload of {length} bytes is shorter than a header")
    magic, version, *fields = HEADER.unpack_from(head)
    if magic != MAGIC:
        raise DecodeError("not a payload: wrong magic")
    if tuple(fields[:5]) != expected or not WHOLE <= version <= layout.version:
        found = [version, *fields[:5]]
        raise DecodeError(f"header {found} does not match this run's codec, {[WHOLE, *expected]}")
    layout = (
        _contained(head[HEADER.size :], layout)
        if version == PARTIAL
        else layout.select(layout.specs)
    )
    size, parameters, floats, ints = fields[5:]
    if size != layout.parameter_count:
        raise DecodeError(
            f"payload has {size} parameters, expected {layout.parameter_count}",
            code="payload-wrong-size",
        )
    if floats != 4 * layout.float_buffer_count or ints != 8 * layout.int_buffer_count:
        raise DecodeError(
            f"wrong buffer sizes: {floats} and {ints} bytes", code="payload-wrong-size"
        )
    start = head_bytes(layout)
    if start + parameters + floats + ints != length:
        raise DecodeError(f"sections do not add up to {length} bytes", code="payload-wrong-size")
    return layout, {
        "parameter": range(start, start + parameters),
        "float_buffer": range(start + parameters, length - ints),
        "int_buffer": range(length - ints, length),
    }


def _contained(mask: memoryview, layout: StateLayout) -> StateLayout:
    bits, everything = int.from_bytes(mask, "little"), (1 << len(layout.specs)) - 1
    if bits >= everything:
        raise DecodeError("the tensor mask is full or out of range", code="payload-not-canonical")
    return layout.select({name for i, name in enumerate(layout.specs) if bits >> i & 1})


def read(section: memoryview, dtype: torch.dtype) -> Tensor:
    """A flat tensor of a writable section's values; a view of it where that is aligned."""
    if section.nbytes == 0:  # numpy releases differ on empty buffers
        return torch.zeros(0, dtype=dtype)
    values = np.frombuffer(section, _NUMPY[dtype])
    return torch.from_numpy(values if values.flags.aligned else values.copy())


class Reader:
    """Takes consecutive pieces off a section whose length has been checked."""

    def __init__(self, section: memoryview) -> None:
        self._rest = section

    def take(self, count: int, dtype: torch.dtype) -> Tensor:
        size = count * dtype.itemsize
        piece, self._rest = self._rest[:size], self._rest[size:]
        return read(piece, dtype)

    def uint16(self, count: int) -> Tensor:
        """``count`` unsigned 16-bit numbers as int64."""
        return self.take(count, torch.int16).to(torch.int64) & 0xFFFF


def write_dense(codes: Codes, size: int) -> tuple[memoryview, ...]:
    """The columns of a dense section: scales and codes."""
    return tensor_view(codes.scales_R), tensor_view(codes.codes_RW.reshape(-1)[:size])


def read_dense(section: memoryview, quantiser: Quantiser, size: int) -> Codes:
    """Codes (R, W) of ``size`` values, the last row filled up with zeros."""
    width = quantiser.row_width or max(size, 1)
    rows = -(-size // width)
    reader = Reader(section)
    scales_R = reader.take(rows, torch.uint8) if quantiser.row_width else NO_SCALES
    codes_D = reader.take(size, quantiser.code_dtype)
    return Codes(padded(codes_D, width), scales_R)


def write_sparse(codes: Codes, indices_RW: Tensor, travelling_RW: Tensor) -> tuple[memoryview, ...]:
    """The columns of a sparse section: counts, scales, indices and codes."""
    counts_R = travelling_RW.sum(dim=1).to(torch.int16)  # the bits of uint16
    indices_K = indices_RW[travelling_RW].to(torch.int16)
    columns = (counts_R, codes.scales_R, indices_K, codes.codes_RW[travelling_RW])
    return tuple(map(tensor_view, columns))


def read_sparse(
    section: memoryview, selector: ChunkTopK, quantiser: Quantiser, size: int
) -> tuple[Codes, Tensor]:
    """Codes (R, k) and indices (int64 R, k) of the values that travel, code 0 in the rest."""
    rows, reader = selector.rows(size), Reader(section)
    counts_R = reader.uint16(rows)
    scales_R = reader.take(rows if quantiser.row_width else 0, torch.uint8)
    total = int(counts_R.sum())
    indices_K = reader.uint16(total)
    codes_K = reader.take(total, quantiser.code_dtype)
    present_RW = torch.arange(selector.k) < counts_R[:, None]
    _check_places(indices_K, counts_R, selector.chunk, size)
    codes_RW = torch.zeros(rows, selector.k, dtype=quantiser.code_dtype)
    indices_RW = torch.zeros(rows, selector.k, dtype=torch.int64)
    codes_RW[present_RW], indices_RW[present_RW] = codes_K, indices_K
    codes = Codes(codes_RW, scales_R)
    if bool((quantiser.values(codes)[present_RW] == 0).any()):
        raise DecodeError("sparse payload stores an explicit zero", code="payload-not-canonical")
    return codes, indices_RW


def _check_places(indices_K: Tensor, counts_R: Tensor, chunk: int, size: int) -> None:
    rows_K = torch.arange(len(counts_R)).repeat_interleave(counts_R)
    places_K = rows_K * chunk + indices_K
    if bool((indices_K >= chunk).any()) or bool((places_K >= size).any()):
        raise DecodeError("a sparse index is out of range", code="payload-not-canonical")
    if bool((places_K[1:] <= places_K[:-1]).any()):
        raise DecodeError("sparse indices are not ascending", code="payload-not-canonical")
