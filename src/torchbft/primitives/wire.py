"""The canonical, size-bounded encoding of everything that is signed or sent over the network.

Values are MessagePack, through msgspec. Each has exactly one valid encoding: the decoder checks the
type and its declared bounds, then re-encodes the result and compares the bytes. The type also
bounds the nesting, so it must not be recursive, contain ``Any`` or skip unknown fields.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from torchbft.primitives.errors import DecodeError

WIRE_VERSION = 1

MAX_ITEM_BYTES = 4096
"""The size limit of a ledger statement. It fits the signatures of a quorum of 64 members."""

MAX_CONTROL_BYTES = 4 * 1024 * 1024
"""The size limit of a control message. It fits a full 1 MiB block and its certificate."""

Bytes32 = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
Bytes64 = Annotated[bytes, msgspec.Meta(min_length=64, max_length=64)]
Name = Annotated[str, msgspec.Meta(pattern=r"^[a-z0-9]([a-z0-9-]{0,30}[a-z0-9])?\Z")]
Count = Annotated[int, msgspec.Meta(ge=0, le=2**62)]
"""A round, view, height, length or index. The bound keeps sums within a signed 64-bit integer."""


class Wire(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """Base class of wire messages, which are encoded as arrays of all fields in declared order."""


_ENCODER = msgspec.msgpack.Encoder()
_DECODERS: dict[object, msgspec.msgpack.Decoder[object]] = {}


def encode(value: object) -> bytes:
    """Return the canonical encoding of a value."""
    return _ENCODER.encode(value)


def decode[T](data: bytes | memoryview, type_: type[T], *, limit: int = MAX_ITEM_BYTES) -> T:
    """Decode untrusted bytes, using O(``limit``) memory.

    Args:
        data: The encoded value.
        type_: The expected type.
        limit: The largest accepted size in bytes.

    Raises:
        DecodeError: If the data is too long, of another type or not canonical. No other exception
            escapes.

    Example:
        >>> decode(encode((1, "a")), tuple[int, str])
        (1, 'a')
    """
    if len(data) > limit:
        raise DecodeError(f"got {len(data)} bytes, but the limit is {limit}", code="oversized")
    decoder = _DECODERS.get(type_)
    if decoder is None:
        decoder = _DECODERS[type_] = msgspec.msgpack.Decoder(type_)
    try:
        value = decoder.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise DecodeError(f"not a {_name(type_)}: {error}") from None
    if _ENCODER.encode(value) != bytes(data):
        raise DecodeError(f"not the canonical encoding of a {_name(type_)}", code="not-canonical")
    return value  # type: ignore[return-value]


def _name(type_: object) -> str:
    return getattr(type_, "__name__", str(type_))
