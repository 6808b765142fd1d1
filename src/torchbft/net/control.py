"""The control channel: one TLS connection per pair of members, for small protocol messages.

Both members dial: the one with the lower name immediately, the other after a delay. If both
connections succeed, both ends keep the one dialed by the lower name. A restarted peer announces a
new instance number, and its new connection replaces the stale one.

Only neighbours (``Endpoint.is_neighbour``) stay connected and receive broadcasts. A message for any
other member opens a temporary connection, through a relay if that member has no address.

Delivery is best effort, because the protocol machines retransmit. ``send`` never blocks. Each peer
has a bounded queue that drops messages when it is full or they are stale. A peer that exceeds its
rate limits is not read from until it is back within them.
"""

from __future__ import annotations

import asyncio
import random
import secrets
from collections import defaultdict, deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Annotated, cast

import msgspec

from torchbft._version import __version__
from torchbft.net.endpoint import CONTROL, Endpoint, UnreachableError
from torchbft.net.framing import FrameDecoder, OversizedError, frame
from torchbft.net.link import MeteredLink
from torchbft.net.metering import Plane, TokenBucket
from torchbft.primitives.digests import Buffer
from torchbft.primitives.errors import DecodeError, MisuseError
from torchbft.primitives.evidence import Fault
from torchbft.primitives.ids import PeerId
from torchbft.primitives.wire import MAX_CONTROL_BYTES, WIRE_VERSION, Bytes32, Wire, decode, encode

HELLO, MESSAGE, PING, BYE, CALL = 0, 1, 2, 3, 4
"""Frame kinds. ``CALL`` asks a member that only dials out to call back; see ``tunnel.py``."""
MAX_HELLO_BYTES = MAX_BYE_BYTES = 256
LIMITS = {HELLO: MAX_HELLO_BYTES, MESSAGE: MAX_CONTROL_BYTES, PING: 0, BYE: MAX_BYE_BYTES, CALL: 0}

QUEUE_MESSAGES = 4096
"""Queue length per peer: many blocks' worth of votes from 64 members."""

QUEUE_BYTES = 2 * MAX_CONTROL_BYTES
"""Queue size per peer: the largest message, plus another while the first is being sent."""

QUEUE_SECONDS = 10.0
"""Older messages are stale: their machine has retransmitted them or moved on."""

READ_BYTES = 64 * 1024
"""Read buffer per connection. It holds many votes, yet stays small for 64 peers."""

WRITE_BYTES = 256 * 1024
"""Size of one write, and the transport's high-water mark."""

MESSAGES_PER_SECOND, MESSAGES_BURST = 5_000.0, 10_000.0
BYTES_PER_SECOND, BYTES_BURST = 16e6, 64e6
"""Inbound limits per peer: several times the load of a 64-member run, and well below capacity."""

CPU_SHARES, CPU_BURST = 2.0, 5.0
"""CPU seconds per second for handling messages, split equally among the members, and the burst per
member. A forged signature costs as much to verify as a valid one, so within the limits above f
Byzantine peers could saturate several cores. This leaves a third of one core for honest peers.
Validators also send blocks, so theirs is split among the validators only."""

HEARTBEAT_SECONDS = 2.0
IDLE_SECONDS = 10.0
"""A connection that misses five heartbeats is dead, whatever TCP reports."""

MIN_BACKOFF, MAX_BACKOFF = 0.05, 5.0
"""Seconds between dials. A restarted peer is found quickly, and an absent one costs little."""

SECOND_DIALER_DELAY = 1.0
"""Head start of the lower name. The higher name dials too, since it may be the only one able to."""

COOLDOWN_SECONDS = 5.0
"""How long a peer stays disconnected after violating the protocol or using another run file."""

CLOSE_SECONDS = 1.0
"""Wait for a graceful close before aborting."""

TEMPORARY_SECONDS = 30.0
"""Lifetime of a connection between members that are not neighbours. The next one uses another
relay, so this is the longest that a Byzantine relay can delay messages."""

LINKS_PER_PEER = 4
"""One dial per direction, before and after a restart. Beyond that, the oldest is closed."""


class Hello(Wire, frozen=True):
    """The first frame in each direction. ``instance`` is random and changes with each restart."""

    version: int
    run_id: Bytes32
    instance: Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]
    software: Annotated[str, msgspec.Meta(max_length=64)]


