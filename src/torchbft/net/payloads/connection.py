"""One payload connection: parses incoming frames, and delegates sending to an ``UploadQueue``.

The two directions are symmetric and independent, whichever side dialed (see ``messages.py``). In
each direction transfers are sequential, and a START ends the previous one.

Segments are received directly into pooled buffers, and are decrypted on the thread that verifies
them. Reading pauses while ``SEGMENT_BUFFERS`` segments await verification.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from torchbft.net.aead import (
    ENCRYPTED_CHUNK_BYTES,
    RecordCipher,
    SessionKeys,
    TamperedError,
    encrypted_size,
)
from torchbft.net.framing import HEADER, OversizedError, check_header
from torchbft.net.link import MeteredLink
from torchbft.net.messages import DATA, MESSAGE_TYPES, SEGMENT_BYTES, START, Start, chunk_count
from torchbft.net.metering import Meter, PeerQuota, Plane, enable_keepalive
from torchbft.net.payloads.buffer_pool import BufferPool
from torchbft.net.payloads.upload import PIECE_BYTES, UploadQueue
from torchbft.primitives.digests import CHUNK_BYTES
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.evidence import Fault
from torchbft.primitives.ids import PeerId
from torchbft.primitives.wire import Wire, decode

SEGMENT_BUFFERS = 2
"""Per connection: one buffer fills while the other is verified and written."""

READ_AHEAD_BYTES = 4096
"""Read size between segments. It covers a small payload's offer, digests and first bytes."""

TAMPERED = "data was modified in transit"
"""Close reason when decryption fails. Anyone on the path can cause that, so no peer is blamed."""


@dataclass(frozen=True, slots=True)
class FrameBody:
    """Received bytes of a frame, which can be decrypted on any thread.

    Attributes:
        wire: The bytes as received.
        size: The plaintext size.
        cipher: None on a plaintext connection.
    """

    wire: memoryview
    size: int
    cipher: RecordCipher | None = None

    def pieces(self, scratch: memoryview) -> Iterator[memoryview]:
        """Yield the plaintext in pieces of whole chunks. Raises TamperedError.

        Each piece is decrypted into ``scratch`` and overwrites the previous one, so that it stays
        in the cache.
        """
        if self.cipher is None:
            for start in range(0, self.size, PIECE_BYTES):
                yield self.wire[start : start + PIECE_BYTES]
            return
        step = PIECE_BYTES // CHUNK_BYTES
        for index in range(0, chunk_count(self.size), step):
            start, end = index * ENCRYPTED_CHUNK_BYTES, (index + step) * ENCRYPTED_CHUNK_BYTES
            yield self.cipher.decrypt(self.wire[start:end], scratch, index)

    def to_bytes(self) -> bytes:
        """Return a copy of the plaintext. Raises TamperedError."""
        return b"".join(map(bytes, self.pieces(memoryview(bytearray(min(self.size, PIECE_BYTES))))))


class SegmentSink(Protocol):
    """The destination of an incoming transfer, which has ``offset`` of its ``length`` bytes."""

    length: int
    offset: int

    def add_segment(self, link: PayloadLink, body: FrameBody, release: Callable[[], None]) -> None:
        """Take the next segment, and call ``release`` once its buffer can be reused."""


class LinkOwner(Protocol):
    """What a link needs from its pool. ``on_message`` accepts a ``Start`` by setting ``sink``."""

    meter: Meter
    limits: dict[int, int]
    buffers: BufferPool
    quotas: dict[PeerId, PeerQuota]
    on_message: Callable[[PayloadLink, Wire], None]

    def add(self, link: PayloadLink) -> None:
        """Register a link that is ready for use."""

    def remove(self, link: PayloadLink) -> None:
        """Unregister a link whose connection ended."""

    def penalize(self, link: PayloadLink, fault: Fault, reason: str) -> None:
        """Report a protocol violation and abort the link."""


