"""The sending half of a data connection: small frames between segments, one transfer at a time.

In clear a segment goes from the file to the socket inside the kernel (``sendfile``); encrypted it
is read and sealed piece by piece. Python's event loop gives no notice of room in a socket that
belongs to a transport, so when ``sendfile`` finds the socket full one piece goes through the
transport, which keeps it and calls ``resume_writing`` when it has left.
"""

from __future__ import annotations

import asyncio
import os
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol, cast

from torchbft.net.aead import TAG_BYTES, RecordCipher, TrafficKey
from torchbft.net.framing import HEAD, frame
from torchbft.net.messages import DATA, SEGMENT_BYTES, START, Start
from torchbft.net.payloads.buffer_pool import Buffers
from torchbft.primitives.digests import CHUNK_BYTES, Buffer
from torchbft.primitives.wire import encode

PIECE_BYTES = 4 * CHUNK_BYTES
"""Handed to the transport at once: what is read and what is sealed stay in the core's cache."""

SENDS_QUEUED = 64
"""Transfers waiting on one connection: one round of 64 members."""

SMALL_QUEUED = 1024
"""Small frames that wait for one peer: a round's offers and answers of 64 members, many times."""


@dataclass(slots=True)
class Sending:
    """A payload on its way out: the file, and the offset up to which segments were begun."""

    root: bytes
    path: Path
    length: int
    offset: int
    chunks: list[bytes]
    unsent: Callable[[int], None] = lambda count: None
    """Told once, at the end, how many bytes were not sent."""
    descriptor: int = -1
    stopped: bool = False

    def start(self) -> bytes:
        """Open the file; the START frame. Raises OSError."""
        self.descriptor = os.open(self.path, os.O_RDONLY | os.O_CLOEXEC)
        chunks = b"".join(self.chunks)
        return frame(START, encode(Start(self.root, self.length, self.offset, chunks)))

    def segment(self) -> int:
        """Begin the next segment: its size, 0 at the end."""
        size = 0 if self.stopped else min(SEGMENT_BYTES, self.length - self.offset)
        self.offset += size
        return size

    def ended(self) -> bool:
        """Whether no segment follows."""
        return self.stopped or self.offset == self.length

    def close(self) -> None:
        if self.descriptor >= 0:
            os.close(self.descriptor)
            self.descriptor = -1
        self.unsent(self.length - self.offset)
        self.unsent = lambda count: None


class OutgoingOwner(Protocol):
    """What the sending half needs from its connection."""

    def write(self, data: Buffer) -> None: ...
    def wrote(self, count: int) -> None: ...
    def cannot_read(self, sending: Sending) -> None: ...
    def abort(self, reason: str) -> None: ...


