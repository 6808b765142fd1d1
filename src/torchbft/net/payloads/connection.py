"""One data connection: the receiving half, and the two halves' common end.

Both directions work alike and independently, whoever dialled; ``messages.py`` has what is said. In
one direction transfers follow one another; a START ends whatever was under way before it. Segments
are received straight into their buffers, and opened where they are checked; at most
``SEGMENT_BUFFERS`` wait for that, then the connection is not read from.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Protocol, cast

from torchbft.net.aead import (
    ENCRYPTED_CHUNK_BYTES,
    RecordCipher,
    SessionKeys,
    TamperedError,
    sealed_size,
)
from torchbft.net.framing import HEAD, OversizedError, check_head, frame
from torchbft.net.messages import (
    DATA,
    DONE,
    OFFER,
    REFUSE,
    SEGMENT_BYTES,
    START,
    WANT,
    Done,
    Offer,
    Refuse,
    Start,
    Want,
    chunk_count,
)
from torchbft.net.metering import Allowance, Meter, MeteredSocket, Plane, Quota
from torchbft.net.payloads.buffer_pool import Buffers
from torchbft.net.payloads.upload import PIECE_BYTES, Outgoing, Sending
from torchbft.primitives.digests import CHUNK_BYTES, Buffer
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.evidence import Fault
from torchbft.primitives.ids import PeerId
from torchbft.primitives.wire import Wire, decode, encode

SEGMENT_BUFFERS = 2
"""Per receiving connection: one fills while the disk takes the other."""

AHEAD_BYTES = 4096
"""Read at once between segments: a small payload's offer, its digests and its first bytes."""

DEAD_SECONDS = 10
"""Unacknowledged bytes or unanswered keep-alives end a connection after this long."""


@dataclass(frozen=True, slots=True)
class Body:
    """Part of a frame as it arrived. May be opened on any thread."""

    wire: memoryview
    size: int
    """Plain bytes."""
    seal: RecordCipher | None = None

    def pieces(self, room: memoryview) -> Iterator[memoryview]:
        """The plain bytes, some whole chunks at a time; ``room`` has room for a piece where they
        were sealed, and holds the last one only: it stays in the core's cache. TamperedError."""
        if self.seal is None:
            for at in range(0, self.size, PIECE_BYTES):
                yield self.wire[at : at + PIECE_BYTES]
            return
        chunks = PIECE_BYTES // CHUNK_BYTES
        for index in range(0, chunk_count(self.size), chunks):
            at = index * ENCRYPTED_CHUNK_BYTES
            yield self.seal.decrypt(
                self.wire[at : at + chunks * ENCRYPTED_CHUNK_BYTES], room, index
            )

    def copy(self) -> bytes:
        """The plain bytes of something small. TamperedError."""
        return b"".join(map(bytes, self.pieces(memoryview(bytearray(min(self.size, PIECE_BYTES))))))


class Receiving(Protocol):
    """A transfer that a link receives: where it stands, and who takes its bytes."""

    length: int
    reached: int

    def segment(self, link: PayloadLink, body: Body, release: Callable[[], None]) -> None:
        """Take the next segment; call ``release`` when its buffer may be used again."""


class LinkOwner(Protocol):
    """What a link needs from the data plane."""

    meter: Meter
    limits: dict[int, int]
    buffers: Buffers

    def quota(self, peer: PeerId) -> Quota: ...
    def made(self, link: PayloadLink) -> None: ...
    def lost(self, link: PayloadLink) -> None: ...
    def offered(self, link: PayloadLink, offer: Offer) -> None: ...
    def wanted(self, link: PayloadLink, want: Want) -> None: ...
    def started(self, link: PayloadLink, start: Start) -> Receiving | None: ...
    def done(self, link: PayloadLink, done: Done) -> None: ...
    def refused(self, link: PayloadLink, refuse: Refuse) -> None: ...
    def misbehaved(self, link: PayloadLink, fault: Fault, reason: str) -> None: ...