class PayloadLink(MeteredLink):
    """An authenticated payload connection to one peer. Plaintext if ``keys`` is None.

    Attributes:
        sink: Receives the segments of the current transfer. None discards them.
        uploads: The sending side.
    """

    def __init__(self, owner: LinkOwner, peer: PeerId, keys: SessionKeys | None = None) -> None:
        super().__init__(peer, owner.meter, Plane.PAYLOAD)
        self._owner, self._keys = owner, keys
        self._quota = owner.quotas.setdefault(peer, PeerQuota())
        self.sink: SegmentSink | None = None
        self._header = memoryview(bytearray(self._wire_size(HEADER.size)))
        self._kind, self._target, self._filled = -1, self._header, 0
        self._cipher: RecordCipher | None = None
        self._expect(self._header, HEADER.size)
        # Small reads go through ``_read_ahead``. Large ones go directly to ``_target``.
        self._read_ahead = memoryview(bytearray(READ_AHEAD_BYTES))
        self._unread, self._direct = self._read_ahead[:0], False
        self._buffer: memoryview | None = None
        self._buffers_in_use = 0
        self._waiting_for_buffer = False

    @property
    def bytes_moved(self) -> int:
        """Bytes read and written so far, for detecting stalls."""
        return self.bytes_read + self.bytes_written

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Set up the sending side and register with the owner."""
        super().connection_made(transport)
        # "Writable" must mean that the transport's buffer is empty, because sendfile bypasses it
        # and the sending side reuses its buffers.
        self.transport.set_write_buffer_limits(high=0, low=0)
        self.uploads = UploadQueue(self, self._owner.buffers, self._keys and self._keys.sending)
        enable_keepalive(transport.get_extra_info("socket"))
        self._owner.add(self)

    def connection_lost(self, exc: Exception | None) -> None:
        """Release files and buffers, and unregister from the owner."""
        self.reason = self.reason or "connection lost"
        super().connection_lost(exc)
        self.uploads.close()
        self.sink = None
        self._detach_buffer()()
        self._owner.remove(self)

    def send(self, message: Wire) -> None:
        """Send a message between segments."""
        self.uploads.send(message)

    def pause_writing(self) -> None:
        """Suspend the uploads until the transport's buffer is empty."""
        self.uploads.writable = False

    def resume_writing(self) -> None:
        """Resume the uploads."""
        self.uploads.writable = True
        self.uploads.wake()

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the memory for the next read."""
        self._direct = len(self._target) - self._filled > READ_AHEAD_BYTES
        return self._target[self._filled :] if self._direct else self._read_ahead

    def buffer_updated(self, nbytes: int) -> None:
        """Process received bytes."""
        super().buffer_updated(nbytes)
        if self._direct:
            self._filled += nbytes
        else:
            self._unread = self._read_ahead[:nbytes]
        self._process()

    def partial_segment(self, sink: SegmentSink) -> int:
        """Return the plaintext bytes received so far of the segment in flight for ``sink``."""
        if self.sink is not sink or self._kind != DATA or self._target is self._header:
            return 0
        whole, rest = divmod(self._filled, self._wire_size(CHUNK_BYTES))
        return whole * CHUNK_BYTES + min(rest, CHUNK_BYTES)

    def partial_start(self) -> int:
        """Return the bytes received so far of the START frame in flight."""
        return self._filled if self._kind == START and self._target is not self._header else 0

    def abandon(self, sink: SegmentSink) -> None:
        """Discard the rest of a transfer.

        The whole chunks of the segment in flight are still delivered, so that progress over a slow
        link is not lost.
        """
        if self.sink is not sink:
            return
        wire_chunk = self._wire_size(CHUNK_BYTES)
        chunks = self._filled // wire_chunk if self.partial_segment(sink) else 0
        self.sink = None
        if chunks:
            body = FrameBody(
                self._target[: chunks * wire_chunk], chunks * CHUNK_BYTES, self._cipher
            )
            self._target, self._filled = memoryview(bytearray(len(self._target) - self._filled)), 0
            sink.add_segment(self, body, self._detach_buffer())

    def _process(self) -> None:
        try:
            self._parse_frames()
        except DecodeError as error:
            fault = Fault.OVERSIZED if isinstance(error, OversizedError) else Fault.WITHHELD
            self._owner.penalize(self, fault, error.what)
        except TamperedError:
            self.abort(TAMPERED)

    def _parse_frames(self) -> None:
        """Consume received bytes until more are needed or no buffer is free."""
        while not (self.reason or self._waiting_for_buffer):
            count = min(len(self._target) - self._filled, len(self._unread))
            if count:
                self._target[self._filled : self._filled + count] = self._unread[:count]
                self._unread = self._unread[count:]
                self._filled += count
            if self._filled < len(self._target):
                return
            body = FrameBody(self._target, self._size, self._cipher)
            if self._target is self._header:
                self._on_header(*HEADER.unpack(body.to_bytes()))
                continue
            self._expect(self._header, HEADER.size)
            if self._kind == DATA:
                self._on_segment(body)
            else:
                self._on_message(body.to_bytes())

    def _wire_size(self, size: int) -> int:
        return size if self._keys is None else encrypted_size(size)

    def _expect(self, target: memoryview, size: int) -> None:
        """Receive the next ``size`` plaintext bytes into ``target``."""
        self._target, self._filled, self._size = target, 0, size
        self._cipher = self._keys.receiving.reserve(size) if self._keys is not None else None

    def _on_header(self, kind: int, length: int) -> None:
        check_header(kind, length, self._owner.limits)
        if length == 0:
            raise DecodeError(f"empty frame of kind {kind}")
        self._kind, self._size = kind, length
        if kind != DATA:
            self._expect(memoryview(bytearray(self._wire_size(length))), length)
        elif self.sink and length != min(SEGMENT_BYTES, self.sink.length - self.sink.offset):
            raise DecodeError(f"unexpected segment of {length} bytes at offset {self.sink.offset}")
        elif self._buffers_in_use < SEGMENT_BUFFERS:
            self._acquire_buffer()
        else:
            self._waiting_for_buffer = True
            self._pause()

    def _on_segment(self, body: FrameBody) -> None:
        sink, release = self.sink, self._detach_buffer()
        if sink is None:
            release()
            self.throttle(self._quota.unwanted.spend(len(body.wire), self._loop.time()))
            return
        if sink.offset + body.size == sink.length:
            self.sink = None
        sink.add_segment(self, body, release)

    def _on_message(self, body: bytes) -> None:
        now = self._loop.time()
        self.throttle(self._quota.frames.spend(1, now))
        message = decode(body, MESSAGE_TYPES[self._kind], limit=self._owner.limits[self._kind])
        if not isinstance(message, Start):
            self._owner.on_message(self, message)
            return
        self.sink = None
        self._owner.on_message(self, message)
        if self.sink is None:
            self.throttle(self._quota.unwanted.spend(len(body), now))
        if message.offset == message.length:
            self.sink = None

    def _acquire_buffer(self) -> None:
        self._buffers_in_use += 1
        self._buffer = self._owner.buffers.acquire()
        self._expect(self._buffer[: self._wire_size(self._size)], self._size)

    def _detach_buffer(self) -> Callable[[], None]:
        """Give up the current segment buffer, if any, and return the callback that releases it."""
        buffer, self._buffer = self._buffer, None
        return partial(self._release_buffer, buffer)

    def _release_buffer(self, buffer: memoryview | None) -> None:
        if buffer is None:
            return
        self._buffers_in_use -= 1
        self._owner.buffers.release(buffer)
        if self._waiting_for_buffer:
            self._waiting_for_buffer = False
            self._acquire_buffer()
            self._process()
            self._resume()
