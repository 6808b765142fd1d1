"""A member's or a guest's side of one relay: dial through it, and take the calls that it passes."""

from __future__ import annotations

import asyncio
import random
import socket
import ssl
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

from msgspec.structs import replace
from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import InvalidStatus

from torchbft.net import proxy
from torchbft.net.metering import TokenBucket
from torchbft.net.proxy import HopError
from torchbft.net.relay import messages
from torchbft.net.relay.guard import GuardedConnection
from torchbft.net.relay.messages import CONNECTION_ERRORS, STEP_SECONDS, RelayResult, receive
from torchbft.net.relay.pipe import RelayPipe
from torchbft.net.sockets import connect_directly, describe_failure
from torchbft.net.tasks import TaskSet
from torchbft.primitives import wire
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.relay_url import relay_address
from torchbft.primitives.runspec import RunSpec

PING_SECONDS = 2.0
RETRY_SECONDS = 2.0
MAX_REPORTED = 16
"""Different failures that are reported in one outage."""
_EXPIRED, _WRONG_HOST = (9, 10), (62, 64)
"""OpenSSL's codes for a certificate's dates, and for its names."""
ANSWERS_RATE = 2.0
ANSWERS_BURST = 32.0
"""Calls taken from one key at one relay. The relay could make them up."""

_REJECTIONS = {
    RelayResult.WRONG_URL: ("it was started with another URL", "use the same one everywhere"),
    RelayResult.NOT_SERVED: (
        "it does not serve this member",
        "a newcomer must first be admitted; otherwise start the relay with --run run.toml",
    ),
    RelayResult.ABSENT: ("the member is not connected to it", ""),
    RelayResult.DECLINED: ("the member does not know our key", ""),
    RelayResult.BUSY: ("we have too many tunnels to the member", ""),
}


class _GuardedClient(GuardedConnection, ClientConnection):
    pass


class RelayRejectedError(HopError):
    """A relay was reached, and has answered with a ``result`` other than OK."""

    def __init__(self, url: str, result: RelayResult) -> None:
        super().__init__(f"relay {url}", *_REJECTIONS[result])
        self.result = result


@dataclass(frozen=True)
class Callee:
    """The member for which a client takes calls.

    Attributes:
        run: Its run, which shows the relay that it is a member.
        members: Returns the identity keys of the current members.
        is_guest: Returns whether a key is that of a token.
        accept: Takes over a caller's socket. Also gets the relay's URL.
        notice: Takes a line for the user when a relay fails or is back.
    """

    run: RunSpec
    members: Callable[[], Collection[bytes]]
    is_guest: Callable[[bytes], bool]
    accept: Callable[[socket.socket, str], None]
    notice: Callable[[str], None]


