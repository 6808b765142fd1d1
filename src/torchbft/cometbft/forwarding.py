"""Carry CometBFT's connections where it cannot dial by itself: through relays, or through a proxy.

CometBFT gets a loopback port in place of such a member's address. In a run with relays, the node
passes each connection on to the other member's node, and that one to its own CometBFT.
"""

from __future__ import annotations

import asyncio
import socket
from collections import defaultdict
from contextlib import suppress
from dataclasses import replace

from torchbft.cometbft.address_book import PeerAddress
from torchbft.net.endpoint import LEDGER_SERVICE, Endpoint
from torchbft.net.ports import free_ports
from torchbft.net.proxy import proxy_for
from torchbft.net.relay.client import RelayClient
from torchbft.net.sockets import connect_directly, splice
from torchbft.net.tasks import TaskSet
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import RunSpec

LOOPBACK = "127.0.0.1"
CONNECTIONS_PER_PEER = 8
RELAY_TEST_SECONDS = 3.0


class LedgerForwarder:
    """The ports of one member's CometBFT.

    Args:
        endpoint: The node's endpoint.
        listen: The address that the user has chosen for CometBFT, if any.
    """

    def __init__(self, endpoint: Endpoint, listen: tuple[str, int] | None) -> None:
        self.routes = endpoint.routes
        self._endpoint = endpoint
        self._listen = listen
        self._peers: dict[PeerId, PeerAddress] = {}
        self._ports: dict[PeerId, int] = {}
        self._acceptors = TaskSet()
        self._connections = defaultdict[PeerId, TaskSet](TaskSet)
        if self.routes.relays and endpoint.roster[endpoint.me].validator:
            self._listen = LOOPBACK, free_ports(1)[0]
            endpoint.on_ledger = lambda sock, peer: self._spawn(sock, peer, is_inbound=True)

    def localize(self, peer: PeerAddress) -> PeerAddress:
        """Return a member's entry with the address that this CometBFT has to use for it."""
        if peer.name == self._endpoint.me:
            return replace(peer, local=self._listen)
        is_proxied = peer.host and proxy_for(*peer.ledger_address)
        if self._endpoint.must_dial_us(peer.name) or not (self.routes.relays or is_proxied):
            return peer
        self._peers[peer.name] = peer
        if peer.name not in self._ports:
            listener = socket.create_server((LOOPBACK, 0))
            listener.setblocking(False)
            self._ports[peer.name] = listener.getsockname()[1]
            task = self._acceptors.spawn(self._accept(listener, peer.name))
            task.add_done_callback(lambda _: listener.close())
        return replace(peer, local=(LOOPBACK, self._ports[peer.name]))

    async def relayed_round_trip(self, run: RunSpec) -> float:
        """Estimate the round-trip time to a member, as twice that to the nearest relay."""

        async def test(relay: RelayClient) -> float:
            async with asyncio.timeout(RELAY_TEST_SECONDS):
                return await relay.test(run)

        tests = (test(relay) for relay in self.routes.relays)
        results = await asyncio.gather(*tests, return_exceptions=True)
        return 2 * min((result for result in results if isinstance(result, float)), default=0.0)

    async def close(self) -> None:
        """Close the ports and their connections."""
        self._endpoint.on_ledger = None
        await self._acceptors.cancel()
        for tasks in self._connections.values():
            await tasks.cancel()

    async def _accept(self, listener: socket.socket, peer: PeerId) -> None:
        while True:
            try:
                sock, _ = await asyncio.get_running_loop().sock_accept(listener)
                self._spawn(sock, peer, is_inbound=False)
            except OSError:  # out of descriptors
                await asyncio.sleep(1)

    def _spawn(self, sock: socket.socket, peer: PeerId, *, is_inbound: bool) -> None:
        tasks = self._connections[peer]
        if len(tasks) >= CONNECTIONS_PER_PEER:
            sock.close()
            return
        task = tasks.spawn(self._carry(sock, None if is_inbound else self._peers[peer]))
        task.add_done_callback(lambda _: sock.close())

    async def _carry(self, near: socket.socket, target: PeerAddress | None) -> None:
        with suppress(OSError, DecodeError), await self._connect(target) as far:
            await splice(near, far)

    async def _connect(self, target: PeerAddress | None) -> socket.socket:
        """Return a socket to another member's CometBFT, or with None to this member's."""
        if target is None:
            assert self._listen is not None, "only a run with relays has inbound connections"
            return await connect_directly(*self._listen)
        if self.routes.relays:
            return await self._endpoint.dial_with_challenge(target.name, LEDGER_SERVICE)
        identity = bytes.fromhex(target.identity)
        async with self.routes.connect(*target.ledger_address, identity, LEDGER_SERVICE) as sock:
            return sock
