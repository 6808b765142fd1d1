"""The ways to reach a member, in order of preference: directly, by the proxy, and by each relay."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial

from torchbft.net import proxy
from torchbft.net.metering import BBR
from torchbft.net.relay.client import Callee, RelayClient
from torchbft.net.sockets import Attempt, AttemptsError, connect_directly, first_connected
from torchbft.net.tasks import TaskSet
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.relay_url import parse_relay_urls

RELAYS_VARIABLE = "TORCHBFT_RELAYS"
"""Replaces the relays of a run that has some, with URLs separated by commas."""
DIRECT = "directly"
PROXIED = "through the proxy"
PENALTY_SECONDS = 60.0
"""How long a route is tried last after it connected, but did not lead to the member."""


class Routes:
    """Opens connections for the holder of ``key``. Close it before its event loop ends.

    Args:
        key: Authenticates at the relays.
        relays: Their URLs.
        congestion: The TCP congestion control of direct connections.

    Attributes:
        relays: A client for each relay.
        taken: By identity key, the last route that connected: ``DIRECT``, ``PROXIED`` or a URL.
    """

    def __init__(self, key: SigningKey, relays: Sequence[str] = (), congestion: str = BBR) -> None:
        urls = parse_relay_urls(relays, "relays")
        if urls and (chosen := os.environ.get(RELAYS_VARIABLE, "").replace(",", " ").split()):
            urls = parse_relay_urls(chosen, RELAYS_VARIABLE)
        self._tasks = TaskSet()
        self._congestion = congestion
        self._failed_at: dict[tuple[bytes, str], float] = {}
        self._used_at: dict[tuple[bytes, int, str], float] = {}
        self.relays = [RelayClient(url, key, self._tasks) for url in urls]
        self.taken: dict[bytes, str] = {}

    def listen(self, callee: Callee) -> None:
        """Take calls at every relay."""
        for relay in self.relays:
            self._tasks.spawn(relay.listen(callee))

    async def close(self) -> None:
        """Close all connections to relays. New ones may be opened afterwards."""
        await self._tasks.cancel()

    @asynccontextmanager
    async def connect(
        self, host: str, port: int, member: bytes, service: int
    ) -> AsyncIterator[socket.socket]:
        """Yield a socket for a handshake. It stays open unless the block raises.

        Connections are long-lived, so a new one for the same service suggests that the last relay
        has cut it or held it up. The relays therefore take turns.

        Args:
            host: The member's host, or empty if it has none.
            port: Its port.
            member: Its identity key.
            service: The service number, as in the preamble.

        Raises:
            OSError: No route connects.
        """
        attempts = self._attempts(host, port, member, service)
        if not attempts:
            raise OSError("it has no address")
        forgiven = time.monotonic() - PENALTY_SECONDS
        failed_at = {name: self._failed_at.get((member, name), forgiven) for name in attempts}
        names = sorted(attempts, key=lambda name: max(failed_at[name], forgiven))
        # A relay that was replaced so soon must not win again only because it answers quickly.
        urls = {relay.url for relay in self.relays}
        last_resorts = [
            index
            for index, name in enumerate(names)
            if {name, names[index - 1]} <= urls
            and self._used_at.get((member, service, name), forgiven) > forgiven
        ]
        try:
            index, sock = await first_connected([attempts[name] for name in names], last_resorts)
        except AttemptsError as failure:
            raise (failure if len(names) > 1 else failure.errors[0]) from None
        route = self.taken[member] = names[index]
        self._used_at[member, service, route] = time.monotonic()
        try:
            yield sock
        except BaseException:
            self._failed_at[member, route] = time.monotonic()
            sock.close()
            raise

    def _attempts(self, host: str, port: int, member: bytes, service: int) -> dict[str, Attempt]:
        attempts: dict[str, Attempt] = {}
        if host:
            attempts[DIRECT] = partial(connect_directly, host, port, self._congestion)
            if through := proxy.proxy_for(host, port):
                attempts[PROXIED] = partial(proxy.connect_through, through, host, port)
        relays = sorted(self.relays, key=lambda x: self._used_at.get((member, service, x.url), 0))
        return attempts | {relay.url: partial(relay.dial, member) for relay in relays}
