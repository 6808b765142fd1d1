"""Transfers the tensors of collective calls, and the models of gossip, from memory to memory.

Each is a *part*, identified by a call number and a digest that a ledger or a signed message fixed,
so integrity does not depend on the channel. Gossip derives the number from the author and the step.
A member that lacks a part asks its holders until it has the right bytes or the call is over.

::

    REQUEST   requester -> holder     call | digest
    RESPONSE  holder    -> requester  PRESENT or ABSENT | call | digest | length | the bytes

As in ``payloads/source_selection.py``, a holder that trickles is as harmful as one that is silent.
But a part cannot be resumed, so a slow holder is not replaced. Instead, requests are hedged: while
no holder is on course to finish in half the available time, more holders are asked, doubling their
number each time. The first valid copy cancels the other transfers. A holder's measured rate is
remembered across fetches, so a Byzantine holder costs an occasional trial, not one per call.
"""

from __future__ import annotations

import asyncio
import math
import struct
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import cast

from torchbft.net.aead import RecordCipher, SessionKeys, TamperedError, encrypted_size
from torchbft.net.endpoint import PAYLOADS, PAYLOADS_CLEAR, Endpoint, UnreachableError
from torchbft.net.link import MeteredLink
from torchbft.net.metering import Plane
from torchbft.net.payloads.source_selection import MAX_BACKOFF, MIN_BACKOFF, TRIAL_SECONDS
from torchbft.primitives.digests import CHUNK_BYTES, Buffer
from torchbft.primitives.ids import PeerId
from torchbft.tensors.workspace import pooled_bytes

REQUEST = struct.Struct(">Q32s")
RESPONSE = struct.Struct(">BQ32sQ")
ABSENT, PRESENT = 0, 1

PIECE_BYTES = 256 * 1024
"""Size of one write, and the transport's high-water mark."""

RATE_TTL_SECONDS = 60.0
"""How long a slow trial counts against a holder. A Byzantine holder costs at most one trial per
minute, and an honest one that was briefly slow soon recovers its rank."""

MAX_QUEUED_REQUESTS = 8192
"""Per connection: twice the parts of 64 members in all calls that can be open."""

LINKS_PER_PEER = 4
"""Inbound links per member, before and after a restart. Beyond that, the oldest is closed."""

SERVES_PER_PART = 4
"""How often one member may download the same part: once, plus retries after stalls."""

PartKey = tuple[int, bytes]
"""The call number and the part's digest."""


@dataclass(slots=True)
class _PartRequest:
    """One request to one holder. ``done`` resolves to whether ``wire`` holds the whole part."""

    key: PartKey
    length: int
    done: asyncio.Future[bool]
    wire: memoryview = field(default_factory=lambda: memoryview(b""))
    cipher: RecordCipher | None = None

    def verified(self, check: Callable[[Buffer], bool]) -> memoryview | None:
        """Return the plaintext if it decrypts and passes ``check``. Runs on a thread."""
        data = self.wire
        if self.cipher is not None:
            try:
                data = self.cipher.decrypt(self.wire, _allocate(self.length))
            except TamperedError:
                return None
        return data if check(data) else None


def _allocate(size: int) -> memoryview:
    """Return ``size`` bytes of uninitialized memory."""
    return pooled_bytes(size).data if size else memoryview(b"")


