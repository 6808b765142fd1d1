"""The byte format of a payload. It is little-endian, and each update has exactly one encoding.

Offset and length of each field::

    0   4  magic "TBUP"
    4   1  version: 1 contains all tensors of the model, 2 a subset, 3 also has marks;
           plus 128 if the payload has decays
    5   1  selector: 0 dense, 1 top-k of each chunk, 2 mask, 3 sparseloco, 4 compact
    6   1  quantiser: 1 float32, 2 bfloat16, 3 int8, 4 one bit, 5 two bits
    7   1  reserved, zero
    8   4  chunk (0 if dense; the number of parts of a mask; the width of a compact block)
    12  4  k (0 if dense, a mask or compact)
    16  8  number of parameter values
    24  8  bytes in the parameter section
    32  8  bytes in the float buffer section (float32, never compressed)
    40  8  bytes in the integer buffer section (int64)
    48     the decays of the moving averages, if it has any; see ``decays``
           from frame version 2 on: one bit per tensor in order of name, lowest bit first, set if
           the payload contains the tensor; zero-padded to a multiple of 8 bytes
           in frame version 3: the marks
           then the three sections, without gaps

A payload has the lowest version that can describe it, and no higher one than the layout. The marks
are a second tensor mask with the followers, then the rows that differ from the row before in being
idle: their count (uint64), the length of their Rice code (uint64), and that code, zero-padded to a
multiple of 8 bytes. A follower has no idle row. All rows of an omitted tensor are idle, or none if
it is frozen.

A dense parameter section has these columns:

1. For int8 only, one scale byte per block of 256 values. The last block may be shorter.
2. One code per value, as defined in ``quantiser``.

A sparse parameter section has these columns:

1. The number of values stored for each chunk (uint16, at most k).
2. For int8 only, one scale byte per chunk.
3. The index of each value within its chunk (uint16, strictly ascending within a chunk).
4. The codes, in the same order.

A sparse section never stores a zero, so a chunk of zeros has count 0 and, for int8, scale 0.

``docs/protocol/compression.md`` specifies the parameter sections of the other codecs.

Every field is checked against the run's codec and layout before anything is allocated. A decoder's
memory use therefore depends on the layout, never on what the payload claims.
"""

from __future__ import annotations

import struct
from collections.abc import Collection
from dataclasses import replace

import numpy as np

from torchbft.primitives.errors import DecodeError
from torchbft.tensors.compression import rice
from torchbft.tensors.decays import MAX_DECAY_BYTES, decode_decays, encode_decays
from torchbft.tensors.layout import Kind, StateLayout
from torchbft.tensors.matrix.idle_rows import idle_rows, with_idle_rows
from torchbft.tensors.update import Update

MAGIC = b"TBUP"
WHOLE = 1
PARTIAL = 2
MARKED = 3
WITH_DECAYS = 128
HEADER = struct.Struct("<4sBBBBIIQQQQ")
_IDLE_COUNTS = struct.Struct("<QQ")
DENSE, SPARSE, MASK, CODED_TOP_K, BLOCKS = range(5)
LEVELS = {1: 4, 2: 5}
"""The quantiser field for each number of bits per value."""


