"""Connections to members that only dial out: call-backs, and tunnels through a relay.

Such a member keeps a control connection to every validator, and these act as its relays
unless the run has dedicated ones (``relay/``).

- *Call-back.* A peer with an address and a control connection to the member asks it to call back.
  The member dials ``ANSWER``, and then treats that socket as one that it has accepted.
- *Tunnel.* Any other peer dials a relay's ``TUNNEL`` service and names the member. The relay gets a
  call-back from it, and copies bytes between the two sockets.

Either way the caller gets a plain socket, on which it runs the usual handshake with the member. A
relay can therefore delay or cut a tunnel, but cannot read or alter it. Each tunnel to a member uses
the next relay in turn, so Byzantine relays only cost time.
"""

from __future__ import annotations

import asyncio
import random
import socket
from collections import Counter, defaultdict, deque
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress

from torchbft.net.challenge import NAME_BYTES
from torchbft.net.framing import recv_exactly
from torchbft.net.sockets import splice
from torchbft.net.tasks import TaskSet
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.ids import PeerId

ANSWER, TUNNEL = 5, 6
"""Service numbers in the preamble. Both are authenticated by ``challenge.py``."""

CALL_SECONDS = 5.0
"""Timeout for a call-back, which takes three round trips."""

RELAYED_CALL_SECONDS = 15.0
"""The same in a run with relays, where the member may have to try several routes."""

TUNNELS_PER_MEMBER = 16
"""Tunnels that one member may have open at a relay. It spreads them over all relays."""

ANSWERS_PER_MEMBER = 32
"""Call-backs in progress for one caller."""

CONNECTED = b"\1"
"""The relay's reply once the other member has called back."""

Dial = Callable[[PeerId, int], Awaitable[socket.socket]]
"""Returns a socket to a member's service, after the challenge."""


class Tunnels:
    """All three roles of one peer: caller, relay and the member that is called.

    Args:
        dial: Connects to a member that has an address.
        accept: Treats a socket to a member as an inbound connection.
        relays: Returns the members that may serve as relays.

    Attributes:
        connected: Returns the members with a control connection. Set by the control channel.
        request_call: Asks one of them to call back. Set by the control channel.
    """

    def __init__(
        self,
        dial: Dial,
        accept: Callable[[socket.socket, str], None],
        relays: Callable[[], Sequence[PeerId]],
    ) -> None:
        self._dial, self._accept, self._relays = dial, accept, relays
        self.connected: Callable[[], Collection[PeerId]] = tuple
        self.request_call: Callable[[PeerId], None] = lambda peer: None
        self._waiting: defaultdict[PeerId, deque[asyncio.Future[socket.socket]]] = defaultdict(
            deque
        )
        self._turns: defaultdict[PeerId, int] = defaultdict(lambda: random.getrandbits(16))
        self._relaying: Counter[PeerId] = Counter()
        self._answering: Counter[PeerId] = Counter()
        self.tasks = TaskSet()

    async def call(self, peer: PeerId, *, has_relays: bool = False) -> socket.socket:
        """Return the socket on which a member has called back. Raises OSError."""
        if peer not in self.connected():
            raise OSError("it has no address, and has not dialed us")
        answer: asyncio.Future[socket.socket] = asyncio.get_running_loop().create_future()
        self._waiting[peer].append(answer)
        self.request_call(peer)
        try:
            async with asyncio.timeout(RELAYED_CALL_SECONDS if has_relays else CALL_SECONDS):
                return await answer
        except BaseException:
            if answer in self._waiting[peer]:
                self._waiting[peer].remove(answer)
            elif not answer.cancelled():
                answer.result().close()
            raise

    async def through_relay(self, peer: PeerId) -> socket.socket:
        """Return a socket to a member through the next relay. Raises OSError, DecodeError."""
        connected = self.connected()
        relays = [name for name in self._relays() if name in connected]
        if not relays:
            raise OSError("it has no address, and no relay is connected")
        self._turns[peer] += 1
        sock = await self._dial(relays[self._turns[peer] % len(relays)], TUNNEL)
        try:
            async with asyncio.timeout(2 * CALL_SECONDS):
                name = peer.encode().ljust(NAME_BYTES, b"\0")
                await asyncio.get_running_loop().sock_sendall(sock, name)
                await recv_exactly(sock, len(CONNECTED))
        except BaseException:
            sock.close()
            raise
        return sock

    def is_calling(self, peer: PeerId) -> bool:
        """Return whether a call-back from a member is expected."""
        return bool(self._waiting.get(peer))

    def on_call(self, caller: PeerId) -> None:
        """Call back a member that asked for it."""
        if self._answering[caller] < ANSWERS_PER_MEMBER:
            self._answering[caller] += 1
            self.tasks.spawn(self._answer(caller))

    async def admit(self, sock: socket.socket, peer: PeerId, service: int) -> None:
        """Take over an authenticated connection. If this raises, the caller closes the socket."""
        if service == ANSWER:
            waiting = self._waiting[peer]
            while waiting:
                if not (answer := waiting.popleft()).done():
                    answer.set_result(sock)
                    return
            raise DecodeError("nobody asked for this call-back", code="service-unavailable")
        name = (await recv_exactly(sock, NAME_BYTES)).rstrip(b"\0").decode("ascii", "replace")
        if self._relaying[peer] >= TUNNELS_PER_MEMBER:
            raise DecodeError(f"{peer} has too many tunnels", code="rate-limited")
        self._relaying[peer] += 1

        def closed(_: object) -> None:
            sock.close()
            self._relaying[peer] -= 1

        self.tasks.spawn(self._relay(sock, PeerId(name))).add_done_callback(closed)

    async def _answer(self, caller: PeerId) -> None:
        try:
            self._accept(await self._dial(caller, ANSWER), caller)
        except OSError, DecodeError:
            pass  # the caller times out, and reports that
        finally:
            self._answering[caller] -= 1

    async def _relay(self, near: socket.socket, target: PeerId) -> None:
        """Copy bytes between a socket and a call-back of ``target`` until either closes."""
        with suppress(OSError), await self.call(target) as far:
            await asyncio.get_running_loop().sock_sendall(near, CONNECTED)
            await splice(near, far)
