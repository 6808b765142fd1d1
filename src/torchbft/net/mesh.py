"""One encrypted connection between every two members, which pushes labelled messages.

::

    record = encrypted(label | length of the message | offset) | encrypted(up to 1 MiB of it)

A short message is one record, and overtakes the records of long ones. A long message is encrypted
just before the kernel takes each record, and decrypted straight into its own buffer. Nothing is
acknowledged or repeated, so the owner must assume that a lost connection has lost messages.

The keys are exchanged as in ``aead.py``. The cipher is AES-128-OCB (RFC 7253), which takes half the
CPU time of AES-256-GCM on CPUs without AVX-512.
"""

from __future__ import annotations

import asyncio
import struct
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial

from cryptography.hazmat.primitives.ciphers.aead import AESOCB3

from torchbft.net.aead import TAG_BYTES, SessionKeys, TamperedError
from torchbft.net.endpoint import MESH, Endpoint, UnreachableError
from torchbft.net.link import MeteredLink
from torchbft.net.metering import Plane, TokenBucket, enable_keepalive
from torchbft.net.payloads.source_selection import MAX_BACKOFF, MIN_BACKOFF
from torchbft.net.tasks import TaskSet
from torchbft.primitives.digests import Buffer
from torchbft.primitives.ids import PeerId
from torchbft.tensors.workspace import pooled_bytes

RECORD_BYTES = 1 << 20
"""Shorter records cost more turns of the event loop, and longer ones leave the cache."""

BACKLOG_BYTES = 1 << 28
"""A link is closed if its member leaves so many bytes of short messages unread."""

DISCARD_RATE, DISCARD_BURST = 500.0, 10_000.0
"""Unwanted records from one member. The burst covers those of calls that were given up."""


def _cipher(key: bytes) -> AESOCB3:
    return AESOCB3(key[:16])


def _allocate(size: int) -> memoryview:
    """Return uninitialized memory, which stays unmapped until it is used."""
    return pooled_bytes(size).data


