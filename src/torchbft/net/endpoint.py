"""A peer's single port: accepts and dials connections, and authenticates them.

The dialer sends a preamble (``preamble.py``) that selects a service:

- ``CONTROL``: mutual TLS for the whole connection.
- ``PAYLOADS``: mutual TLS to exchange keys, then AES-GCM records (``aead.py``).
- ``MESH``: the same exchange, then the records of ``mesh.py``.
- ``PAYLOADS_CLEAR``: a signed challenge, then plaintext (``challenge.py``).
- A signed clock reading (``clock_skew.py``).
- A call-back from, or a tunnel to, a member that only dials out (``tunnel.py``).
- One lane of a striped payload connection (``stripes.py``).
- A connection of CometBFT, in a run with relays.

A service sees a connection only after the remote peer has proved that it is a member. Until then
the connection is subject to the limits in ``admission.py`` and to a timeout.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
import ssl
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

from torchbft.net import challenge, clock_skew, stripes
from torchbft.net.admission import HandshakeLimiters
from torchbft.net.aead import KeyExchange
from torchbft.net.framing import recv_exactly
from torchbft.net.metering import BBR, Meter, get_congestion_control, set_congestion_control
from torchbft.net.ports import format_address, is_loopback, listening_sockets
from torchbft.net.preamble import (
    GUEST_SERVICE,
    MAGIC,
    PREAMBLE_BYTES,
    PreambleReader,
    encode_preamble,
)
from torchbft.net.relay.client import Callee
from torchbft.net.routes import DIRECT, Routes
from torchbft.net.sockets import describe_failure
from torchbft.net.tasks import TaskSet
from torchbft.net.tls import client_context, raw_public, server_context
from torchbft.net.tunnel import ANSWER, TUNNEL, Tunnels
from torchbft.primitives.errors import ConfigError, DecodeError, MisuseError, TorchbftError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.topology import are_neighbours

logger = logging.getLogger(__name__)

CONTROL = "torchbft-control/1"
PAYLOADS = "torchbft-payloads/2"
PAYLOADS_CLEAR = "torchbft-payloads-clear/1"
MESH = "torchbft-mesh/1"
_SERVICE_NUMBERS = {CONTROL: 1, PAYLOADS: 2, PAYLOADS_CLEAR: 3, MESH: 9}
"""As sent in the preamble. ``clock_skew.SERVICE`` is 4."""
_KEYED_SERVICES = {_SERVICE_NUMBERS[service]: service for service in (PAYLOADS, MESH)}
"""Those that use TLS only to exchange keys."""

LEDGER_SERVICE = 8
"""Carries a connection between two members' CometBFT, after the challenge."""

HANDSHAKE_SECONDS = 5.0
"""Timeout for TLS or the challenge. It covers four round trips of 500 ms on a busy machine."""

DEFER_ACCEPT_SECONDS = 5
"""How long the kernel holds back connections that have sent nothing (``TCP_DEFER_ACCEPT``)."""

ACCEPTS_PER_WAKE = 32
"""Connections accepted before yielding to the event loop."""

ACCEPT_RETRY_SECONDS = 1.0
"""Pause in accepting when the process is out of file descriptors or memory."""

ProtocolFactory = Callable[..., "asyncio.BaseProtocol | None"]
"""Creates the protocol of an authenticated connection, or returns None to reject it. Called with
the peer and, for ``PAYLOADS`` and ``MESH``, the ``SessionKeys``."""


@dataclass(frozen=True, slots=True)
class Contact:
    """A member's address and 32-byte identity key. A member with an empty host only dials out."""

    host: str
    port: int
    public: bytes
    validator: bool = True


class UnreachableError(TorchbftError):
    """A member could not be reached, or failed to authenticate."""

    code = "unreachable"


