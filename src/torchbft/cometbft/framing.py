"""Varint length-delimited protobuf messages, as used on CometBFT's ABCI and privval sockets."""

from __future__ import annotations

from collections.abc import Iterator

from google.protobuf.message import Message

from torchbft.cometbft.protocol.varint import decode_varint, encode_varint
from torchbft.primitives.errors import DecodeError

MAX_REQUEST_BYTES = 16 * 1024 * 1024
"""Fits the largest request: CometBFT passes on any snapshot chunk of up to 16 MB from a peer."""

MAX_PREFIX_BYTES = 4
"""Size limit of the length prefix. Four bytes can express far more than ``MAX_REQUEST_BYTES``."""


class DelimitedDecoder:
    r"""Splits a byte stream into messages of at most ``limit`` bytes. Unusable after it has raised.

    Example:
        >>> list(DelimitedDecoder().feed(b"\x02hi\x05par"))
        [b'hi']
    """

    def __init__(self, limit: int = MAX_REQUEST_BYTES) -> None:
        self._pending, self._limit = bytearray(), limit

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Yield the messages that ``data`` completes. Raises DecodeError if one is too large."""
        self._pending += data
        while prefix := decode_varint(self._pending, max_bytes=MAX_PREFIX_BYTES):
            length, start = prefix
            if length > self._limit:
                what = f"message of {length} bytes exceeds the limit of {self._limit}"
                raise DecodeError(what, where="CometBFT", code="message-too-large")
            if len(self._pending) < start + length:
                return
            body = bytes(self._pending[start : start + length])
            del self._pending[: start + length]
            yield body


def encode_delimited(message: Message) -> bytes:
    """Serialize a message with its length prefix. CometBFT signs votes in this form too."""
    body = message.SerializeToString()
    return encode_varint(len(body)) + body
