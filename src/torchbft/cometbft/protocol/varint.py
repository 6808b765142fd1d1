"""Base-128 varints, as used by protobuf and by Go's ``encoding/binary``."""

from __future__ import annotations

from torchbft.primitives.errors import DecodeError

_ONE_BYTE = tuple(bytes([number]) for number in range(128))


def encode_varint(number: int) -> bytes:
    """Encode an integer, least significant group first.

    Negative numbers are encoded as their 64-bit two's complement, like protobuf's ``int64``.

    Example:
        >>> encode_varint(300).hex()
        'ac02'
    """
    if 0 <= number < 128:  # fast path: all field tags and most lengths
        return _ONE_BYTE[number]
    number &= 2**64 - 1
    groups = bytearray()
    while number > 127:
        groups.append(number & 127 | 128)
        number >>= 7
    groups.append(number)
    return bytes(groups)


def decode_varint(data: bytes | bytearray, *, max_bytes: int) -> tuple[int, int] | None:
    """Decode the unsigned varint at the start of untrusted data.

    Args:
        data: The buffer. Only its first ``max_bytes`` bytes are read.
        max_bytes: The longest encoding to accept.

    Returns:
        The value and the number of bytes it occupies, or None if ``data`` ends before the varint
        does.

    Raises:
        DecodeError: If the varint is longer than ``max_bytes``.

    Example:
        >>> decode_varint(bytes.fromhex("ac02ff"), max_bytes=4)
        (300, 2)
    """
    value = 0
    for index, byte in enumerate(data[:max_bytes]):
        value |= (byte & 127) << 7 * index
        if byte < 128:
            return value, index + 1
    if len(data) < max_bytes:
        return None
    raise DecodeError(f"varint is longer than {max_bytes} bytes", code="varint-too-long")