class Outgoing:
    """Sends for one connection. A turn of the loop sends one segment, so that votes never wait.

    socket: the descriptor to send files on directly.
    sealing: encrypts everything, with these buffers; None on a connection in clear.
    ``writable``: the transport's own buffer is empty.
    """

    def __init__(
        self, owner: OutgoingOwner, socket: int, buffers: Buffers, sealing: TrafficKey | None
    ) -> None:
        self._owner, self._socket = owner, socket
        self._buffers, self._sealing = buffers, sealing
        self._loop = asyncio.get_running_loop()
        self._small: list[bytes] = []
        self._queue: deque[Sending] = deque()
        self._active: Sending | None = None
        self._body = 0
        """Bytes of the active transfer's segment that are still to go from its file."""
        self._seal: RecordCipher | None = None
        self._sealed = 0
        """Chunks of that segment that went already."""
        self.writable, self._scheduled, self._closed = True, False, False

    def small(self, data: bytes) -> bool:
        """Queue a small frame; False when too many wait, as the peer does not read."""
        self._small.append(data)
        self.wake()
        return len(self._small) <= SMALL_QUEUED

    def transfer(self, sending: Sending) -> bool:
        """Queue a transfer; False when too many wait."""
        if self._closed or len(self._queue) >= SENDS_QUEUED:
            return False
        self._queue.append(sending)
        self.wake()
        return True

    def stop(self, root: bytes) -> None:
        """End a transfer after its current segment."""
        for sending in (self._active, *self._queue):
            if sending is not None and sending.root == root:
                sending.stopped = True

    def close(self) -> None:
        """The connection is gone."""
        self._closed = True
        for sending in (self._active, *self._queue):
            if sending is not None:
                sending.close()
        self._active = None
        self._queue.clear()
        self._small.clear()

    def wake(self) -> None:
        """Go on sending in the loop's next turn."""
        if not self._scheduled and self.writable and not self._closed:
            self._scheduled = True
            self._loop.call_soon(self._turn)

    def _turn(self) -> None:
        self._scheduled = False
        if self._closed:
            return
        if not self._body:
            self._begin()
        while self.writable and self._body:
            if not (self._send_file() if self._seal is None else self._send_sealed(self._seal)):
                return
        if not self._body and self._active is not None and self._active.ended():
            self._end()
        if self._body or self._small or self._active or self._queue:
            self.wake()

    def _begin(self) -> None:
        """Write the frames that wait, and the head of the next segment."""
        frames, self._small = self._small, []
        while self._queue and self._queue[0].stopped:
            self._queue.popleft().close()
        try:
            if self._active is None and self._queue:
                self._active = self._queue.popleft()
                frames.append(self._active.start())
        except OSError:
            self._owner.cannot_read(cast(Sending, self._active))
            self._end()
        if self._active is not None:
            self._body = self._active.segment()
        if self._body:
            frames.append(HEAD.pack(DATA, self._body))
        if self._sealing is not None:
            frames = [part for each in frames for part in self._sealed_frame(self._sealing, each)]
            self._seal, self._sealed = self._sealing.reserve(self._body), 0
        if frames:
            self._owner.write(b"".join(frames))

    def _sealed_frame(self, sealing: TrafficKey, framed: bytes) -> list[bytes]:
        """Its head and its body, if that is there, are sealed apart."""
        return sealing.encrypt(framed[: HEAD.size]) + sealing.encrypt(framed[HEAD.size :])

    def _end(self) -> None:
        if self._active is not None:
            self._active.close()
        self._active = None

    def _send_sealed(self, seal: RecordCipher) -> bool:
        """Seal and send one piece of the segment; False when the connection must end."""
        room, wire, at = self._buffers.take(), self._buffers.take(), 0
        plain = room[: min(PIECE_BYTES, self._body)]
        if not self._read(plain):
            return self._cut_short()
        for start in range(0, len(plain), CHUNK_BYTES):
            chunk = plain[start : start + CHUNK_BYTES]
            end = at + len(chunk) + TAG_BYTES
            seal.encrypt_into(self._sealed, chunk, wire[at:end])
            self._sealed, at = self._sealed + 1, end
        self._buffers.give(room)
        self._body -= len(plain)
        self._owner.write(wire[:at])
        if self.writable:  # else the transport may still hold it
            self._buffers.give(wire)
        return True

    def _read(self, into: memoryview) -> bool:
        """The next bytes of the segment that was begun."""
        sending = cast(Sending, self._active)
        try:
            at = sending.offset - self._body
            return os.preadv(sending.descriptor, [into], at) == len(into)
        except OSError:
            return False

    def _cut_short(self) -> bool:
        self._owner.abort("a segment that was begun cannot be sent")
        return False

    def _send_file(self) -> bool:
        """Send file bytes of the segment that was begun; False when the connection must end."""
        sending = cast(Sending, self._active)
        at = sending.offset - self._body
        try:
            sent = os.sendfile(self._socket, sending.descriptor, at, self._body)
            self._owner.wrote(sent)
        except BlockingIOError:
            piece = os.pread(sending.descriptor, min(PIECE_BYTES, self._body), at)
            sent = len(piece)
            self._owner.write(piece)
        except OSError:
            sent = 0
        self._body -= sent
        return sent > 0 or self._cut_short()