class PayloadLink(asyncio.BufferedProtocol):
    """An authenticated data connection to one peer; in clear without keys."""

    def __init__(self, owner: LinkOwner, peer: PeerId, keys: SessionKeys | None = None) -> None:
        self._owner, self.peer, self._keys = owner, peer, keys
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._metered: MeteredSocket | None = None
        self.moved = 0
        """Bytes read and written so far: whether anything moves."""
        self.reason = ""
        self._quota = owner.quota(peer)
        self._rests = 0
        """Debts of its peer for which this connection is not read from."""
        self._outgoing: Outgoing | None = None
        self._head = memoryview(bytearray(self._on_wire(HEAD.size)))
        self._ahead = memoryview(bytearray(AHEAD_BYTES))
        self._unread, self._direct = self._ahead[:0], False
        """What was read ahead and not used yet; whether bytes go to their target right away."""
        self._kind = -1
        self._expect(self._head, HEAD.size)
        self._buffer: memoryview | None = None
        self._receiving: Receiving | None = None
        self._lent = 0
        self._waiting_for_buffer = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        # Writable must mean that the transport holds nothing: file bytes pass it by, and buffers of
        # the sending half are used again.
        self._transport.set_write_buffer_limits(high=0, low=0)
        sock = transport.get_extra_info("socket")
        sealing = self._keys.sending if self._keys else None
        self._outgoing = Outgoing(self, sock.fileno(), self._owner.buffers, sealing)
        _detect_death(sock)
        self._metered = self._owner.meter.opened(Plane.PAYLOAD, sock)
        self._owner.made(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self.reason = self.reason or "the connection was lost"
        if self._metered is not None:
            self._owner.meter.closed(Plane.PAYLOAD, self._metered)
        if self._outgoing is not None:
            self._outgoing.close()
        self._receiving = None
        self._lease()()
        self._owner.lost(self)

    def abort(self, reason: str) -> None:
        """End the connection at once; what was under way is resumed elsewhere."""
        self.reason = self.reason or reason
        if self._transport is not None:
            if self._metered is not None:
                self._metered.traffic()
            self._transport.abort()

    # Receiving

    def get_buffer(self, sizehint: int) -> memoryview:
        self._direct = len(self._target) - self._filled > AHEAD_BYTES
        return self._target[self._filled :] if self._direct else self._ahead

    def buffer_updated(self, nbytes: int) -> None:
        self.moved += nbytes
        if self._metered is not None:
            self._metered.read(nbytes)
        if self._direct:
            self._filled += nbytes
        else:
            self._unread = self._ahead[:nbytes]
        self._go_on()

    def _go_on(self) -> None:
        try:
            self._use()
        except OversizedError as error:
            self._owner.misbehaved(self, Fault.OVERSIZED, error.what)
        except DecodeError as error:
            self._owner.misbehaved(self, Fault.WITHHELD, error.what)
        except TamperedError:
            self.tampered()

    def tampered(self) -> None:
        """Somebody on the way changed what the peer sent: nobody that we know is to blame."""
        self.abort("bytes were changed on their way")

    def _use(self) -> None:
        """Go through what was read, until more is needed or no buffer is free."""
        while not (self.reason or self._waiting_for_buffer):
            at = self._filled
            taken = min(len(self._target) - at, len(self._unread))
            if taken:
                self._target[at : at + taken] = self._unread[:taken]
                self._unread = self._unread[taken:]
                self._filled += taken
            if self._filled < len(self._target):
                return
            body = Body(self._target, self._size, self._seal)
            if self._target is self._head:
                self._begin(*HEAD.unpack(body.copy()))
            elif self._kind == DATA:
                self._end_segment(body)
            else:
                self._expect(self._head, HEAD.size)
                self._dispatch(self._kind, body.copy())

    def _on_wire(self, size: int) -> int:
        """Bytes that so many plain ones take on this connection."""
        return size if self._keys is None else sealed_size(size)

    def _expect(self, target: memoryview, size: int) -> None:
        """Receive so many plain bytes next, into this."""
        self._target, self._filled, self._size = target, 0, size
        self._seal = self._keys.receiving.reserve(size) if self._keys is not None else None

    def _begin(self, kind: int, length: int) -> None:
        """A head is complete: make room for its body."""
        check_head(kind, length, self._owner.limits)
        if length == 0:
            raise DecodeError(f"an empty frame of kind {kind}")
        self._kind, self._size = kind, length
        if kind != DATA:
            self._expect(memoryview(bytearray(self._on_wire(length))), length)
            return
        awaited = self._receiving
        if awaited and length != min(SEGMENT_BYTES, awaited.length - awaited.reached):
            raise DecodeError(f"a segment of {length} bytes at offset {awaited.reached}")
        if self._lent < SEGMENT_BUFFERS:
            self._lend()
        else:
            self._waiting_for_buffer = True
            self._pause()

    def _lend(self) -> None:
        self._lent += 1
        self._buffer = self._owner.buffers.take()
        self._expect(self._buffer[: self._on_wire(self._size)], self._size)

    def _lease(self) -> Callable[[], None]:
        """What gives the current buffer free, for whoever takes it over."""
        buffer, self._buffer = self._buffer, None
        return _nothing if buffer is None else partial(self._release, buffer)

    def _release(self, buffer: memoryview) -> None:
        """A buffer is free again."""
        self._lent -= 1
        self._owner.buffers.give(buffer)
        if self._waiting_for_buffer:
            self._waiting_for_buffer = False
            self._lend()
            self._go_on()
            self._resume()

    def _end_segment(self, body: Body) -> None:
        release = self._lease()
        self._expect(self._head, HEAD.size)
        receiving = self._receiving
        if receiving is None:
            release()
            self._spend(self._quota.unwanted, len(body.wire))
            return
        if receiving.reached + body.size == receiving.length:
            self._receiving = None
        receiving.segment(self, body, release)

    def _spend(self, allowance: Allowance, amount: int) -> None:
        wait = allowance.spend(amount, self._loop.time())
        if wait > 0:
            self._rests += 1
            self._pause()
            self._loop.call_later(wait, self._rested)

    def _rested(self) -> None:
        self._rests -= 1
        self._resume()

    def _dispatch(self, kind: int, body: bytes) -> None:
        owner = self._owner
        self._spend(self._quota.frames, 1)
        if kind == START:
            start = decode(body, Start, limit=owner.limits[START])
            self._receiving = owner.started(self, start)
            if self._receiving is None:
                self._spend(self._quota.unwanted, len(body))
            elif start.offset == start.length:
                self._receiving = None
        elif kind == OFFER:
            owner.offered(self, decode(body, Offer))
        elif kind == WANT:
            owner.wanted(self, decode(body, Want))
        elif kind == DONE:
            owner.done(self, decode(body, Done))
        elif kind == REFUSE:
            owner.refused(self, decode(body, Refuse))

    def partial(self, receiving: Receiving) -> int:
        """Bytes of a transfer's segment that is still arriving."""
        if self._receiving is not receiving or self._kind != DATA or self._target is self._head:
            return 0
        if self._keys is None:
            return self._filled
        whole, rest = divmod(self._filled, ENCRYPTED_CHUNK_BYTES)
        return whole * CHUNK_BYTES + min(rest, CHUNK_BYTES)

    def partial_start(self) -> int:
        """Return the bytes received so far of a START frame that is still arriving."""
        return self._filled if self._kind == START and self._target is not self._head else 0

    def abandon(self, receiving: Receiving) -> None:
        """Hand over the whole chunks of a segment that is still arriving, so that nothing of a slow
        line is lost; let what is left of the transfer fall on the floor."""
        if self._receiving is not receiving:
            return
        chunks = self._filled // self._on_wire(CHUNK_BYTES) if self.partial(receiving) else 0
        self._receiving = None
        if chunks:
            arrived = self._target[: chunks * self._on_wire(CHUNK_BYTES)]
            rest, release = len(self._target) - self._filled, self._lease()
            self._target, self._filled = memoryview(bytearray(rest)), 0
            receiving.segment(self, Body(arrived, chunks * CHUNK_BYTES, self._seal), release)

    def _pause(self) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.pause_reading()

    def _resume(self) -> None:
        open_ = self._transport is not None and not self._transport.is_closing()
        if self._transport is not None and open_ and not (self._waiting_for_buffer or self._rests):
            self._transport.resume_reading()

    # Sending

    def send(self, kind: int, message: Wire) -> None:
        """Send one small frame, between segments."""
        if self._outgoing is not None and not self._outgoing.small(frame(kind, encode(message))):
            self.abort("it does not read what it asks for")

    def serve(self, sending: Sending) -> None:
        """Send a payload after those that already wait."""
        if self._outgoing is None or not self._outgoing.transfer(sending):
            sending.close()
            self.send(REFUSE, Refuse(sending.root, "too many transfers wait"))

    def stop(self, root: bytes) -> None:
        """The receiver no longer wants it: end after the current segment."""
        if self._outgoing is not None:
            self._outgoing.stop(root)

    def cannot_read(self, sending: Sending) -> None:
        self.send(REFUSE, Refuse(sending.root, "its file cannot be read"))

    def pause_writing(self) -> None:
        if self._outgoing is not None:
            self._outgoing.writable = False

    def resume_writing(self) -> None:
        if self._outgoing is not None:
            self._outgoing.writable = True
            self._outgoing.wake()

    def write(self, data: Buffer) -> None:
        """For the sending half: through the transport."""
        if self._transport is not None and not self._transport.is_closing():
            self.wrote(len(data))
            self._transport.write(data)

    def wrote(self, count: int) -> None:
        """For the sending half: bytes went out."""
        self.moved += count
        if self._metered is not None:
            self._metered.wrote(count)


def _nothing() -> None:
    """What falls on the floor is in no buffer."""


def _detect_death(sock: socket.socket) -> None:
    """Let the kernel end a connection whose other end is gone without a word, where it can."""
    options = {"TCP_KEEPIDLE": DEAD_SECONDS // 2, "TCP_KEEPINTVL": 2, "TCP_KEEPCNT": 3}
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in {**options, "TCP_USER_TIMEOUT": 1000 * DEAD_SECONDS}.items():
        if hasattr(socket, name):
            with contextlib.suppress(OSError):
                sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