class _MeshLink(MeteredLink):
    """One connection, in both directions."""

    def __init__(self, mesh: Mesh, peer: PeerId, keys: SessionKeys) -> None:
        super().__init__(peer, mesh.endpoint.meter, Plane.PAYLOAD)
        self._mesh, self._header = mesh, mesh.header
        self._sending, self._receiving = (key.with_cipher(_cipher) for key in keys)
        self._header_bytes = self._header.size + TAG_BYTES
        longest = self._header_bytes + RECORD_BYTES + TAG_BYTES
        self._wire_out = _allocate(longest)
        self._wire_in = _allocate(longest + self._header_bytes)
        self._filled = 0
        self._next: tuple[bytes, int, int] | None = None
        """The header whose body is at the start of ``_wire_in``."""
        self._incoming: tuple[bytes, int, int] | None = None
        """The header that continues the long message in ``_message``."""
        self._message = memoryview(b"")
        self._short: list[bytes] = []
        self._long: deque[tuple[bytes, memoryview]] = deque()
        self._sent_bytes, self._is_writable = 0, True
        self.closed = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Replace any earlier link to the member."""
        super().connection_made(transport)
        self.transport.set_write_buffer_limits(high=0)  # the transport does not copy _wire_out
        enable_keepalive(transport.get_extra_info("socket"))
        self._mesh.attach(self)

    def connection_lost(self, exc: Exception | None) -> None:
        """Report the loss."""
        super().connection_lost(exc)
        self._long.clear()
        self.closed.set()
        self._mesh.detach(self)

    # Sending

    def send(self, label: bytes, data: Buffer) -> None:
        """Queue a message. A short one needs ``flush``, and a long one's data must not change."""
        if len(data) > RECORD_BYTES:
            self._long.append((label, memoryview(data)))
            self._loop.call_soon(self._write_record)
        else:
            encrypt = self._sending.encrypt_record
            self._short += encrypt(self._header.pack(label, len(data), 0)), encrypt(data)

    def flush(self) -> None:
        """Write the short messages."""
        if self._short:
            self.write(b"".join(self._short))
            self._short.clear()
            if self.is_open and self.transport.get_write_buffer_size() > BACKLOG_BYTES:
                self.abort("it does not read")

    def withdraw(self, is_obsolete: Callable[[bytes], bool]) -> None:
        """Send no more of the long messages with these labels."""
        if not self._long:
            return
        if is_obsolete(self._long[0][0]):
            self._sent_bytes = 0
        self._long = deque(message for message in self._long if not is_obsolete(message[0]))

    def _write_record(self) -> None:
        """Write one record per turn of the loop, so that its receiver reads it from the cache."""
        if not (self._long and self._is_writable and self.is_open):
            return
        (label, data), offset, wire = self._long[0], self._sent_bytes, self._wire_out
        piece = data[offset : offset + RECORD_BYTES]
        end = self._header_bytes + len(piece) + TAG_BYTES
        wire[: self._header_bytes] = self._sending.encrypt_record(
            self._header.pack(label, len(data), offset)
        )
        self._sending.encrypt_record_into(piece, wire[self._header_bytes : end])
        self._sent_bytes += len(piece)
        if self._sent_bytes == len(data):
            self._long.popleft()
            self._sent_bytes = 0
        self.write(wire[:end])
        self._loop.call_soon(self._write_record)

    def pause_writing(self) -> None:
        """Stop writing long messages."""
        self._is_writable = False

    def resume_writing(self) -> None:
        """Resume in the next turn, since asyncio could report a failure in this callback twice."""
        self._is_writable = True
        self._loop.call_soon(self._write_record)

    # Receiving

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the free space, which is at most one record and the following header."""
        return self._wire_in[self._filled :]

    def buffer_updated(self, nbytes: int) -> None:
        """Process all complete headers and bodies, and keep the rest."""
        super().buffer_updated(nbytes)
        wire, start, end = self._wire_in, 0, self._filled + nbytes
        try:
            while self.is_open:
                if self._next is None:
                    if end - start < self._header_bytes:
                        break
                    header = self._receiving.decrypt_record(
                        wire[start : start + self._header_bytes]
                    )
                    self._next, start = self._header.unpack(header), start + self._header_bytes
                label, length, offset = self._next
                size = max(0, min(length - offset, RECORD_BYTES)) + TAG_BYTES
                if end - start < size:
                    break
                self._next, start = None, start + size
                self._on_record(label, length, offset, wire[start - size : start])
        except TamperedError:
            self.abort("data was modified in transit")
        self._filled = end - start
        if start:
            wire[: self._filled] = wire[start:end]

    def _on_record(self, label: bytes, length: int, offset: int, record: memoryview) -> None:
        mesh = self._mesh
        if offset == 0 and mesh.admits(self.peer, label, length):
            if length <= RECORD_BYTES:
                mesh.deliver(self.peer, label, self._receiving.decrypt_record(record))
                return
            self._incoming, self._message = (label, length, 0), _allocate(length)
        if self._incoming != (label, length, offset):
            self._receiving.reserve(1)
            self.throttle(mesh.discards[self.peer].spend(1.0, self._loop.time()))
            return
        end = offset + len(record) - TAG_BYTES
        self._receiving.decrypt_record(record, self._message[offset:end])
        self._incoming = label, length, end
        if end == length:
            message, self._incoming, self._message = self._message, None, memoryview(b"")
            mesh.deliver(self.peer, label, message)


class Mesh:
    """Keeps a link to every other member of the roster. Use it inside an event loop.

    Args:
        endpoint: Provides the roster and the connections.
        label_bytes: The length of every label.
        admits: Whether to receive a member's message with this label and length.
        deliver: Called with each admitted message.
        on_change: Called whenever a link has been made or lost.

    Attributes:
        down_since: For each member without a link, the loop's time at which that began.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        label_bytes: int,
        admits: Callable[[PeerId, bytes, int], bool],
        deliver: Callable[[PeerId, bytes, Buffer], None],
        on_change: Callable[[], None],
    ) -> None:
        self.endpoint, self.admits, self.deliver = endpoint, admits, deliver
        self.header = struct.Struct(f">{label_bytes}sQQ")
        self._loop, self._on_change = asyncio.get_running_loop(), on_change
        others = endpoint.roster.keys() - {endpoint.me}
        self.down_since = dict.fromkeys(others, self._loop.time())
        self.discards = {peer: TokenBucket(DISCARD_RATE, DISCARD_BURST) for peer in others}
        self._links: dict[PeerId, _MeshLink] = {}
        self._dialers, self._is_closed = TaskSet(), False
        endpoint.serve(MESH, partial(_MeshLink, self))
        for peer in (peer for peer in others if peer > endpoint.me):
            self._dialers.spawn(self._keep_connected(peer))

    def send(self, messages: Iterable[tuple[PeerId, bytes, Buffer]]) -> None:
        """Send data with a label to each member. It is dropped if there is no link."""
        for peer, label, data in messages:
            if link := self._links.get(peer):
                link.send(label, data)
        for link in self._links.values():
            link.flush()

    def withdraw(self, is_obsolete: Callable[[bytes], bool]) -> None:
        """Send no more of the long messages with these labels, to any member."""
        for link in self._links.values():
            link.withdraw(is_obsolete)

    def attach(self, link: _MeshLink) -> None:
        """Start using a link."""
        if self._is_closed:
            link.abort("shutting down")
            return
        if earlier := self._links.get(link.peer):
            earlier.abort("replaced")
            self.detach(earlier)
        self._links[link.peer] = link
        del self.down_since[link.peer]
        self._on_change()

    def detach(self, link: _MeshLink) -> None:
        """Stop using a link."""
        if self._links.get(link.peer) is link:
            del self._links[link.peer]
            self.down_since[link.peer] = self._loop.time()
            self._on_change()

    async def close(self) -> None:
        """Close all links, and accept no more."""
        self._is_closed = True
        await self._dialers.cancel()
        for link in list(self._links.values()):
            link.abort("shutting down")
        await asyncio.sleep(0)

    async def _keep_connected(self, peer: PeerId) -> None:
        backoff = MIN_BACKOFF
        while True:
            began = self._loop.time()
            with suppress(UnreachableError):
                link = await self.endpoint.dial(peer, MESH, partial(_MeshLink, self))
                assert isinstance(link, _MeshLink)
                await link.closed.wait()
            backoff = MIN_BACKOFF if self._loop.time() - began > MAX_BACKOFF else backoff
            await asyncio.sleep(backoff)
            backoff = min(2 * backoff, MAX_BACKOFF)
