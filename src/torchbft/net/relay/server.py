"""The relay: it joins a caller's WebSocket to that of the member who answers. It dials nobody.

A key may *listen* if it is a founder's, is in a run file that a founder has signed, or is vouched
for by such a member. Anyone may ask for a tunnel, but gets one only if the listener answers.

Each connection is charged to whoever vouched for its key; see ``accounts``.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
import ssl
from collections import Counter
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus
from typing import Annotated, Any

import msgspec
from websockets.asyncio.server import Server, ServerConnection, serve
from websockets.http11 import Request, Response

from torchbft.net.metering import BBR, set_congestion_control
from torchbft.net.relay import messages
from torchbft.net.relay.accounts import ANONYMOUS, Account, RelayAccounts
from torchbft.net.relay.guard import GuardedConnection
from torchbft.net.relay.messages import STEP_SECONDS, RelayResult, receive, receive_bytes
from torchbft.net.tasks import TaskSet
from torchbft.primitives import wire
from torchbft.primitives.keys import verify
from torchbft.primitives.runspec import MAX_ROSTER, SIGN_DOMAIN, run_id_of

IDLE_SECONDS = 60.0
"""A client that sends nothing for so long is gone. A live one reports or pings far more often."""
REMEMBERED_KEYS = 4 * MAX_ROSTER
"""Members of earlier runs, per founder. They may continue a run without any founder."""

_Accounts = RelayAccounts[ServerConnection]


class _ListedMember(msgspec.Struct):
    identity: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-fA-F]{64}\Z")]


class _ListedRun(msgspec.Struct):
    """What a relay reads of a run file."""

    members: Annotated[list[_ListedMember], msgspec.Meta(max_length=MAX_ROSTER)]


def _listed_keys(run: bytes) -> set[bytes]:
    try:
        members = msgspec.msgpack.decode(run, type=_ListedRun).members
    except msgspec.DecodeError, RecursionError, ValueError:
        return set()
    return {bytes.fromhex(member.identity) for member in members}


def _charge(accounts: _Accounts, connection: ServerConnection, account: Account) -> None:
    if connection.transport.is_closing():
        return
    if account != ANONYMOUS and isinstance(connection, GuardedConnection):
        connection.admit()
    if (evicted := accounts.charge(connection, account)) is not None:
        evicted.transport.abort()


class _ChargedConnection(GuardedConnection, ServerConnection):
    """Counts against the limits from before its HTTP request."""

    def __init__(self, accounts: _Accounts, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._accounts = accounts

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        with suppress(OSError):
            transport.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        _charge(self._accounts, self, ANONYMOUS)

    def connection_lost(self, exc: Exception | None) -> None:
        self._accounts.release(self)
        super().connection_lost(exc)


@dataclass
class _Listener:
    """A member that takes calls. Only one that ``is_listed`` in a run file can vouch."""

    connection: ServerConnection
    account: Account
    is_listed: bool
    vouched: frozenset[bytes] = frozenset()
    tunnels: Counter[bytes] = field(default_factory=Counter)
    calls: dict[bytes, asyncio.Future[ServerConnection | None]] = field(default_factory=dict)

    def account_of_guest(self, key: bytes) -> Account:
        """Its guests share one branch, so that they cannot crowd out its own connections."""
        return (*self.account, b"guests", key)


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
        self._runs: dict[bytes, dict[bytes, bytes]] = {founder: {} for founder in founders}
        """By founder and key, the id of the latest run in which it has listed that key."""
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

    def _shown_accounts(self, key: bytes, request: messages.Listen) -> list[Account]:
        """Remember the run that a key shows, and return the accounts that it has in that run."""
        run_id = run_id_of(request.run)
        signers = [
            signer
            for signer, signature in dict(request.signatures).items()
            if signer in self._runs and verify(signer, SIGN_DOMAIN, run_id, signature)
        ]
        listed = _listed_keys(request.run) if signers else set()
        for signer in signers:
            older = [entry for entry in self._runs[signer].items() if entry[0] not in listed]
            self._runs[signer] = dict(older[-REMEMBERED_KEYS:]) | dict.fromkeys(listed, run_id)
        if key in self._runs:
            return [(key, run_id, key)]
        return [(signer, run_id, key) for signer in signers if key in listed]

    def _remembered_accounts(self, key: bytes) -> list[Account]:
        if key in self._runs:
            return [(key, self._runs[key].get(key, b""), key)]
        return [(founder, runs[key], key) for founder, runs in self._runs.items() if key in runs]

    async def _listen(
        self, connection: ServerConnection, key: bytes, request: messages.Listen
    ) -> None:
        shown = self._shown_accounts(key, request)
        own = self._remembered_accounts(key)
        vouched = (x.account_of_guest(key) for x in self._listeners.values() if key in x.vouched)
        # Any founder can list a key in an invented run, so that alone must not decide.
        accounts = shown or [*own, *vouched]
        if (account := min(accounts, key=self._accounts.load, default=None)) is None:
            return await _reply(connection, RelayResult.NOT_SERVED)
        _charge(self._accounts, connection, account)
        await _reply(connection, RelayResult.OK)
        if request.is_test:
            async with asyncio.timeout(STEP_SECONDS):
                return await connection.wait_closed()
        if key in self._listeners:  # the member has restarted
            self._listeners[key].connection.transport.abort()
        listener = self._listeners[key] = _Listener(connection, account, is_listed=bool(own))
        self._on_member(key, True)
        try:
            await TaskSet.race(self._follow(listener), _ping(connection))
        finally:
            if self._listeners.get(key) is listener:
                del self._listeners[key]
                self._on_member(key, False)

    async def _follow(self, listener: _Listener) -> None:
        while True:
            message = await receive(listener.connection, messages.Vouch | messages.Decline)
            if isinstance(message, messages.Decline):
                _settle(listener, message.ticket, None)
            elif listener.is_listed:
                listener.vouched = frozenset(message.members)

    async def _dial(self, near: ServerConnection, caller: bytes, member: bytes) -> None:
        if (listener := self._listeners.get(member)) is None:
            return await _reply(near, RelayResult.ABSENT)
        if listener.tunnels[caller] >= messages.TUNNELS_PER_PAIR:
            return await _reply(near, RelayResult.BUSY)
        known = self._listeners.get(caller)
        own = [known.account] if known else self._remembered_accounts(caller)
        account = min(own, key=self._accounts.load, default=listener.account_of_guest(caller))
        if own:
            _charge(self._accounts, near, account)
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
                _charge(self._accounts, end, account)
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