class _TensorLink(MeteredLink):
    """One connection, in plaintext without keys. The dialer requests; responses come in order."""

    def __init__(
        self, plane: TensorPlane, peer: PeerId, keys: SessionKeys | None = None, *, dialed: bool
    ) -> None:
        super().__init__(peer, plane.endpoint.meter, Plane.PAYLOAD)
        self._owner, self._keys, self._dialed = plane, keys, dialed
        self._layout = RESPONSE if dialed else REQUEST
        self._header = memoryview(bytearray(self._wire_size(self._layout.size)))
        self._requests: deque[_PartRequest] = deque()
        self._outgoing: deque[Iterator[Buffer]] = deque()
        self._writable = True
        self._expect_header()

    def _wire_size(self, size: int) -> int:
        return size if self._keys is None else encrypted_size(size)

    def _reserve(self, size: int) -> RecordCipher | None:
        """Return the cipher for the next ``size`` incoming plaintext bytes."""
        return None if self._keys is None else self._keys.receiving.reserve(size)

    def _expect_header(self) -> None:
        self._target, self._filled, self._cipher = self._header, 0, self._reserve(self._layout.size)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Register with the plane, and enforce the peer's connection limit."""
        super().connection_made(transport)
        self.transport.set_write_buffer_limits(high=PIECE_BYTES)
        links = self._owner.links
        links[self] = None
        inbound = [link for link in links if link.peer == self.peer and not link._dialed]
        if len(inbound) > LINKS_PER_PEER:
            inbound[0].abort("too many connections")

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail all outstanding requests."""
        super().connection_lost(exc)
        self._owner.links.pop(self, None)
        self._outgoing.clear()
        while self._requests:
            self._complete(False)

    def request(self, request: _PartRequest) -> None:
        """Send a request."""
        self._requests.append(request)
        self._outgoing.append(self._encode(memoryview(REQUEST.pack(*request.key))))
        self._flush()

    def cancel(self, request: _PartRequest) -> None:
        """Cancel a request by closing the connection when its response is next in line.

        Earlier responses are unaffected. Later requests are retried on a new connection.
        """
        request.done.cancel()
        if self._requests and self._requests[0] is request:
            self.abort("request cancelled")

    def bytes_until(self, key: PartKey) -> int:
        """Return the bytes to receive until a part is complete, or 0 if it is not requested."""
        total = 0 if self._target is self._header else -self._filled
        for request in self._requests:
            total += request.length
            if request.key == key:
                return total
        return 0

    # Receiving

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the unfilled part of the current header or body."""
        return self._target[self._filled :]

    def buffer_updated(self, nbytes: int) -> None:
        """Process the current header or body once it is complete."""
        super().buffer_updated(nbytes)
        self._filled += nbytes
        if self._filled < len(self._target):
            return
        if self._target is not self._header:
            self._complete(True)
            self._expect_header()
            return
        header = self._header
        if self._cipher is not None:
            try:
                header = self._cipher.decrypt(header, memoryview(bytearray(self._layout.size)))
            except TamperedError:
                self.abort("data was modified in transit")
                return
        if not self._dialed:
            self._outgoing.append(self._respond(*REQUEST.unpack(header)))
            if len(self._outgoing) > MAX_QUEUED_REQUESTS:
                self.abort("too many requests")
            self._flush()
        elif self._on_response(*RESPONSE.unpack(header)):
            return
        self._expect_header()

    def _on_response(self, kind: int, call: int, digest: bytes, length: int) -> bool:
        """Match a response header with the oldest request. Return whether a body follows."""
        request = self._requests[0] if self._requests else None
        if request is None or request.key != (call, digest) or request.done.cancelled():
            self.abort("unexpected response")
        elif kind != PRESENT or length != request.length:
            self._complete(False)
            if length:
                self.abort("response of the wrong length")
        elif length:
            request.wire, request.cipher = _allocate(self._wire_size(length)), self._reserve(length)
            self._target, self._filled = request.wire, 0
            return True
        else:
            self._complete(True)
        return False

    def _complete(self, received: bool) -> None:
        request = self._requests.popleft()
        if not request.done.done():
            request.done.set_result(received)

    # Sending

    def _respond(self, call: int, digest: bytes) -> Iterator[Buffer]:
        """Yield the response to a request. The part is looked up when its turn comes."""
        data = self._owner.serve(self.peer, (call, digest))
        kind, length = (ABSENT, 0) if data is None else (PRESENT, len(data))
        yield from self._encode(memoryview(RESPONSE.pack(kind, call, digest, length)))
        if data:
            yield from self._encode(data)

    def _encode(self, data: memoryview) -> Iterator[Buffer]:
        """Yield ``data`` in pieces, encrypting lazily so that nonces follow wire order."""
        cipher = None if self._keys is None else self._keys.sending.reserve(len(data))
        for offset in range(0, len(data), PIECE_BYTES):
            piece = data[offset : offset + PIECE_BYTES]
            if cipher is None:
                yield piece
                continue
            yield b"".join(
                cipher.encrypt((offset + start) // CHUNK_BYTES, piece[start : start + CHUNK_BYTES])
                for start in range(0, len(piece), CHUNK_BYTES)
            )

    def _flush(self) -> None:
        """Write pieces until the transport applies backpressure, beyond which it would copy them.

        A closed transport never applies backpressure, so check for that too.
        """
        while self._writable and self._outgoing and self.is_open:
            piece = next(self._outgoing[0], None)
            if piece is None:
                self._outgoing.popleft()
            else:
                self.write(piece)

    def pause_writing(self) -> None:
        """Stop writing."""
        self._writable = False

    def resume_writing(self) -> None:
        """Resume writing in the next event loop iteration.

        If a write failed inside this callback, asyncio could report the lost connection twice.
        """
        self._writable = True
        self._loop.call_soon(self._flush)


@dataclass(slots=True)
class _PartFetch:
    """A part that is being fetched.

    Attributes:
        halfway: When half of the available time has passed.
        attempts: One task per holder that was asked.
        failed: Holders that disconnected, lack the part or sent wrong bytes, until their retry.
        changed: Set when the decision to ask more holders should be reconsidered.
    """

    key: PartKey
    length: int
    check: Callable[[Buffer], bool]
    holders: tuple[PeerId, ...] = ()
    halfway: float = 0.0
    attempts: dict[PeerId, asyncio.Task[memoryview]] = field(default_factory=dict)
    failed: set[PeerId] = field(default_factory=set)
    on_failure: Callable[[], None] = lambda: None
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    task: asyncio.Task[None] = field(init=False)


class TensorPlane:
    """Holds, serves and fetches the tensor parts of one group. Use it inside an event loop.

    Args:
        endpoint: Provides the roster and the connections.
        encrypt: False sends parts in plaintext after a signed challenge.

    Attributes:
        links: The open connections, oldest first.
    """

    def __init__(self, endpoint: Endpoint, encrypt: bool = True) -> None:
        self.endpoint = endpoint
        self._service = PAYLOADS if encrypt else PAYLOADS_CLEAR
        self.links: dict[_TensorLink, None] = {}
        self._held: dict[PartKey, memoryview] = {}
        self._served: Counter[tuple[PeerId, PartKey]] = Counter()
        self._outbound: dict[PeerId, _TensorLink] = {}
        self._dial_locks: defaultdict[PeerId, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._fetches: dict[PartKey, _PartFetch] = {}
        # Each holder's rate in its latest trial that did not complete a part, and when that ended.
        self._trials: dict[PeerId, tuple[float, float]] = {}
        endpoint.serve(self._service, partial(_TensorLink, self, dialed=False))

    def hold(self, call: int, digest: bytes, data: memoryview) -> None:
        """Start serving a part. ``data`` is not copied and must not change."""
        self._held[call, digest] = data

    def get(self, call: int, digest: bytes) -> memoryview | None:
        """Return a part, or None if it is not held."""
        return self._held.get((call, digest))

    def held_bytes(self) -> int:
        """Return the total size of the held parts."""
        return sum(len(data) for data in self._held.values())

    def forget(self, call: int) -> None:
        """Release the parts of a call and cancel its fetches."""
        for key in [key for key in self._held if key[0] == call]:
            del self._held[key]
        for key in [key for key in self._fetches if key[0] == call]:
            self._fetches.pop(key).task.cancel()
        for entry in [entry for entry in self._served if entry[1][0] == call]:
            del self._served[entry]

    def serve(self, peer: PeerId, key: PartKey) -> memoryview | None:
        """Count a member's request and return the part, or None if absent or over the limit."""
        if key not in self._held or self._served[peer, key] >= SERVES_PER_PART:
            return None
        self._served[peer, key] += 1
        return self._held[key]

    def fetch(
        self,
        key: PartKey,
        length: int,
        holders: tuple[PeerId, ...],
        check: Callable[[Buffer], bool],
        then: Callable[[memoryview], None],
        seconds: float = math.inf,
        on_failure: Callable[[], None] = lambda: None,
    ) -> None:
        """Fetch a part from any holder. A repeated call only updates ``holders`` and ``seconds``.

        Args:
            key: The call number and the part's digest.
            length: The part's size in bytes.
            holders: Members said to hold the part.
            check: Returns whether the bytes are right. It runs on a thread, possibly for several
                holders' copies at once.
            then: Called with the verified part.
            seconds: How soon the part is needed. This controls hedging and is not a timeout.
            on_failure: Called after each failed attempt. The fetch goes on.
        """
        fetch = self._fetches.get(key)
        if fetch is None:
            fetch = self._fetches[key] = _PartFetch(key, length, check, on_failure=on_failure)
            fetch.task = asyncio.create_task(self._run_fetch(fetch, then))
        fetch.holders, fetch.halfway = holders, _now() + seconds / 2
        fetch.changed.set()

    async def close(self) -> None:
        """Cancel all fetches and close all connections."""
        for fetch in self._fetches.values():
            fetch.task.cancel()
        self._fetches.clear()
        for link in list(self.links):
            link.abort("shutting down")
        await asyncio.sleep(0)

    async def _run_fetch(self, fetch: _PartFetch, then: Callable[[memoryview], None]) -> None:
        attempts = fetch.attempts
        try:
            while not (finished := [task for task in attempts.values() if task.done()]):
                fetch.changed.clear()
                if not any(self._is_on_course(peer, fetch) for peer in attempts):
                    untried = [peer for peer in fetch.holders if peer not in attempts]
                    untried.sort(key=self._rate, reverse=True)
                    for peer in untried[: len(attempts) or 1]:
                        attempts[peer] = asyncio.create_task(self._fetch_from(peer, fetch))
                        attempts[peer].add_done_callback(lambda _: fetch.changed.set())
                await fetch.changed.wait()
        finally:
            for task in attempts.values():
                task.cancel()
        self._fetches.pop(fetch.key, None)
        self._held[fetch.key] = data = finished[0].result()
        then(data)

    def _rate(self, peer: PeerId) -> float:
        """Return a holder's expected bytes per second: infinite without a recent slow trial."""
        rate, measured_at = self._trials.get(peer, (math.inf, -math.inf))
        return rate if _now() < measured_at + RATE_TTL_SECONDS else math.inf

    def _is_on_course(self, peer: PeerId, fetch: _PartFetch) -> bool:
        """Whether a holder will finish by the halfway point at its current rate."""
        link = self._outbound.get(peer)
        remaining = link.bytes_until(fetch.key) if link is not None else 0
        return peer not in fetch.failed and remaining < self._rate(peer) * (fetch.halfway - _now())

    def _record_trial(self, peer: PeerId, rate: float, fetch: _PartFetch) -> None:
        self._trials[peer] = rate, _now()
        fetch.changed.set()

    async def _fetch_from(self, holder: PeerId, fetch: _PartFetch) -> memoryview:
        """Retry one holder, with backoff, until it delivers a valid copy."""
        backoff = MIN_BACKOFF
        while True:
            if request := await self._request(holder, fetch):
                loop = asyncio.get_running_loop()
                data = await loop.run_in_executor(None, request.verified, fetch.check)
                if data is not None:
                    return data
            fetch.failed.add(holder)
            fetch.on_failure()
            fetch.changed.set()
            await asyncio.sleep(backoff)
            fetch.failed.discard(holder)
            backoff = min(2 * backoff, MAX_BACKOFF)

    async def _request(self, holder: PeerId, fetch: _PartFetch) -> _PartRequest | None:
        """Request a part once. Return None on failure, or if nothing arrives for a whole trial."""
        loop = asyncio.get_running_loop()
        slow_dial = loop.call_later(TRIAL_SECONDS, self._record_trial, holder, 0.0, fetch)
        try:
            link = await self._connect(holder)
        except UnreachableError:
            self._record_trial(holder, 0.0, fetch)
            return None
        finally:
            slow_dial.cancel()
        request = _PartRequest(fetch.key, fetch.length, loop.create_future())
        link.request(request)
        try:
            while not request.done.done():
                before, started_at = link.bytes_read, _now()
                await asyncio.wait({request.done}, timeout=TRIAL_SECONDS)
                if not request.done.done():
                    received = link.bytes_read - before
                    self._record_trial(holder, received / (_now() - started_at), fetch)
                    if not received:
                        link.abort("transfer stalled")
                        return None
        finally:
            if not request.done.done():
                link.cancel(request)
        return request if request.done.result() else None

    async def _connect(self, peer: PeerId) -> _TensorLink:
        async with self._dial_locks[peer]:
            link = self._outbound.get(peer)
            if link is None or not link.is_open:
                factory = partial(_TensorLink, self, dialed=True)
                protocol = await self.endpoint.dial(peer, self._service, factory)
                link = self._outbound[peer] = cast(_TensorLink, protocol)
            return link


def _now() -> float:
    return asyncio.get_running_loop().time()
