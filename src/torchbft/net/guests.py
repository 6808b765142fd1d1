"""One query and one reply between a member and a guest, which is not in the roster yet.

::

    guest -> member    preamble (``preamble.py``), signed by the guest key
                       mutual TLS 1.3 (``tls.py``) between the guest key and the member's identity
    guest -> member    one frame: the query
    member -> guest    one frame: the reply

The member listens on its node's port or at the run's relays, and the guest only dials. A connection
from a key that the member did not issue is closed before any cryptography, and a guest can reach no
other service.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import Sequence
from typing import Protocol

from torchbft.net.admission import HandshakeLimiters
from torchbft.net.framing import HEADER, check_header, frame
from torchbft.net.preamble import (
    GUEST_SERVICE,
    MAGIC,
    PUBLIC_KEY_BYTES,
    PreambleReader,
    encode_preamble,
)
from torchbft.net.relay.client import RelayRejectedError
from torchbft.net.relay.messages import RelayResult
from torchbft.net.routes import Routes
from torchbft.net.sockets import AttemptsError
from torchbft.net.tasks import TaskSet
from torchbft.net.tls import client_context, server_context
from torchbft.primitives.errors import DecodeError, TorchbftError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import MAX_RUN_FILE_BYTES

PROTOCOL = "torchbft-guest/1"
QUERY, REPLY = 1, 2
MAX_QUERY_BYTES = 16 * 1024
MAX_REPLY_BYTES = MAX_RUN_FILE_BYTES + 64 * 1024
EXCHANGE_SECONDS = 30.0
"""Timeout of a whole exchange. It covers the largest run file on a slow link."""
_MEMBER, _GUEST = PeerId("member"), PeerId("guest")
"""The names in the certificates. Only the keys are trusted."""

logger = logging.getLogger(__name__)


class GuestRejectedError(TorchbftError):
    """The other side accepted the connection, but did not complete the handshake."""

    code = "guest-rejected"


class GuestHandler(Protocol):
    """Decides who is a guest, and what to reply."""

    def is_guest(self, public: bytes) -> bool:
        """Return whether this member issued a guest key. Called for unauthenticated input."""

    def answer(self, public: bytes, query: bytes) -> bytes:
        """Return the reply to an authenticated guest."""


class GuestServer:
    """Serves the connections that an ``Endpoint`` passes to ``accept``.

    Args:
        key: This member's identity key.
        handler: Answers the queries.
    """

    def __init__(self, key: SigningKey, handler: GuestHandler) -> None:
        self._key, self._handler = key, handler
        self._limiters, self._tasks = HandshakeLimiters(), TaskSet()
        self._guests: dict[bytes, tuple[PreambleReader, ssl.SSLContext]] = {}

    def accept(self, sock: socket.socket, preamble: bytes, host: str) -> None:
        """Take over a connection. Raises DecodeError, leaving it open, if it is not a guest's."""
        public = preamble[len(MAGIC) + 1 :][:PUBLIC_KEY_BYTES]
        if public not in self._guests:
            if not self._handler.is_guest(public):
                raise DecodeError("the peer's key is not in the roster", code="not-a-member")
            context = server_context(_MEMBER, self._key, {_GUEST: public}, [PROTOCOL])
            self._guests[public] = PreambleReader(self._key.public, frozenset([public])), context
        self._guests[public][0].read(preamble)
        task = self._tasks.spawn(self._serve(sock, public, host))
        task.add_done_callback(lambda _: sock.close())
        self._limiters.of(host).add(task)

    async def close(self) -> None:
        """Drop all connections."""
        await self._tasks.cancel()

    async def _serve(self, sock: socket.socket, public: bytes, host: str) -> None:
        loop, reader = asyncio.get_running_loop(), asyncio.StreamReader()
        transport = None
        try:
            self._limiters.of(host).claim(public, host)
            async with asyncio.timeout(EXCHANGE_SECONDS):
                transport, _ = await loop.connect_accepted_socket(
                    lambda: asyncio.StreamReaderProtocol(reader),
                    sock.dup(),  # the transport closes its own copy, later than this task ends
                    ssl=self._guests[public][1],
                )
                self._limiters.of(host).trust(public, host)
                query = await _read_frame(reader, QUERY, MAX_QUERY_BYTES)
                transport.write(frame(REPLY, self._handler.answer(public, query)))
                await reader.read(1)  # the guest closes once it has the reply
        except (OSError, EOFError, DecodeError) as error:
            logger.debug("dropped a guest at %s: %r", host, error)
        finally:
            if transport is not None:
                transport.abort()


class GuestClient:
    """Sends queries to one member.

    Args:
        key: The guest key.
        host: The member's host.
        port: Its node's port.
        member: Its public identity key.
        relays: The URLs of the relays at which it takes calls.
    """

    def __init__(
        self, key: SigningKey, host: str, port: int, member: bytes, relays: Sequence[str] = ()
    ) -> None:
        self._target = host, port, member
        self._routes = Routes(key, relays)
        self._preamble = encode_preamble(key, member, GUEST_SERVICE)
        self._context = client_context(_GUEST, key, {_MEMBER: member}, PROTOCOL)

    async def ask(self, query: bytes) -> bytes:
        """Return the member's reply.

        Raises:
            OSError: The member cannot be reached, or the connection broke.
            GuestRejectedError: The listener does not know the guest key, or has another identity.
            DecodeError: The reply is malformed or too large.
        """
        try:
            async with self._routes.connect(*self._target, GUEST_SERVICE) as sock:
                with sock:
                    return await self._exchange(sock.dup(), query)
        except OSError as failure:
            errors = failure.errors if isinstance(failure, AttemptsError) else [failure]
            results = [x.result for x in errors if isinstance(x, RelayRejectedError)]
            if RelayResult.DECLINED in results:
                raise GuestRejectedError("it declined the call") from None
            raise
        finally:
            await self._routes.close()

    async def _exchange(self, sock: socket.socket, query: bytes) -> bytes:
        reader, writer = await asyncio.open_connection(sock=sock)
        try:
            async with asyncio.timeout(EXCHANGE_SECONDS):
                writer.write(self._preamble)
                try:
                    await writer.start_tls(self._context, server_hostname="torchbft")
                except ConnectionError, ssl.SSLError:
                    raise GuestRejectedError("it rejected the handshake") from None
                writer.write(frame(QUERY, query))
                return await _read_frame(reader, REPLY, MAX_REPLY_BYTES)
        except EOFError:
            raise ConnectionResetError("it closed the connection") from None
        finally:
            writer.transport.abort()


async def _read_frame(reader: asyncio.StreamReader, kind: int, limit: int) -> bytes:
    found, length = HEADER.unpack(await reader.readexactly(HEADER.size))
    check_header(found, length, {kind: limit})
    return await reader.readexactly(length)
