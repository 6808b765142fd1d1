"""The relay: it joins a caller's WebSocket to that of the member who answers. It dials nobody.

A key may *listen* if it is a founder's, is in a run file that a founder has signed, or is vouched
for by such a member. Anyone may ask for a tunnel, but gets one only if the listener answers.

Each connection is charged to a key and to an *account*: that of a member, of a member's guests, or
of all strangers. When the relay is full, the key with the most connections in the largest account
loses one, so that neither many connections nor many keys crowd out the members.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
import ssl
from collections import Counter, defaultdict
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus
from typing import Any

import msgspec
from websockets.asyncio.server import Server, ServerConnection, serve
from websockets.http11 import Request, Response

from torchbft.net.metering import BBR, set_congestion_control
from torchbft.net.relay import messages
from torchbft.net.relay.guard import GuardedConnection
from torchbft.net.relay.messages import STEP_SECONDS, RelayResult, receive, receive_bytes
from torchbft.net.tasks import TaskSet
from torchbft.primitives import wire
from torchbft.primitives.keys import verify
from torchbft.primitives.runspec import SIGN_DOMAIN, run_id_of

IDLE_SECONDS = 60.0
"""A client that sends nothing for so long is gone. A live one reports or pings far more often."""
_STRANGERS = b""
"""The account of the connections that have not shown a right to be served."""


class _Accounts:
    """The open connections by account, oldest first, each with its key."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._held = defaultdict[bytes, dict[ServerConnection, bytes]](dict)
        self._owners: dict[ServerConnection, bytes] = {}

    def charge(self, connection: ServerConnection, account: bytes, key: bytes = b"") -> None:
        self.release(connection)
        if connection.transport.is_closing():
            return
        self._held[account][connection] = key
        if key and isinstance(connection, GuardedConnection):
            connection.admit()
        self._owners[connection] = account
        if len(self._owners) > self._limit:
            largest = max(self._held.values(), key=len)
            counts = Counter(largest.values())
            oldest = max(largest, key=lambda held: counts[largest[held]])
            self.release(oldest)
            oldest.transport.abort()

    def release(self, connection: ServerConnection) -> None:
        if connection in self._owners:
            del self._held[self._owners.pop(connection)][connection]