class RelayClient:
    """Uses the relay at ``url`` as the holder of ``key``. Cancel ``tasks`` to close its tunnels.

    Attributes:
        failure: Why ``listen`` is not connected, with the remedy. Empty while it is.
    """

    def __init__(self, url: str, key: SigningKey, tasks: TaskSet) -> None:
        self.url = url
        self.failure = ""
        self._key = key
        self._tasks = tasks
        self._answers = defaultdict[bytes, TokenBucket](
            lambda: TokenBucket(ANSWERS_RATE, ANSWERS_BURST)
        )

    async def dial(self, member: bytes) -> socket.socket:
        """Return a socket to the member with this identity key. Raises HopError."""
        return await self._open_tunnel(messages.Dial(member), member)

    async def test(self, run: RunSpec) -> float:
        """Return the round-trip time. Raises HopError unless the relay serves this member."""
        request = replace(_listen_request(run), is_test=True)
        async with self._request(request) as connection, connection, asyncio.timeout(STEP_SECONDS):
            return await (await connection.ping())

    async def listen(self, callee: Callee) -> None:
        """Take calls until cancelled, and reconnect whenever that is necessary."""
        request = _listen_request(callee.run)
        reported: set[str] = set()
        while True:
            try:
                async with self._request(request) as connection:
                    connection.admit()
                    self.failure = ""
                    if reported:
                        callee.notice(f"relay {self.url}: connected")
                    await TaskSet.race(
                        self._take_calls(connection, callee),
                        _keep_alive(connection, callee, on_alive=reported.clear),
                    )
            except HopError as error:
                is_news = not self.failure or str(error) not in reported
                self.failure = f"{error}; trying again" + (error.hint and f" ({error.hint})")
                if is_news and len(reported) < MAX_REPORTED:
                    reported.add(str(error))
                    callee.notice(self.failure)
            await asyncio.sleep(RETRY_SECONDS * random.uniform(0.5, 1.5))

    async def _take_calls(self, connection: ClientConnection, callee: Callee) -> None:
        now = asyncio.get_running_loop().time
        while True:
            ring: messages.Ring = await receive(connection, messages.Ring)
            if ring.caller not in callee.members() and not callee.is_guest(ring.caller):
                await connection.send(wire.encode(messages.Decline(ring.ticket)))
            elif self._answers[ring.caller].try_spend(1.0, now()):
                self._tasks.spawn(self._answer(ring, callee))
            await asyncio.sleep(0.001)  # a flood of calls must leave time for votes

    async def _answer(self, ring: messages.Ring, callee: Callee) -> None:
        with suppress(HopError):  # the caller reports it
            sock = await self._open_tunnel(messages.Answer(ring.ticket), ring.caller)
            callee.accept(sock, self.url)

    async def _open_tunnel(self, request: messages.RelayRequest, other: bytes) -> socket.socket:
        async with self._request(request) as connection, asyncio.timeout(STEP_SECONDS):
            pipe = RelayPipe(connection, self._key, other)
            await pipe.open()
            connection.admit()
            inner, outer = socket.socketpair()
        inner.setblocking(False)
        outer.setblocking(False)

        def close(_: object) -> None:
            outer.close()
            connection.transport.abort()

        self._tasks.spawn(pipe.run(outer)).add_done_callback(close)
        return inner

    @asynccontextmanager
    async def _request(self, request: messages.RelayRequest) -> AsyncIterator[_GuardedClient]:
        """Yield a connection whose request was granted. It stays open unless the block raises."""
        connection = await self._connect()
        try:
            async with asyncio.timeout(STEP_SECONDS):
                challenge = await receive(connection, wire.Bytes32)
                body = messages.signed_bytes(self.url, challenge, request)
                signature = self._key.sign(messages.DOMAIN, body)
                greeting = messages.Greeting(self._key.public, signature, request)
                await connection.send(wire.encode(greeting))
                result = await receive(connection, RelayResult)
            if result != RelayResult.OK:
                raise RelayRejectedError(self.url, result)
            yield connection
        except BaseException as error:
            connection.transport.abort()
            if isinstance(error, HopError) or not isinstance(error, CONNECTION_ERRORS):
                raise
            cause = "timed out" if isinstance(error, TimeoutError) else "the connection broke"
            raise HopError(f"relay {self.url}", cause) from None

    async def _connect(self) -> _GuardedClient:
        host, port = relay_address(self.url)
        context = proxy.https_context() if self.url.startswith("https") else None
        if through := proxy.proxy_for(host, port):
            sock = await proxy.connect_through(through, host, port)
        else:
            try:
                sock = await connect_directly(host, port)
            except OSError as error:
                hint = "check that it is running; if this site needs a proxy, set HTTPS_PROXY"
                raise HopError(f"relay {self.url}", describe_failure(error), hint) from None
        uri = f"ws{self.url.removeprefix('http')}/"  # without the slash, nginx would redirect
        try:
            connection = await connect(
                uri,
                sock=sock,
                ssl=context,
                create_connection=_GuardedClient,
                **messages.SOCKET_OPTIONS,
            )
        except Exception as error:  # the library raises several unrelated types for bad headers
            raise _handshake_error(self.url, error) from None
        assert isinstance(connection, _GuardedClient)
        return connection


async def _keep_alive(
    connection: ClientConnection, callee: Callee, on_alive: Callable[[], None]
) -> None:
    """Keep the relay's list of members current. Raises TimeoutError if it stops responding."""
    vouched: tuple[bytes, ...] = ()
    while True:
        async with asyncio.timeout(STEP_SECONDS):
            if (members := tuple(callee.members())) != vouched:
                await connection.send(wire.encode(messages.Vouch(members)))
                vouched = members
            await (await connection.ping())
        await asyncio.sleep(PING_SECONDS)
        on_alive()


def _listen_request(run: RunSpec) -> messages.Listen:
    keys = {member.name: bytes.fromhex(member.identity) for member in run.members}
    signed = (item for item in run.signatures if item.member in keys)
    signatures = {keys[item.member]: bytes.fromhex(item.signature) for item in signed}
    return messages.Listen(run.hashed_bytes, tuple(signatures.items()))


def _handshake_error(url: str, error: Exception) -> HopError:
    if isinstance(error, ssl.SSLCertVerificationError):
        hint = "if a proxy inspects TLS, set SSL_CERT_FILE to your organisation's authority"
        if error.verify_code in _EXPIRED:
            hint = "have the relay's operator renew it, and check this machine's clock"
        elif error.verify_code in _WRONG_HOST:
            hint = "the relay needs a certificate for the host in its URL"
        return HopError(f"certificate of {url}", error.verify_message, hint)
    if isinstance(error, ssl.SSLError):
        hint = "the relay needs --certificate, or a web server in front of it"
        return HopError(f"TLS to {url}", "the handshake failed", hint)
    hint = "check the URL, and that each proxy and web server on the way allows WebSocket upgrades"
    if isinstance(error.__context__, InvalidStatus):  # a redirect, which is not followed
        error = error.__context__
    if not isinstance(error, InvalidStatus):
        return HopError(f"WebSocket to {url}", "no valid answer", hint)
    status = error.response.status_code
    if status // 100 == 3:
        cause = proxy.describe_redirect(status, "".join(error.response.headers.get_all("Location")))
        hint = "use the relay's final URL; if that is a sign-in page, have the relay exempted"
        return HopError(f"WebSocket to {url}", cause, hint)
    if status == 401:
        hint = "remove the login from the relay's web server; members authenticate with their keys"
        return HopError(f"WebSocket to {url}", "it asks for a password (HTTP 401)", hint)
    if status >= 500:
        hint = "check that torchbft relay is running behind its web server"
    return HopError(f"WebSocket to {url}", f"HTTP {status}", hint)