class _Outbox:
    """Frames queued for one peer, bounded in number, size and age."""

    def __init__(self) -> None:
        self._frames: deque[tuple[float, bytes]] = deque()
        self._bytes = 0

    def is_empty(self, now: float) -> bool:
        """Return whether no frame is left that is worth sending."""
        self._expire(now)
        return not self._frames

    def put(self, data: bytes, now: float) -> None:
        """Queue a frame, or drop it if the queue is full."""
        self._expire(now)
        if len(self._frames) < QUEUE_MESSAGES and self._bytes + len(data) <= QUEUE_BYTES:
            self._frames.append((now, data))
            self._bytes += len(data)

    def batch(self, now: float) -> bytes:
        """Dequeue up to ``WRITE_BYTES`` of frames, but at least one unless the queue is empty."""
        self._expire(now)
        frames: list[bytes] = []
        size = 0
        while self._frames and (not frames or size + len(self._frames[0][1]) <= WRITE_BYTES):
            frames.append(self._pop())
            size += len(frames[-1])
        return b"".join(frames)

    def _expire(self, now: float) -> None:
        while self._frames and self._frames[0][0] < now - QUEUE_SECONDS:
            self._pop()

    def _pop(self) -> bytes:
        data = self._frames.popleft()[1]
        self._bytes -= len(data)
        return data


class _PeerState:
    """What the channel keeps about a peer across its connections."""

    def __init__(self) -> None:
        self.outbox = _Outbox()
        self.messages = TokenBucket(MESSAGES_PER_SECOND, MESSAGES_BURST)
        self.bytes = TokenBucket(BYTES_PER_SECOND, BYTES_BURST)
        self.connected = asyncio.Event()
        self.cooldown_until = 0.0


class _ControlLink(MeteredLink):
    """One authenticated connection. It becomes live once the peer's ``Hello`` is accepted."""

    def __init__(self, channel: ControlChannel, peer: PeerId, dialed: bool) -> None:
        super().__init__(peer, channel.endpoint.meter, Plane.CONTROL)
        self._channel, self.dialed = channel, dialed
        self._decoder = FrameDecoder(LIMITS)
        self._buffer = memoryview(bytearray(READ_BYTES))
        self.is_temporary = not channel.endpoint.is_neighbour(peer)
        self.hello: Hello | None = None
        self.writable = True
        self.created_at = self.last_read = self.last_write = self._loop.time()
        self.closed = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send our ``Hello``."""
        super().connection_made(transport)
        self.transport.set_write_buffer_limits(high=WRITE_BYTES)
        self.write(frame(HELLO, encode(self._channel.hello)))

    def connection_lost(self, exc: Exception | None) -> None:
        """Record why the connection ended and notify the channel."""
        if self.hello is None:
            cause = "the peer closed the connection before its hello: is our key in its roster?"
        elif exc is None:
            cause = "the peer closed the connection"
        else:
            cause = f"connection lost ({type(exc).__name__})"
        self.reason = self.reason or cause
        super().connection_lost(exc)
        self.closed.set()
        self._channel._on_link_lost(self)

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the read buffer."""
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        """Dispatch complete frames, then apply the peer's rate limits."""
        if self.reason:
            return  # closing: ``last_read`` stays, so the idle sweep eventually aborts the link
        super().buffer_updated(nbytes)
        self.last_read = now = self._loop.time()
        try:
            frames = self._decoder.feed(self._buffer[:nbytes])
            for kind, body in frames:
                if self.reason:
                    return
                self._dispatch(kind, body)
        except DecodeError as error:
            fault = Fault.OVERSIZED if isinstance(error, OversizedError) else None
            self._channel._penalize(self, fault, error.what)
            return
        state = self._channel._peers[self.peer]
        debts = state.messages.spend(len(frames), now), state.bytes.spend(nbytes, now)
        self.throttle(max(*debts, self._channel.charge(self.peer, 0.0)))

    def _dispatch(self, kind: int, body: bytes) -> None:
        if kind == HELLO:
            if self.hello is not None:
                raise DecodeError("second hello on one connection")
            self.hello = decode(body, Hello, limit=MAX_HELLO_BYTES)
            self._channel._on_hello(self, self.hello)
        elif self.hello is None:
            raise DecodeError("frame before the hello")
        elif kind == MESSAGE:
            # Authentic even if this is a duplicate connection that is about to be closed.
            self._channel._on_message(self.peer, body)
        elif kind == CALL:
            self._channel.endpoint.tunnels.on_call(self.peer)
        elif kind == BYE:
            reason = body.decode("utf-8", "replace") or "the peer closed the connection"
            self._channel._drop(self, reason)

    def _resume(self) -> None:
        self.last_read = self._loop.time()  # the silence was our own doing
        super()._resume()

    def write(self, data: Buffer) -> None:
        """Write frames, which postpones the next heartbeat."""
        self.last_write = self._loop.time()
        super().write(data)

    def pause_writing(self) -> None:
        """Leave further frames in the outbox."""
        self.writable = False

    def resume_writing(self) -> None:
        """Continue draining the outbox."""
        self.writable = True
        self._channel._flush(self.peer)

    def close(self, reason: str, farewell: str = "") -> None:
        """Close gracefully. A ``farewell`` is sent to the peer as the reason, for display only."""
        if self.reason:
            return
        self.reason = reason
        if farewell:
            self.write(frame(BYE, farewell.encode()[:MAX_BYE_BYTES]))
        self._metered.traffic()  # the kernel's counters vanish with the socket
        self.transport.close()


