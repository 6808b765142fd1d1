"""The byte format of a payload. It is little-endian, and each update has exactly one encoding.

Offset and length of each field::

    0   4  magic "TBUP"
    4   1  version: 1 contains all tensors of the model, 2 a subset
    5   1  selector: 0 dense, 1 top-k of each chunk, 2 mask, 3 sparseloco
    6   1  quantiser: 1 float32, 2 bfloat16, 3 int8, 4 one bit, 5 two bits
    7   1  reserved, zero
    8   4  chunk (0 if dense; the number of parts of a mask)
    12  4  k (0 if dense or a mask)
    16  8  number of parameter values
    24  8  bytes in the parameter section
    32  8  bytes in the float buffer section (float32, never compressed)
    40  8  bytes in the integer buffer section (int64)
    48     version 2 only: one bit per tensor in order of name, lowest bit first, set if the
           payload contains the tensor; zero-padded to a multiple of 8 bytes
           then the three sections, without gaps

Version 2 is valid only for a version 2 layout, and only if at least one tensor is omitted.

A dense parameter section has these columns:

1. For int8 only, one scale byte per block of 256 values. The last block may be shorter.
2. One code per value, as defined in ``quantiser``.

A sparse parameter section has these columns:

1. The number of values stored for each chunk (uint16, at most k).
2. For int8 only, one scale byte per chunk.
3. The index of each value within its chunk (uint16, strictly ascending within a chunk).
4. The codes, in the same order.

A sparse section never stores a zero, so a chunk of zeros has count 0 and, for int8, scale 0.

``docs/protocol/compression.md`` specifies the parameter sections of ``mask`` and ``sparseloco``.

Every field is checked against the run's codec and layout before anything is allocated. A decoder's
memory use therefore depends on the layout, never on what the payload claims.
"""

from __future__ import annotations

import struct

from torchbft.primitives.errors import DecodeError
from torchbft.tensors.layout import Kind, StateLayout
from torchbft.tensors.update import Update

MAGIC = b"TBUP"
WHOLE, PARTIAL = 1, 2
HEADER = struct.Struct("<4sBBBBIIQQQQ")
DENSE, SPARSE, MASK, CODED_TOP_K = 0, 1, 2, 3
LEVELS = {1: 4, 2: 5}
"""The quantiser field for each number of bits per value."""


def max_head_bytes(layout: StateLayout) -> int:
    """Return the maximum size of the header and mask in any payload of this model."""
    return HEADER.size + (_mask_bytes(layout) if layout.version > 1 else 0)


def head_bytes(layout: StateLayout | None) -> int:
    """Return the size of the header and mask in a payload of exactly these tensors."""
    return HEADER.size + (_mask_bytes(layout) if layout and layout.frozen else 0)


def frame_bytes(layout: StateLayout) -> int:
    """Return the size of everything but the parameter section in a payload of these tensors."""
    return head_bytes(layout) + 4 * layout.float_buffer_count + 8 * layout.int_buffer_count


def _mask_bytes(layout: StateLayout) -> int:
    return 8 * -(-len(layout.all_tensors) // 64)


def encode_head(codec_fields: tuple[int, ...], parameter_bytes: int, update: Update) -> bytes:
    """Return the header and mask of the payload for ``update``."""
    layout, mask = update.layout, b""
    if layout and layout.frozen:
        bits = sum(1 << i for i, name in enumerate(layout.specs) if name in layout.slices)
        mask = bits.to_bytes(_mask_bytes(layout), "little")
    lengths = (parameter_bytes, update.float_buffers_B.nbytes, update.int_buffers_I.nbytes)
    version = PARTIAL if mask else WHOLE
    return HEADER.pack(MAGIC, version, *codec_fields, len(update.parameters_D), *lengths) + mask


def decode_head(
    head: memoryview, length: int, expected: tuple[int, ...], layout: StateLayout
) -> tuple[StateLayout, dict[Kind, range]]:
    """Validate the header and mask of a payload.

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
    if tuple(fields[:5]) != expected or not WHOLE <= version <= layout.version:
        found = [version, *fields[:5]]
        raise DecodeError(f"header {found} does not match this run's codec, {[WHOLE, *expected]}")
    layout = (
        _decode_mask(head[HEADER.size :], layout)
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


def _decode_mask(mask: memoryview, layout: StateLayout) -> StateLayout:
    bits, everything = int.from_bytes(mask, "little"), (1 << len(layout.specs)) - 1
    if bits >= everything:
        raise DecodeError("the tensor mask is full or out of range", code="payload-not-canonical")
    return layout.select({name for i, name in enumerate(layout.specs) if bits >> i & 1})