class _TlsPlaceholder(asyncio.Protocol):
    """Holds a connection during the TLS handshake, then hands it to the protocol it selects."""

    def __init__(self, select: Callable[[asyncio.Transport], asyncio.BaseProtocol | None]) -> None:
        self._select = select
        self._protocol: asyncio.BaseProtocol | None = None
        self._transport: asyncio.Transport | None = None

    async def handshake(self, connect: Callable[..., Any]) -> asyncio.BaseProtocol | None:
        """Run the handshake through ``connect``, and return the selected protocol."""
        try:
            await connect(lambda: self, ssl_handshake_timeout=HANDSHAKE_SECONDS)
        except BaseException:
            # The caller closes the socket next, and its descriptor number may be reused at once.
            if self._transport is not None:
                self._transport.abort()
            raise
        return self._protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Switch to the selected protocol, or abort if there is none."""
        self._transport = cast(asyncio.Transport, transport)
        self._protocol = self._select(self._transport)
        if self._protocol is None:
            self._transport.abort()
        else:
            transport.set_protocol(self._protocol)
            self._protocol.connection_made(transport)


class Endpoint:
    """Listens and dials on behalf of all services of one peer. Use it inside an event loop.

    Rejected connections are logged at DEBUG level.

    Args:
        me: This peer's name.
        key: This peer's identity key.
        roster: All members, including this peer.
        run_id: Binds plaintext handshakes and clock readings to one run.
        meter: Receives the traffic counts of all services.
        congestion: TCP congestion control algorithm. ``listen`` and ``dial`` raise ConfigError if
            the kernel lacks it. None selects BBR where the system allows it, and otherwise stripes
            the payload connections to distant members.
        relays: The URLs of the run's relays. See ``listen_at_relays``.
    """

    def __init__(
        self,
        me: PeerId,
        key: SigningKey,
        roster: Mapping[PeerId, Contact],
        *,
        run_id: bytes,
        meter: Meter,
        congestion: str | None = None,
        relays: Sequence[str] = (),
    ) -> None:
        self.me, self.run_id, self.meter = me, run_id, meter
        self._key, self._congestion = key, congestion
        self._services: dict[str, ProtocolFactory] = {}
        self.on_guest: Callable[[socket.socket, bytes, str], None] | None = None
        """Takes over the connections of token holders; see ``GuestServer.accept``."""
        self.is_guest: Callable[[bytes], bool] = lambda public: False
        """Returns whether ``on_guest`` would take a key."""
        self.on_ledger: Callable[[socket.socket, PeerId], None] | None = None
        """Takes over a member's connections to ``LEDGER_SERVICE``."""
        self.routes = Routes(key, relays, congestion or BBR)
        self._sockets: list[socket.socket] = []
        self._limiters, self._handshakes = HandshakeLimiters(), TaskSet()
        self._contexts: dict[str | None, ssl.SSLContext] = {}
        self.tunnels = Tunnels(self.dial_with_challenge, self._start_handshake, self._relays)
        self.stripes = stripes.Stripes(self.dial_with_challenge, self._start_handshake)
        self.update_roster(roster)

    def update_roster(self, roster: Mapping[PeerId, Contact]) -> None:
        """Replace the roster. The services are responsible for closing existing connections."""
        names = {contact.public: name for name, contact in roster.items()}
        if self.me not in roster or roster[self.me].public != self._key.public:
            raise MisuseError(f"the roster must list {self.me} with its key", code="not-a-member")
        if len(names) < len(roster):
            raise MisuseError("two members of the roster share a key", code="duplicate-key")
        self.roster = dict(roster)
        self._names, self._publics = names, {name: public for public, name in names.items()}
        self._preambles = PreambleReader(self._key.public, frozenset(names))
        self._contexts.clear()

    def is_neighbour(self, peer: PeerId) -> bool:
        """Return whether a member keeps a connection with this peer. Others connect on demand."""
        own, other = self.roster[self.me], self.roster.get(peer)
        if other is None or peer == self.me:
            return False
        return are_neighbours(own, other, len(self.roster), has_relays=bool(self.routes.relays))

    def must_dial_us(self, peer: PeerId) -> bool:
        """Return whether a neighbour has no address, while we have one that it can dial."""
        has_address = bool(self.roster[self.me].host) or not self.routes.relays
        return has_address and self.is_neighbour(peer) and not self.roster[peer].host

    def _relays(self) -> list[PeerId]:
        return [name for name, contact in self.roster.items() if contact.validator and contact.host]

    def serve(self, service: str, factory: ProtocolFactory) -> None:
        """Register the factory for inbound connections to a service."""
        self._services[service] = factory
        self._contexts.clear()

    async def close(self) -> None:
        """Stop listening and drop connections that are not yet authenticated."""
        for sock in self._sockets:
            asyncio.get_running_loop().remove_reader(sock.fileno())
            sock.close()
        self._sockets.clear()
        await self.tunnels.tasks.cancel()
        await self.routes.close()
        await self._handshakes.cancel()
        await self.stripes.close()

    def _tls_context(self, service: str | None = None) -> ssl.SSLContext:
        """Return the cached context for dialing ``service``, or for listening if it is None."""
        if service not in self._contexts:
            served = [name for name in self._services if name != PAYLOADS_CLEAR]
            self._contexts[service] = (
                server_context(self.me, self._key, self._publics, served)
                if service is None
                else client_context(self.me, self._key, self._publics, service)
            )
        return self._contexts[service]

    def _set_congestion(self, sock: socket.socket) -> None:
        if not set_congestion_control(sock, self._congestion or BBR) and self._congestion:
            raise ConfigError(
                f"TCP congestion control {self._congestion!r} is not available in this kernel",
                code="unknown-congestion-control",
                hint="see /proc/sys/net/ipv4/tcp_available_congestion_control",
            )

    # Inbound connections

    async def listen(self, host: str = "", port: int = 0) -> int:
        """Accept connections on an address and return the port. May be called several times.

        Raises:
            ConfigError: The address is unusable. The message names the process holding a busy port.
        """
        sockets = await listening_sockets(host, port)
        for sock in sockets:
            self._set_congestion(sock)
            if hasattr(socket, "TCP_DEFER_ACCEPT"):
                with suppress(OSError):
                    sock.setsockopt(
                        socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, DEFER_ACCEPT_SECONDS
                    )
            self._start_accepting(sock)
        self._sockets += sockets
        return int(sockets[0].getsockname()[1])

    def listen_at_relays(self, run: RunSpec, notice: Callable[[str], None]) -> None:
        """Accept connections through the relays, and report those that fail to ``notice``."""
        callee = Callee(
            run,
            members=lambda: self._names,
            is_guest=lambda public: self.is_guest(public),
            accept=self._start_handshake,
            notice=notice,
        )
        self.routes.listen(callee)

    def _start_accepting(self, listener: socket.socket) -> None:
        if listener.fileno() >= 0:
            asyncio.get_running_loop().add_reader(listener.fileno(), self._accept, listener)

    def _accept(self, listener: socket.socket) -> None:
        for _ in range(ACCEPTS_PER_WAKE):
            try:
                sock, address = listener.accept()
            except BlockingIOError, InterruptedError, ConnectionAbortedError:
                return
            except OSError as error:
                if error.errno not in (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM):
                    raise
                loop = asyncio.get_running_loop()
                loop.remove_reader(listener.fileno())
                loop.call_later(ACCEPT_RETRY_SECONDS, self._start_accepting, listener)
                return
            sock.setblocking(False)
            with suppress(OSError):  # the connection may already be gone
                # Otherwise the second of two short writes waits 40 ms for a delayed ACK.
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            set_congestion_control(
                sock, self._congestion or BBR
            )  # a route can override the listener
            self._start_handshake(sock, address[0])

    def _start_handshake(self, sock: socket.socket, host: str) -> None:
        self._limiters.of(host).add(self._handshakes.spawn(self._admit(sock, host)))

    async def _admit(self, sock: socket.socket, host: str) -> None:
        """Authenticate an accepted connection and pass it to its service, or close it."""
        try:
            async with asyncio.timeout(HANDSHAKE_SECONDS):
                preamble = await recv_exactly(sock, PREAMBLE_BYTES)
                if self.on_guest is not None and preamble[len(MAGIC)] == GUEST_SERVICE:
                    return self.on_guest(sock, preamble, host)
                public, service = self._preambles.read(preamble)
                # Others can request call-backs, and must not use up this member's rate limit.
                if service != ANSWER or not self.tunnels.is_calling(self._names[public]):
                    self._limiters.of(host).claim(public, host)
                if service == _SERVICE_NUMBERS[PAYLOADS_CLEAR]:
                    await self._admit_plaintext(sock, host)
                elif service in _KEYED_SERVICES:
                    await self._admit_encrypted(sock, host, _KEYED_SERVICES[service])
                elif service in (ANSWER, TUNNEL, stripes.STRIPE, LEDGER_SERVICE):
                    keys = (self._key, self.run_id, self._publics)
                    peer = await challenge.check_as_listener(sock, self.me, *keys)
                    if service == stripes.STRIPE:
                        await self.stripes.admit(sock, peer, host)
                    elif service != LEDGER_SERVICE:
                        await self.tunnels.admit(sock, peer, service)
                    elif self.on_ledger is not None:
                        self.on_ledger(sock, peer)
                    else:
                        sock.close()
                elif service == clock_skew.SERVICE:
                    await clock_skew.send_time(sock, self.me, self._key, self.run_id)
                else:
                    accept = asyncio.get_running_loop().connect_accepted_socket
                    placeholder = _TlsPlaceholder(partial(self._select_service, host))
                    await placeholder.handshake(partial(accept, sock=sock, ssl=self._tls_context()))
        except asyncio.CancelledError:
            sock.close()
            raise
        except (OSError, DecodeError) as error:
            sock.close()
            _log_rejection(host, error)

    def _identify(self, tls: ssl.SSLObject, host: str) -> PeerId:
        """Return the member that completed an inbound TLS handshake. Raises DecodeError."""
        public = raw_public(tls.getpeercert(True)) or b""
        if public not in self._names:
            raise DecodeError("the peer's key is not in the roster", code="not-a-member")
        if public == self._key.public:
            raise DecodeError("the peer uses our own key", code="own-key")
        self._limiters.of(host).trust(public, host)
        return self._names[public]

    def _select_service(
        self, host: str, transport: asyncio.Transport
    ) -> asyncio.BaseProtocol | None:
        tls = transport.get_extra_info("ssl_object")
        try:
            peer = self._identify(tls, host)
        except DecodeError as error:
            _log_rejection(host, error)
            return None
        factory = self._services.get(service := tls.selected_alpn_protocol() or "")
        return None if factory is None or service == MESH else factory(peer)  # that needs keys

    async def _admit_encrypted(self, sock: socket.socket, host: str, service: str) -> None:
        exchange = KeyExchange(sock, self._tls_context(), server_side=True)
        await exchange.authenticate()
        peer = self._identify(exchange.tls, host)
        factory = self._services.get(service)
        if factory is None or exchange.tls.selected_alpn_protocol() != service:
            raise DecodeError("encrypted payloads are not served here", code="service-unavailable")
        await _attach(sock, factory(peer, await exchange.exchange_keys()))

    async def _admit_plaintext(self, sock: socket.socket, host: str) -> None:
        factory = self._services.get(PAYLOADS_CLEAR)
        if factory is None:
            raise DecodeError("plaintext payloads are not served here", code="service-unavailable")
        publics = self._publics
        peer = await challenge.check_as_listener(sock, self.me, self._key, self.run_id, publics)
        self._limiters.of(host).trust(publics[peer], host)
        await _attach(sock, factory(peer))

    # Outbound connections

    async def dial(
        self, peer: PeerId, service: str, factory: ProtocolFactory
    ) -> asyncio.BaseProtocol:
        """Connect to a member, authenticate both sides and return the factory's protocol.

        Raises:
            UnreachableError: With one line that gives the address and the cause.
        """
        contact = self.roster.get(peer)
        if contact is None or (self.must_dial_us(peer) and peer not in self.tunnels.connected()):
            raise UnreachableError(f"{peer} has no address and must dial us", code="no-address")
        sock: socket.socket | None = None
        try:
            async with self._open(peer, service) as sock, asyncio.timeout(HANDSHAKE_SECONDS):
                return await self._authenticate(sock, peer, contact.public, service, factory)
        except BaseException as error:
            if sock is not None:
                sock.close()
            if not isinstance(error, OSError | DecodeError):
                raise
            cause = _describe(error)
            if sock is not None and isinstance(error, ConnectionError | ssl.SSLEOFError):
                cause = f"handshake rejected: is this {peer}, and is our key in its roster?"
            where = f"{peer} at {format_address(contact.host, contact.port)}"
            raise UnreachableError(cause, where=where if contact.host else peer) from error

    @asynccontextmanager
    async def _open(self, peer: PeerId, service: str) -> AsyncIterator[socket.socket]:
        """Yield a socket to a member, for the handshake of a service."""
        contact = self.roster[peer]
        has_relays = bool(self.routes.relays)
        if self.must_dial_us(peer):
            yield await self.tunnels.call(peer, has_relays=has_relays)
            return
        if not (contact.host or has_relays):
            yield await self.tunnels.through_relay(peer)
            return
        now = asyncio.get_running_loop().time
        started = now()
        async with self._connect(contact, _SERVICE_NUMBERS[service]) as sock:
            if service == CONTROL or not self._needs_stripes(contact, sock, now() - started):
                yield sock
                return
        sock.close()
        try:
            striped = await self.stripes.connect(peer)
        except OSError, DecodeError:  # as from a release without stripes
            async with self._connect(contact, _SERVICE_NUMBERS[service]) as sock:
                yield sock
        else:
            yield striped

    def _needs_stripes(self, contact: Contact, sock: socket.socket, seconds: float) -> bool:
        """Return whether a direct connection that took ``seconds`` is distant, and lacks BBR."""
        is_near = is_loopback(contact.host) or seconds < stripes.DISTANT_SECONDS
        if is_near or self._congestion or self.routes.taken[contact.public] != DIRECT:
            return False
        return get_congestion_control(sock) != BBR

    async def dial_with_challenge(self, peer: PeerId, service: int) -> socket.socket:
        """Return an authenticated plaintext socket to a member. Raises OSError, DecodeError."""
        contact = self.roster.get(peer)
        if contact is None:
            raise OSError(f"{peer} is not a member")
        async with self._connect(contact, service) as sock, asyncio.timeout(HANDSHAKE_SECONDS):
            preamble = encode_preamble(self._key, contact.public, service)
            await asyncio.get_running_loop().sock_sendall(sock, preamble)
            await challenge.prove_as_dialer(
                sock, self.me, self._key, self.run_id, peer, contact.public
            )
        return sock

    def _connect(
        self, contact: Contact, service: int
    ) -> AbstractAsyncContextManager[socket.socket]:
        if self._congestion:
            with socket.socket() as probe:
                self._set_congestion(probe)
        return self.routes.connect(contact.host, contact.port, contact.public, service)

    async def _authenticate(
        self,
        sock: socket.socket,
        peer: PeerId,
        public: bytes,
        service: str,
        factory: ProtocolFactory,
    ) -> asyncio.BaseProtocol:
        """Send the preamble and run the service's handshake as the dialer."""

        def is_expected(tls: ssl.SSLObject) -> bool:
            # Consult the current roster: the member may have left during the handshake.
            name = self._names.get(raw_public(tls.getpeercert(True)) or b"")
            return name == peer and tls.selected_alpn_protocol() == service

        def select(transport: asyncio.Transport) -> asyncio.BaseProtocol | None:
            return factory(peer) if is_expected(transport.get_extra_info("ssl_object")) else None

        loop = asyncio.get_running_loop()
        await loop.sock_sendall(sock, encode_preamble(self._key, public, _SERVICE_NUMBERS[service]))
        protocol = None
        if service == PAYLOADS_CLEAR:
            await challenge.prove_as_dialer(sock, self.me, self._key, self.run_id, peer, public)
            protocol = await _attach(sock, factory(peer))
        elif service in _KEYED_SERVICES.values():
            exchange = KeyExchange(sock, self._tls_context(service), server_side=False)
            await exchange.authenticate()
            if is_expected(exchange.tls):
                protocol = await _attach(sock, factory(peer, await exchange.exchange_keys()))
        else:
            context = self._tls_context(service)
            connect = partial(loop.create_connection, sock=sock, ssl=context)
            protocol = await _TlsPlaceholder(select).handshake(
                partial(connect, server_hostname="torchbft")
            )
        if protocol is None:
            raise DecodeError(f"the peer is not {peer}, runs another version, or was just dropped")
        return protocol


async def _attach(
    sock: socket.socket, protocol: asyncio.BaseProtocol | None
) -> asyncio.BaseProtocol | None:
    """Connect an authenticated socket to its protocol, or close it if there is none."""
    if protocol is None:
        sock.close()
    else:
        await asyncio.get_running_loop().create_connection(lambda: protocol, sock=sock)
    return protocol


def _log_rejection(host: str, error: Exception) -> None:
    logger.debug("rejected a connection from %s: %s", host, _describe(error))


def _describe(error: BaseException) -> str:
    """Explain a connection failure in one line for the user."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return "the peer's key is not in the roster"
    if isinstance(error, ssl.SSLError):
        return f"TLS failed ({(error.reason or 'closed').lower().replace('_', ' ')})"
    if isinstance(error, ConnectionError) and not isinstance(error, ConnectionRefusedError):
        return "the peer closed the connection"
    if isinstance(error, TorchbftError):
        return error.what
    return describe_failure(error)
