"""Length-prefixed frames: ``kind u8 | length u32 | body``, with a size limit per kind.

Any input yields frames or a ``DecodeError``. The decoder's memory is bounded by the largest limit
plus one read, whatever length a header claims.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Mapping

from torchbft.primitives.errors import DecodeError

HEADER = struct.Struct(">BI")


class OversizedError(DecodeError):
    """A frame header claims more bytes than its kind allows."""

    code = "frame-too-large"


def frame(kind: int, body: bytes | bytearray = b"") -> bytes:
    """Encode one frame."""
    return HEADER.pack(kind, len(body)) + body


def check_header(kind: int, length: int, limits: Mapping[int, int]) -> None:
    """Validate a frame header against the size limit of each kind.

    Raises:
        DecodeError: The kind is unknown.
        OversizedError: The length exceeds the limit.
    """
    limit = limits.get(kind)
    if limit is None:
        raise DecodeError(f"unknown frame kind {kind}", code="unknown-frame-kind")
    if length > limit:
        raise OversizedError(f"frame of {length} bytes exceeds the limit of {limit}")


class FrameDecoder:
    r"""Splits a byte stream into frames. Unusable after it has raised.

    Example:
        >>> decoder = FrameDecoder({7: 100})
        >>> decoder.feed(b"\x07\x00\x00\x00\x02h"), decoder.feed(b"i")
        ([], [(7, b'hi')])
    """

    def __init__(self, limits: Mapping[int, int]) -> None:
        self._limits = limits
        self._pending = bytearray()

    def feed(self, data: bytes | bytearray | memoryview) -> list[tuple[int, bytes]]:
        """Return the ``(kind, body)`` frames that ``data`` completes. Raises DecodeError."""
        pending = self._pending
        pending += data
        frames: list[tuple[int, bytes]] = []
        start = 0
        while len(pending) - start >= HEADER.size:
            kind, length = HEADER.unpack_from(pending, start)
            check_header(kind, length, self._limits)
            end = start + HEADER.size + length
            if end > len(pending):
                break
            frames.append((kind, bytes(pending[start + HEADER.size : end])))
            start = end
        del pending[:start]
        return frames


async def recv_exactly(sock: socket.socket, count: int) -> bytes:
    """Read exactly ``count`` handshake bytes, leaving the rest for the protocol that follows.

    Raises:
        DecodeError: The connection closed first.
    """
    data = b""
    while len(data) < count:
        piece = await asyncio.get_running_loop().sock_recv(sock, count - len(data))
        if not piece:
            raise DecodeError("connection closed during the handshake", code="handshake-failed")
        data += piece
    return data