def max_head_bytes(layout: StateLayout) -> int:
    """Return the maximum size of the header, mask and marks in any payload of this model."""
    size = HEADER.size + (_mask_bytes(layout) if layout.format.has_partial_updates else 0)
    if layout.format.has_marks:  # no Rice code is longer than a bitmap
        size += _mask_bytes(layout) + _IDLE_COUNTS.size + 8 * -(-layout.row_count // 64)
    return size + (MAX_DECAY_BYTES if layout.format.has_averages else 0)


def head_bytes(layout: StateLayout | None) -> int:
    """Return the size of the header, mask and marks in a payload with this layout."""
    return HEADER.size + len(_describe(layout)[1])


def frame_bytes(layout: StateLayout) -> int:
    """Return the size of everything but the parameter section in a payload of these tensors."""
    return head_bytes(layout) + 4 * layout.float_buffer_count + 8 * layout.int_buffer_count


def _mask_bytes(layout: StateLayout) -> int:
    return 8 * -(-len(layout.all_tensors) // 64)


def _encode_mask(layout: StateLayout, names: Collection[str]) -> bytes:
    bits = sum(1 << i for i, name in enumerate(layout.specs) if name in names)
    return bits.to_bytes(_mask_bytes(layout), "little")


def _highest_version(layout: StateLayout) -> int:
    """Return the highest payload version that the layout's format allows."""
    if layout.format.has_marks:
        return MARKED
    return PARTIAL if layout.format.has_partial_updates else WHOLE


def _describe(layout: StateLayout | None) -> tuple[int, bytes]:
    """Return a payload's version, and the bytes between its header and its sections."""
    version, rest = _describe_tensors(layout)
    if layout is None or not layout.decays:
        return version, rest
    return version + WITH_DECAYS, encode_decays(layout.decays) + rest


def _describe_tensors(layout: StateLayout | None) -> tuple[int, bytes]:
    if layout is None or not (layout.frozen or layout.followers or layout.idle):
        return WHOLE, b""
    mask = _encode_mask(layout, layout.slices)
    if not (layout.followers or layout.idle):
        return PARTIAL, mask
    changes = np.flatnonzero(np.diff(idle_rows(layout), prepend=False))
    code = rice.encode(changes, layout.row_count)
    marks = _encode_mask(layout, layout.followers) + _IDLE_COUNTS.pack(len(changes), len(code))
    return MARKED, mask + marks + code + bytes(-len(code) % 8)


def encode_head(codec_fields: tuple[int, ...], parameter_bytes: int, update: Update) -> bytes:
    """Return the header, mask and marks of the payload for ``update``."""
    version, rest = _describe(update.layout)
    lengths = (parameter_bytes, update.float_buffers_B.nbytes, update.int_buffers_I.nbytes)
    return HEADER.pack(MAGIC, version, *codec_fields, len(update.parameters_D), *lengths) + rest


def encode_layout_head(
    codec_fields: tuple[int, ...], parameter_bytes: int, layout: StateLayout
) -> bytes:
    """Like ``encode_head``, for an update of exactly the tensors that ``layout`` stores."""
    version, rest = _describe(layout)
    lengths = (parameter_bytes, 4 * layout.float_buffer_count, 8 * layout.int_buffer_count)
    return HEADER.pack(MAGIC, version, *codec_fields, layout.parameter_count, *lengths) + rest


def decode_head(
    head: memoryview, length: int, expected: tuple[int, ...], layout: StateLayout
) -> tuple[StateLayout, dict[Kind, range]]:
    """Validate the header, mask and marks of a payload.

    Args:
        head: The first ``max_head_bytes`` bytes of the payload, or all of a shorter one.
        length: The size of the whole payload.
        expected: The header fields of the run's codec.
        layout: The layout of the agreed state.

    Returns:
        The layout of the tensors that the payload contains, and the byte range of each section.

    Raises:
        DecodeError: A field does not match the codec, the layout or ``length``.
    """
    if head.nbytes < HEADER.size:
        raise DecodeError(f"payload of {length} bytes is shorter than a header")
    magic, version, *fields = HEADER.unpack_from(head)
    if magic != MAGIC:
        raise DecodeError("not a payload: wrong magic")
    has_decays = layout.format.has_averages and version > WITH_DECAYS
    version -= WITH_DECAYS if has_decays else 0
    if tuple(fields[:5]) != expected or not WHOLE <= version <= _highest_version(layout):
        found = [version, *fields[:5]]
        raise DecodeError(f"header {found} does not match this run's codec, {[WHOLE, *expected]}")
    decays = decode_decays(head[HEADER.size :]) if has_decays else ()
    layout = _decode_layout(version, head[HEADER.size + len(encode_decays(decays)) :], layout)
    if decays != layout.decays:
        layout = replace(layout, decays=decays)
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


def _decode_layout(version: int, data: memoryview, layout: StateLayout) -> StateLayout:
    if layout.followers or layout.idle:
        layout = replace(layout, followers=frozenset(), idle=b"")
    if version == WHOLE:
        return layout.select(layout.specs)
    size = _mask_bytes(layout)
    layout = layout.select(_decode_mask(data[:size], layout))
    if version == MARKED:
        layout = _decode_marks(data[size:], layout)
    canonical, encoded = _describe_tensors(layout)
    if version != canonical or bytes(data[: len(encoded)]) != encoded:
        raise DecodeError(
            "the tensor mask or the marks are not canonical", code="payload-not-canonical"
        )
    return layout


def _decode_mask(mask: memoryview, layout: StateLayout) -> frozenset[str]:
    bits = int.from_bytes(mask, "little")
    return frozenset(name for i, name in enumerate(layout.specs) if bits >> i & 1)


def _decode_marks(data: memoryview, layout: StateLayout) -> StateLayout:
    size = _mask_bytes(layout)
    if len(data) < (start := size + _IDLE_COUNTS.size):
        raise DecodeError("the payload ends within its marks", code="payload-wrong-size")
    followers = _decode_mask(data[:size], layout)
    count, length = _IDLE_COUNTS.unpack_from(data, size)
    changes_R = np.zeros(layout.row_count, np.bool_)
    changes_R[rice.decode(data[start : start + length], count, layout.row_count)] = True
    idle_R = np.logical_xor.accumulate(changes_R)
    unmarked = {
        s.name for s, _ in layout.group("parameter") if not idle_R[layout.rows[s.name]].any()
    }
    omitted = (idle_R[layout.rows[spec.name]] for spec in layout.frozen)
    if not followers <= unmarked or any(own.any() and not own.all() for own in omitted):
        what = "the marks contradict the tensor mask or each other"
        raise DecodeError(what, code="payload-not-canonical")
    return with_idle_rows(replace(layout, followers=followers), idle_R)