class _ChargedConnection(GuardedConnection, ServerConnection):
    """Counts against the limits from before its HTTP request."""

    def __init__(self, accounts: _Accounts, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._accounts = accounts

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        with suppress(OSError):
            transport.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._accounts.charge(self, _STRANGERS)

    def connection_lost(self, exc: Exception | None) -> None:
        self._accounts.release(self)
        super().connection_lost(exc)


@dataclass
class _Listener:
    """A member that takes calls. ``sponsor`` is itself, or the member that vouched for it."""

    connection: ServerConnection
    sponsor: bytes
    vouched: frozenset[bytes] = frozenset()
    tunnels: Counter[bytes] = field(default_factory=Counter)
    calls: dict[bytes, asyncio.Future[ServerConnection | None]] = field(default_factory=dict)


class RelayServer:
    """One relay.

    Args:
        url: The URL by which the members know it.
        founders: It serves the runs that one of these identity keys has signed.
        max_connections: A listening member takes one, and a tunnel two.
        on_member: Called with an identity key, and whether it has connected or disconnected.
    """

    def __init__(
        self,
        url: str,
        founders: Collection[bytes],
        max_connections: int,
        on_member: Callable[[bytes, bool], None] = lambda key, is_connected: None,
    ) -> None:
        self._url = url
        self._founders = frozenset(founders)
        self._members = set(founders)
        self._accounts = _Accounts(max_connections)
        self._listeners: dict[bytes, _Listener] = {}
        self._on_member = on_member

    async def serve(self, sock: socket.socket, tls: ssl.SSLContext | None = None) -> Server:
        """Accept connections on a listening socket, until the returned server is closed."""
        set_congestion_control(sock, BBR)
        create: Any = partial(_ChargedConnection, self._accounts)
        return await serve(
            self._handle,
            sock=sock,
            ssl=tls,
            create_connection=create,
            process_request=_answer_plain_request,
            server_header=None,
            **messages.SOCKET_OPTIONS,
        )

    async def _handle(self, connection: ServerConnection) -> None:
        challenge = secrets.token_bytes(32)
        with suppress(*messages.CONNECTION_ERRORS):
            async with asyncio.timeout(STEP_SECONDS):
                await connection.send(wire.encode(challenge))
                greeting: messages.Greeting = await receive(connection, messages.Greeting)
            request = greeting.request
            body = messages.signed_bytes(self._url, challenge, request)
            if not verify(greeting.key, messages.DOMAIN, body, greeting.signature):
                await _reply(connection, RelayResult.WRONG_URL)
            elif isinstance(request, messages.Listen):
                await self._listen(connection, greeting.key, request)
            elif isinstance(request, messages.Dial):
                await self._dial(connection, greeting.key, request.member)
            elif _settle(self._listeners.get(greeting.key), request.ticket, connection):
                await connection.wait_closed()  # the caller's task has taken it over

    def _sponsor(self, key: bytes, request: messages.Listen) -> bytes | None:
        """Return the member on whose account a key may listen, or None."""
        run_id = run_id_of(request.run)
        signatures = dict(request.signatures)
        signers = self._founders & signatures.keys()
        if any(verify(signer, SIGN_DOMAIN, run_id, signatures[signer]) for signer in signers):
            listed = msgspec.msgpack.decode(request.run)["members"]
            self._members.update(bytes.fromhex(member["identity"]) for member in listed)
        if key in self._members:
            return key
        sponsors = [other.sponsor for other in self._listeners.values() if key in other.vouched]
        return secrets.choice(sponsors) if sponsors else None

    def _account(self, key: bytes, sponsor: bytes) -> bytes:
        return key if key in self._members else b"guests of " + sponsor

    async def _listen(
        self, connection: ServerConnection, key: bytes, request: messages.Listen
    ) -> None:
        if (sponsor := self._sponsor(key, request)) is None:
            return await _reply(connection, RelayResult.NOT_SERVED)
        self._accounts.charge(connection, self._account(key, sponsor), key)
        await _reply(connection, RelayResult.OK)
        if request.is_test:
            async with asyncio.timeout(STEP_SECONDS):
                return await connection.wait_closed()
        if key in self._listeners:  # the member has restarted
            self._listeners[key].connection.transport.abort()
        listener = self._listeners[key] = _Listener(connection, sponsor)
        self._on_member(key, True)
        try:
            await TaskSet.race(self._follow(key, listener), _ping(connection))
        finally:
            if self._listeners.get(key) is listener:
                del self._listeners[key]
                self._on_member(key, False)

    async def _follow(self, key: bytes, listener: _Listener) -> None:
        while True:
            message = await receive(listener.connection, messages.Vouch | messages.Decline)
            if isinstance(message, messages.Decline):
                _settle(listener, message.ticket, None)
            elif key in self._members:
                listener.vouched = frozenset(message.members)

    async def _dial(self, near: ServerConnection, caller: bytes, member: bytes) -> None:
        if (listener := self._listeners.get(member)) is None:
            return await _reply(near, RelayResult.ABSENT)
        if listener.tunnels[caller] >= messages.TUNNELS_PER_PAIR:
            return await _reply(near, RelayResult.BUSY)
        if caller in self._members:
            self._accounts.charge(near, caller, caller)
        ticket = secrets.token_bytes(32)
        answer = listener.calls[ticket] = asyncio.get_running_loop().create_future()
        listener.tunnels[caller] += 1
        try:
            ring = _ring(listener, messages.Ring(caller, ticket))
            async with asyncio.timeout(STEP_SECONDS):
                await TaskSet.race(ring, near.wait_closed())
            if not answer.done() or (far := answer.result()) is None:
                return await _reply(near, RelayResult.DECLINED)
            for end in (near, far):
                self._accounts.charge(end, self._account(caller, listener.sponsor), caller)
                await _reply(end, RelayResult.OK)
            await TaskSet.race(self._forward(near, far), self._forward(far, near))
        finally:
            del listener.calls[ticket]
            listener.tunnels -= Counter([caller])
            if answer.done() and (far := answer.result()) is not None:
                await far.close()

    async def _forward(self, source: ServerConnection, sink: ServerConnection) -> None:
        while True:
            async with asyncio.timeout(IDLE_SECONDS):
                await sink.send(await receive_bytes(source))


async def _ring(listener: _Listener, ring: messages.Ring) -> None:
    await listener.connection.send(wire.encode(ring))
    await asyncio.wait([listener.calls[ring.ticket]])


def _settle(listener: _Listener | None, ticket: bytes, answer: ServerConnection | None) -> bool:
    """Answer or decline a call. Return whether it was still waiting."""
    call = listener.calls.get(ticket) if listener else None
    if call is None or call.done():
        return False
    call.set_result(answer)
    return True


async def _ping(connection: ServerConnection) -> None:
    while True:
        await asyncio.sleep(STEP_SECONDS)
        async with asyncio.timeout(IDLE_SECONDS):
            await (await connection.ping())


async def _reply(connection: ServerConnection, result: RelayResult) -> None:
    await connection.send(wire.encode(result))


def _answer_plain_request(connection: ServerConnection, request: Request) -> Response | None:
    """Answer a browser or a load balancer's health check."""
    if "Upgrade" in request.headers:
        return None
    return connection.respond(HTTPStatus.OK, "torchbft relay\n")
