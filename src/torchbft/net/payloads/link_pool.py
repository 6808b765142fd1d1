"""A peer's payload connections: dialing on demand, limits per peer, and cooldown after a fault."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import cast

from torchbft.net.aead import SessionKeys
from torchbft.net.endpoint import Endpoint, UnreachableError
from torchbft.net.metering import PeerQuota
from torchbft.net.payloads.buffer_pool import BufferPool
from torchbft.net.payloads.connection import PayloadLink
from torchbft.net.tasks import TaskSet
from torchbft.primitives.evidence import Fault
from torchbft.primitives.ids import PeerId
from torchbft.primitives.wire import Wire

LINKS_PER_PEER = 4
"""One dial per direction, before and after a restart. Beyond that, the oldest is closed."""

COOLDOWN_SECONDS = 5.0
"""How long a peer stays disconnected after violating the protocol."""

IDLE_SECONDS = 30.0
"""An unused link to a member that is not a neighbour is closed, since it may occupy a relay."""


class LinkPool:
    """Accepts, dials and tracks the ``PayloadLink`` objects of one data plane.

    Attributes:
        limits: The size limit of each frame kind. The data plane keeps it current.
        quotas: Each peer's budgets. They are never discarded, because the peer may reconnect.
        by_peer: The open links, oldest first.
        tasks: The background tasks of the whole data plane. ``close`` cancels them.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        service: str,
        on_message: Callable[[PayloadLink, Wire], None],
        on_lost: Callable[[PayloadLink], None],
        on_fault: Callable[[PeerId, Fault, str], None],
    ) -> None:
        self._endpoint, self._service = endpoint, service
        self.on_message, self._on_lost, self.on_fault = on_message, on_lost, on_fault
        self.is_neighbour = endpoint.is_neighbour
        self.meter, self.buffers = endpoint.meter, BufferPool()
        self.limits: dict[int, int] = {}
        self.quotas: dict[PeerId, PeerQuota] = {}
        self.by_peer: dict[PeerId, list[PayloadLink]] = {}
        self.tasks, self.closed = TaskSet(), False
        self._dials: dict[PeerId, asyncio.Task[asyncio.BaseProtocol]] = {}
        self._cooldowns: dict[PeerId, float] = {}
        endpoint.serve(service, self._new_link)

    async def connect(self, peer: PeerId) -> PayloadLink:
        """Return the newest open link to a peer, dialing if necessary. Raises UnreachableError."""
        if self._is_cooling_down(peer):
            raise UnreachableError(f"{peer} recently violated the protocol")
        if links := [link for link in self.by_peer.get(peer, ()) if not link.reason]:
            return links[-1]
        if peer not in self._dials:
            dial = self._endpoint.dial(peer, self._service, self._new_link)
            self._dials[peer] = self.tasks.spawn(dial)
            self._dials[peer].add_done_callback(partial(self._on_dialed, peer))
        link = cast(PayloadLink, await asyncio.shield(self._dials[peer]))
        if link.reason:
            raise UnreachableError(link.reason)
        return link

    def add(self, link: PayloadLink) -> None:
        """Register a link that is ready for use."""
        links = self.by_peer.setdefault(link.peer, [])
        links.append(link)
        if len(links) > LINKS_PER_PEER:
            links[0].abort("too many connections")
        if not self.is_neighbour(link.peer):
            self.tasks.spawn(_close_when_idle(link))

    def remove(self, link: PayloadLink) -> None:
        """Unregister a link whose connection ended."""
        if link in self.by_peer.get(link.peer, ()):
            self.by_peer[link.peer].remove(link)
        self._on_lost(link)

    def penalize(self, link: PayloadLink, fault: Fault, reason: str) -> None:
        """Report a protocol violation, abort the link and start the peer's cooldown."""
        self._cooldowns[link.peer] = asyncio.get_running_loop().time() + COOLDOWN_SECONDS
        self.on_fault(link.peer, fault, reason)
        link.abort(reason)

    def disconnect(self, peer: PeerId) -> None:
        """Abort all links to a peer."""
        for link in list(self.by_peer.get(peer, ())):
            link.abort("disconnected")

    async def close(self) -> None:
        """Cancel the tasks, abort all links and reject new ones."""
        self.closed = True
        await self.tasks.cancel()
        for peer in list(self.by_peer):
            self.disconnect(peer)

    def _is_cooling_down(self, peer: PeerId) -> bool:
        return self._cooldowns.get(peer, 0.0) > asyncio.get_running_loop().time()

    def _new_link(self, peer: PeerId, keys: SessionKeys | None = None) -> PayloadLink | None:
        return None if self.closed or self._is_cooling_down(peer) else PayloadLink(self, peer, keys)

    def _on_dialed(self, peer: PeerId, dial: asyncio.Task[asyncio.BaseProtocol]) -> None:
        del self._dials[peer]
        if not dial.cancelled():
            dial.exception()  # mark it as retrieved: all waiters may have been cancelled


async def _close_when_idle(link: PayloadLink) -> None:
    moved = -1
    while moved != link.bytes_moved:
        moved = link.bytes_moved
        await asyncio.sleep(IDLE_SECONDS)
    if not link.reason:
        link.abort("idle")