class ControlChannel:
    """Authenticated, encrypted messages of up to ``MAX_CONTROL_BYTES`` between members.

    Callbacks run on the event loop and must not block.

    Args:
        endpoint: Provides the roster and the connections.
        on_message: Called with ``(peer, message)``.
        on_peer: Called with ``(neighbour, connected)``. Each new connection is reported, so that
            the caller can resend what was lost with the old one. A disconnect comes first if the
            peer restarted, but need not if both members dialed.
        on_fault: Called with ``(peer, fault or None, reason)`` when an authenticated peer violates
            the channel's protocol.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        on_message: Callable[[PeerId, bytes], None],
        on_peer: Callable[[PeerId, bool], None] = lambda peer, connected: None,
        on_fault: Callable[[PeerId, Fault | None, str], None] = lambda peer, fault, reason: None,
    ) -> None:
        self.endpoint = endpoint
        self._on_message, self._on_peer, self._on_fault = on_message, on_peer, on_fault
        self._loop = asyncio.get_running_loop()
        instance = secrets.token_bytes(16)
        self.hello = Hello(WIRE_VERSION, endpoint.run_id, instance, f"torchbft {__version__}")
        self._peers: defaultdict[PeerId, _PeerState] = defaultdict(_PeerState)
        self._live: dict[PeerId, _ControlLink] = {}
        self._links: set[_ControlLink] = set()
        self._unflushed: dict[PeerId, None] = {}
        self._dialers: dict[PeerId, asyncio.Task[None]] = {}
        self._temporary_dialers: dict[PeerId, asyncio.Task[None]] = {}
        self._last_errors: dict[PeerId, str] = {}
        self._cpu_budgets: dict[PeerId, TokenBucket] = {}
        self._closing = False
        self._sweeper = self._loop.call_later(HEARTBEAT_SECONDS, self._sweep)
        endpoint.serve(CONTROL, partial(self._new_link, dialed=False))
        endpoint.tunnels.connected = self.connected
        endpoint.tunnels.request_call = lambda peer: self._live[peer].write(frame(CALL))

    def connect_all(self) -> None:
        """Maintain a connection to every neighbour until ``close``.

        Call it again after the roster changes, to add new members and drop former ones.
        """
        peers, roster = set(self._neighbours()), self.endpoint.roster
        self._cpu_budgets.clear()  # the shares depend on the number of members
        for peer in set(self._dialers) - peers:
            self._dialers.pop(peer).cancel()
            self._peers[peer].outbox = _Outbox()
            self._last_errors.pop(peer, None)
        for link in list(self._links):
            if link.peer not in roster:
                link.close("the peer left the roster", "you are no longer in the roster")
            elif link.is_temporary == (link.peer in peers):
                self._drop(link, "the roster changed", "the roster changed")
        for peer in sorted(peers - set(self._dialers)):
            self._dialers[peer] = self._loop.create_task(self._keep_connected(peer))

    def send(self, peer: PeerId, message: bytes) -> None:
        """Queue a message for one member. Never blocks; a full queue drops the message."""
        self._enqueue(peer, _message_frame(message))
        is_distant = peer in self.endpoint.roster and not self.endpoint.is_neighbour(peer)
        if is_distant and peer != self.endpoint.me and peer not in self._temporary_dialers:
            task = self._temporary_dialers[peer] = self._loop.create_task(self._deliver(peer))
            task.add_done_callback(partial(self._temporary_dialers.pop, peer))

    def broadcast(self, message: bytes) -> None:
        """Queue a message for every neighbour. That includes all validators."""
        data = _message_frame(message)
        for peer in self._neighbours():
            self._enqueue(peer, data)

    def flush_all(self) -> None:
        """Write the queued messages now, instead of at the end of this event loop iteration."""
        peers, self._unflushed = self._unflushed, {}
        for peer in peers:
            self._flush(peer)

    def charge(self, peer: PeerId, seconds: float) -> float:
        """Charge a peer for the CPU time its messages took.

        Returns:
            The seconds until the peer is back within its share. It is not read from until then.
        """
        if peer not in self._cpu_budgets:
            roster = self.endpoint.roster
            votes = peer in roster and roster[peer].validator
            among = sum(contact.validator for contact in roster.values()) if votes else len(roster)
            self._cpu_budgets[peer] = TokenBucket(CPU_SHARES / among, CPU_BURST)
        return self._cpu_budgets[peer].spend(seconds, self._loop.time())

    def connected(self) -> set[PeerId]:
        """Return the neighbours with a live connection."""
        return {peer for peer, link in self._live.items() if not link.is_temporary}

    def status(self) -> dict[PeerId, str]:
        """Return ``"connected"``, or the reason why not, for every neighbour."""
        reasons = self._last_errors | dict.fromkeys(self._live, "connected")
        return {peer: reasons.get(peer, "not tried yet") for peer in self._neighbours()}

    async def close(self) -> None:
        """Notify the peers and close all connections. Idempotent."""
        self._closing = True
        self._sweeper.cancel()
        dialers = [*self._dialers.values(), *self._temporary_dialers.values()]
        for dialer in dialers:
            dialer.cancel()
        await asyncio.gather(*dialers, return_exceptions=True)
        self._dialers.clear()
        links = list(self._links)
        for link in links:
            link.close("shutting down", "the peer shut down")
        for link in links:
            await _wait(link.closed, CLOSE_SECONDS)
            if not link.closed.is_set():
                link.abort("shutting down")

    def _neighbours(self) -> list[PeerId]:
        return list(filter(self.endpoint.is_neighbour, self.endpoint.roster))

    def _enqueue(self, peer: PeerId, data: bytes) -> None:
        if self._closing or peer not in self.endpoint.roster:
            return
        self._peers[peer].outbox.put(data, self._loop.time())
        if peer in self._live:
            if not self._unflushed:
                self._loop.call_soon(self.flush_all)
            self._unflushed[peer] = None

    def _flush(self, peer: PeerId) -> None:
        """Write queued frames until the transport applies backpressure."""
        link, outbox = self._live.get(peer), self._peers[peer].outbox
        while link is not None and link.writable and (data := outbox.batch(self._loop.time())):
            link.write(data)

    # Link events

    def _new_link(self, peer: PeerId, *, dialed: bool) -> _ControlLink | None:
        if self._closing or self._is_cooling_down(peer):
            return None
        existing = [link for link in self._links if link.peer == peer]
        if len(existing) >= LINKS_PER_PEER:
            min(existing, key=lambda link: link.created_at).abort("too many connections")
        link = _ControlLink(self, peer, dialed)
        self._links.add(link)
        return link

    def _on_hello(self, link: _ControlLink, hello: Hello) -> None:
        """Check that the peer is in the same run, and decide which of its connections to keep."""
        live = self._live.get(link.peer)
        if hello.version != WIRE_VERSION:
            reason = f"wire version {hello.version} ({hello.software}), expected {WIRE_VERSION}"
            self._penalize(link, None, reason)
        elif hello.run_id != self.endpoint.run_id:
            theirs, ours = hello.run_id.hex()[:12], self.endpoint.run_id.hex()[:12]
            self._penalize(link, None, f"different run file (run id {theirs}…, expected {ours}…)")
        elif self._is_cooling_down(link.peer):
            link.close("the peer violated the protocol on another connection")
        elif live is None or live.hello is None:
            self._activate(link)
        elif live.hello.instance != hello.instance:
            self._drop(live, "the peer restarted")
            self._activate(link)
        elif self._is_preferred(live) and not self._is_preferred(link):
            link.close("duplicate connection", "duplicate connection")
        else:
            live.close("replaced", "replaced")
            self._activate(link)

    def _is_cooling_down(self, peer: PeerId) -> bool:
        return self._peers[peer].cooldown_until > self._loop.time()

    def _is_preferred(self, link: _ControlLink) -> bool:
        """Whether the member with the lower name dialed this connection."""
        return link.dialed == (self.endpoint.me < link.peer)

    def _activate(self, link: _ControlLink) -> None:
        self._live[link.peer] = link
        self._last_errors.pop(link.peer, None)
        self._peers[link.peer].connected.set()
        self._flush(link.peer)  # first, since a full queue would drop what ``on_peer`` sends
        if not link.is_temporary:
            self._on_peer(link.peer, True)

    def _drop(self, link: _ControlLink, reason: str, farewell: str = "") -> None:
        """Close a connection. If it was the live one, report its peer as disconnected."""
        if self._live.get(link.peer) is link:
            del self._live[link.peer]
            self._last_errors[link.peer] = reason
            self._peers[link.peer].connected.clear()
            if not link.is_temporary:
                self._on_peer(link.peer, False)
        link.close(reason, farewell)

    def _penalize(self, link: _ControlLink, fault: Fault | None, reason: str) -> None:
        """Report a protocol violation, disconnect the peer and start its cooldown."""
        self._peers[link.peer].cooldown_until = self._loop.time() + COOLDOWN_SECONDS
        self._last_errors[link.peer] = reason
        self._on_fault(link.peer, fault, reason)
        self._drop(link, reason, f"rejected: {reason}")

    def _on_link_lost(self, link: _ControlLink) -> None:
        self._links.discard(link)
        if self._live.get(link.peer) is link:
            self._drop(link, link.reason)
        elif link.peer not in self._live:
            self._last_errors[link.peer] = link.reason

    # Connection upkeep

    async def _keep_connected(self, peer: PeerId) -> None:
        """Dial a member whenever it is disconnected, with exponential backoff."""
        backoff, state = MIN_BACKOFF, self._peers[peer]
        if peer < self.endpoint.me:
            await _wait(state.connected, SECOND_DIALER_DELAY)
        while not self._closing:
            link = self._live.get(peer)
            if link is None:
                await self._dial(peer)
            else:
                await link.closed.wait()
                if self._loop.time() - link.created_at > MAX_BACKOFF:
                    backoff = MIN_BACKOFF
            if peer not in self._live:
                cooldown = state.cooldown_until - self._loop.time()
                await _wait(state.connected, max(cooldown, backoff * random.uniform(0.75, 1.25)))
                backoff = min(2 * backoff, MAX_BACKOFF)

    async def _deliver(self, peer: PeerId) -> None:
        """Dial a member that is not a neighbour, for as long as messages are waiting for it."""
        backoff, state = MIN_BACKOFF, self._peers[peer]
        while not (self._closing or state.outbox.is_empty(self._loop.time())):
            if peer not in self._live:
                await self._dial(peer)
            await asyncio.sleep(backoff)
            backoff = min(2 * backoff, MAX_BACKOFF)

    async def _dial(self, peer: PeerId) -> None:
        """Dial once, and wait until the peer is live or the connection is gone."""
        try:
            link = await self.endpoint.dial(peer, CONTROL, partial(self._new_link, dialed=True))
        except UnreachableError as error:
            self._last_errors[peer] = str(error)
            return
        events = cast(_ControlLink, link).closed, self._peers[peer].connected
        waits = [self._loop.create_task(event.wait()) for event in events]
        try:
            await asyncio.wait(waits, timeout=IDLE_SECONDS, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for wait in waits:
                wait.cancel()

    def _sweep(self) -> None:
        """Send heartbeats, and abort connections that have been silent for too long."""
        now = self._loop.time()
        for link in list(self._links):
            if now - link.last_read > IDLE_SECONDS:
                link.abort(f"the peer was silent for {IDLE_SECONDS:g} s")
            elif link.is_temporary and link.dialed and now - link.created_at > TEMPORARY_SECONDS:
                self._drop(link, "expired", "expired")
            elif now - link.last_write >= HEARTBEAT_SECONDS and link.writable:
                link.write(frame(PING))
        self._sweeper = self._loop.call_later(HEARTBEAT_SECONDS, self._sweep)


def _message_frame(message: bytes) -> bytes:
    if len(message) > MAX_CONTROL_BYTES:
        raise MisuseError(f"message of {len(message)} bytes exceeds {MAX_CONTROL_BYTES}")
    return frame(MESSAGE, message)


async def _wait(event: asyncio.Event, seconds: float) -> None:
    """Wait for an event for at most ``seconds``."""
    if seconds > 0:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await event.wait()
