"""Carries out ``sessions``: authenticated connections to rank 0, and each session's group."""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import secrets
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent import futures
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace
from torch import Tensor

from torchbft.distributed.allreduce.messages import CallSpec
from torchbft.distributed.allreduce.peer import CollectiveTimeouts
from torchbft.distributed.allreduce.state import RankGroup
from torchbft.distributed.host import LINGER_SECONDS, CallResult, CollectiveHost
from torchbft.distributed.process_group import GroupOptions, ProcessGroupBFT
from torchbft.inference.sessions import (
    Admissions,
    RankHello,
    RankWelcome,
    ServingSession,
    SessionTicket,
    weights_mismatch,
)
from torchbft.net.control import ControlChannel
from torchbft.net.endpoint import Contact, Endpoint
from torchbft.net.metering import Meter
from torchbft.net.ports import bind_host, check_port, free_ports
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import ConfigError, DecodeError, HaltError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import RunSpec, new_member
from torchbft.primitives.wire import decode, encode

HELLO_SECONDS = 0.5
NOTICE_SECONDS = 10.0
"""A rank that waits for others says so after this long, and then at doubling intervals."""
RECONNECT_SECONDS = 15.0
"""Without a run file, a rank exits if it has lost rank 0 for this long."""
STOP_SECONDS = 5.0
MAX_WELCOME_BYTES = 1 << 16
MAX_CLAIMS = 32
"""Answers that wait for a rank's signature. A further one displaces the oldest."""
RECEIPT = b"R"
"""Precedes a message about a receipt. The others are arrays, which begin with another byte."""
FRONT = PeerId("server")
"""Rank 0's name in the rendezvous. It sorts last, so the other ranks dial without delay."""
DERIVED_RUN_VERSION = 4
"""The version of a run that is derived from a secret. It is fixed, because receipts name the run's
id, and clients keep its file."""

_log = logging.getLogger(__name__)
Address = tuple[str, int]


@dataclass(frozen=True)
class RankIdentity:
    """One rank's place in a server.

    Attributes:
        rank: Its rank.
        key: Its identity key.
        publics: The identity of every rank.
        server_id: The same at all ranks of one server.
        meet: Where rank 0 listens for the others.
        names: The member name of every rank, with a run file.
        addresses: Where every rank listens in a session, with a run file.
        run: The run file that lists the keys, unless everyone knows their secret.
    """

    rank: int
    key: SigningKey
    publics: tuple[bytes, ...]
    server_id: bytes
    meet: Address
    names: tuple[str, ...] = ()
    addresses: tuple[Address, ...] = ()
    run: RunSpec | None = None

    @staticmethod
    def from_secret(secret: bytes, rank: int, peers: int, meet: Address) -> RankIdentity:
        """Derive all ranks' keys from a secret. Whoever knows it can pose as any rank."""
        keys = [SigningKey.derive(secret, f"serve/{number}") for number in range(peers)]
        publics = tuple(key.public for key in keys)
        seat = RankIdentity(rank, keys[rank], publics, sha256("serve/id", *publics), meet)
        if not any(secret):
            return seat
        named = sorted((seat.member_name(number), key) for number, key in enumerate(keys))
        members = tuple(new_member(n, key, SigningKey.derive(secret, n)) for n, key in named)
        run = RunSpec(
            name="serve", seed=seat.server_id.hex(), members=members, version=DERIVED_RUN_VERSION
        )
        for name, key in named:
            run = run.signed(name, key)
        return dataclasses.replace(seat, run=run)

    @staticmethod
    def from_run(
        run: RunSpec, name: str, key: SigningKey, front: str = "", meet: Address | None = None
    ) -> RankIdentity:
        """Take ranks from a signed run file: ``front`` or the first member, then the rest.

        Raises:
            ConfigError: The file lacks signatures, a member is unknown or has no address, or the
                key is another.
        """
        run.check_signed()
        first, me = run.member(front) if front else run.members[0], run.member(name)
        if key.public.hex() != me.identity:
            what, hint = f"the identity key is not that of {name}", "restore its identity.key"
            raise ConfigError(what, where="serve", hint=hint, code="rank-key-mismatch")
        if hidden := [member.name for member in run.members if not (member.host and member.port)]:
            raise ConfigError(
                f"every rank needs an address, but {', '.join(hidden)} has none",
                where="serve",
                hint="use a run file in which every member has a --host and a --port",
                code="no-address",
            )
        members = [first, *(member for member in run.members if member != first)]
        return RankIdentity(
            members.index(me),
            key,
            tuple(bytes.fromhex(member.identity) for member in members),
            sha256("serve/id", run.run_id, first.name.encode()),
            meet or first.ledger_address,
            tuple(member.name for member in members),
            tuple((member.host, member.port) for member in members),
            run,
        )

    def member_name(self, rank: int) -> str:
        """Return a rank's name in ``run``."""
        return self.names[rank] if self.names else f"rank-{rank}"

    def own_address(self) -> Address:
        """Return where this rank listens in a session. Raises ConfigError if it cannot."""
        if self.addresses:
            host, port = self.addresses[self.rank]
            check_port(bind_host(host), port)
            return host, port
        try:
            family, _, _, _, address = socket.getaddrinfo(*self.meet)[0]
            with socket.socket(family, socket.SOCK_DGRAM) as probe:
                probe.connect(address)  # selects the interface, and sends nothing
                host = probe.getsockname()[0] if self.rank else self.meet[0]
        except OSError as error:
            what = f"cannot reach {self.meet[0]!r} ({error.strerror})"
            raise ConfigError(what, where="--meet", code="unresolved-host") from None
        return host, free_ports(1)[0]


class SessionGroup(ProcessGroupBFT):
    """The process group of one session. Its calls block, and ``ended`` interrupts them.

    Attributes:
        session: Its members.
        missed: Why each rank has missed a broadcast or gather.
    """

    def __init__(
        self, session: ServingSession, rank: int, key: SigningKey, ended: futures.Future[Any]
    ) -> None:
        self.session, self._key, self._ended = session, key, ended
        self.missed: dict[int, str] = {}
        pace = CollectiveTimeouts(timeout=session.timeout_milliseconds / 1000)
        no_store: Any = None
        super().__init__(no_store, rank, len(session.tickets), pace, GroupOptions())

    async def _join(self, store: Any, pace: CollectiveTimeouts) -> CollectiveHost:
        """Listen and connect. A rank without a ticket gets a key whose secret nobody knows."""
        contacts = {
            name: Contact(ticket.host, ticket.port, ticket.public)
            if ticket
            else Contact("", 0, sha256("serve/absent", self.session.id, name.encode()))
            for name, ticket in zip(self._names, self.session.tickets, strict=True)
        }
        me = self._names[self._rank]
        group = RankGroup(
            self.session.id, {name: contact.public for name, contact in contacts.items()}
        )
        endpoint = Endpoint(me, self._key, contacts, run_id=group.id, meter=Meter())
        await endpoint.listen(bind_host(contacts[me].host), contacts[me].port)
        secret = secrets.token_bytes(32)
        return CollectiveHost(group, me, self._key, secret, endpoint, pace=pace)

    def call(
        self, spec: CallSpec, tensor: Tensor | None, *args: Any, **kwargs: Any
    ) -> futures.Future[CallResult]:
        """Make a call and wait for it. Raises HaltError if the session has ended."""
        kwargs["warn"] = False
        pending = super().call(spec, tensor, *args, **kwargs)
        futures.wait([pending, self._ended], return_when=futures.FIRST_COMPLETED)
        if self._ended.done():
            pending.cancel()
            raise HaltError("rank 0 has ended the session", code="session-ended")
        if spec.collective != "barrier":  # a rank with a complaint stays away from one
            self.missed |= self.result(pending.result()).excluded
        return pending

    def from_rank_0(self, tensor: Tensor) -> Tensor:
        """Return rank 0's tensor, whose shape and dtype all ranks must know."""
        root = self._names[0]
        spec = replace(self.spec("broadcast", "gather", tensor), root=root)
        outcome = self.call(spec, None if self._rank else tensor).result()
        return outcome.rows[root].view(tensor.shape).clone()

    def shutdown(self) -> None:
        """Leave at once, and release the port for the next session."""
        self._close(LINGER_SECONDS, "destroyed")


class _Rendezvous:
    """A control channel on its own thread, which keeps running while the rank computes."""

    def __init__(self, seat: RankIdentity, roster: dict[PeerId, Contact]) -> None:
        self.seat, self._address = seat, seat.own_address()
        self._changed = threading.Condition()
        self._loop = asyncio.new_event_loop()
        self._channel = self._loop.run_until_complete(self._open(roster))
        threading.Thread(target=self._loop.run_forever, name="rendezvous", daemon=True).start()

    async def _open(self, roster: dict[PeerId, Contact]) -> ControlChannel:
        seat = self.seat
        me = _rendezvous_name(seat.rank)
        endpoint = Endpoint(me, seat.key, roster, run_id=seat.server_id, meter=Meter())
        channel = ControlChannel(endpoint, self._on_message)
        if seat.rank:
            channel.connect_all()
        else:
            await endpoint.listen(bind_host(seat.meet[0]), seat.meet[1])
        return channel

    def _on_message(self, peer: PeerId, data: bytes) -> None:
        with suppress(DecodeError), self._changed:
            self._handle(peer, data)
            self._changed.notify_all()

    def _handle(self, peer: PeerId, data: bytes) -> None:
        raise NotImplementedError

    def close(self) -> None:
        """Disconnect."""
        for close in (self._channel.endpoint.close, self._channel.close):
            asyncio.run_coroutine_threadsafe(close(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)


def _rendezvous_name(rank: int) -> PeerId:
    return PeerId(f"rank-{rank}") if rank else FRONT


def _notifier(describe: Callable[[], str]) -> Callable[[], None]:
    """Return a function to call while waiting, which logs ever more rarely."""
    started, delay = time.monotonic(), NOTICE_SECONDS

    def notify() -> None:
        nonlocal delay
        if time.monotonic() >= started + delay:
            delay *= 2
            _log.info("%s", describe())

    return notify


class FrontRendezvous(_Rendezvous):
    """Rank 0's side.

    Args:
        seat: Rank 0's seat.
        weights: The digest of its weights.
        timeout: The timeout of the sessions' calls, in seconds.

    Raises:
        ConfigError: A port is in use.
    """

    def __init__(self, seat: RankIdentity, weights: bytes, timeout: float) -> None:
        self._admissions = Admissions(len(seat.publics), weights, timeout)
        self._weights, self._is_stopping = weights, False
        self.on_reply: Callable[[int, bytes], None] = lambda rank, data: None
        self._ranks = {_rendezvous_name(rank): rank for rank in range(len(seat.publics))}
        roster = {name: Contact("", 0, seat.publics[rank]) for name, rank in self._ranks.items()}
        super().__init__(seat, roster | {FRONT: Contact(*seat.meet, seat.publics[0])})

    def send_claim(self, rank: int, data: bytes) -> None:
        """Ask a rank to sign a receipt. ``on_reply`` gets its reply."""
        self._loop.call_soon_threadsafe(self._channel.send, _rendezvous_name(rank), RECEIPT + data)

    def _handle(self, peer: PeerId, data: bytes) -> None:
        if data.startswith(RECEIPT):
            self.on_reply(self._ranks[peer], data[1:])
            return
        hello, rank = decode(data, RankHello), self._ranks[peer]
        if self.seat.addresses:  # so that no rank can direct connections elsewhere
            hello = replace(
                hello, ticket=SessionTicket(hello.ticket.public, *self.seat.addresses[rank])
            )
        self._admissions.on_hello(rank, hello, time.monotonic())
        self._channel.send(peer, self._welcome())

    def _welcome(self) -> bytes:
        return encode(RankWelcome(self._weights, self._admissions.session, self._is_stopping))

    def next_group(self, while_waiting: Callable[[], None]) -> SessionGroup:
        """Wait for enough ranks, and form a session. Raises as ``Admissions.form`` does."""
        key, admissions = SigningKey.generate(), self._admissions
        notify = _notifier(
            lambda: f"waiting for ranks {admissions.missing(time.monotonic())} to start and connect"
        )
        ticket = SessionTicket(key.public, *self._address)
        with self._changed:
            while (session := admissions.form(ticket, time.monotonic())) is None:
                notify()
                while_waiting()
                self._changed.wait(HELLO_SECONDS)
        group = SessionGroup(session, 0, key, futures.Future())
        self._loop.call_soon_threadsafe(self._channel.broadcast, self._welcome())
        return group

    def exclude(self, reasons: dict[int, str]) -> dict[int, str]:
        """Record excluded ranks, and return all that do not count in the session."""
        with self._changed:
            self._admissions.exclude(reasons)
            return dict(self._admissions.excluded)

    def count_up(self) -> int:
        """Return how many ranks can take part."""
        with self._changed:
            return self._admissions.count_up(time.monotonic())

    def has_returning_rank(self) -> bool:
        """Return whether the session should be replaced."""
        with self._changed:
            return self._admissions.has_returning_rank(time.monotonic())

    def stop_all(self) -> None:
        """Make the other ranks exit, and wait briefly until they have disconnected."""
        self._is_stopping = True
        asyncio.run_coroutine_threadsafe(self._announce_stop(), self._loop).result()

    async def _announce_stop(self) -> None:
        self._channel.broadcast(self._welcome())
        deadline = time.monotonic() + STOP_SECONDS
        while self._channel.connected() and time.monotonic() < deadline:
            await asyncio.sleep(HELLO_SECONDS / 10)


class WorkerRendezvous(_Rendezvous):
    """The side of any other rank.

    Args:
        seat: The rank's seat.
        weights: The digest of its weights.

    Raises:
        ConfigError: Its port is in use.
    """

    def __init__(self, seat: RankIdentity, weights: bytes) -> None:
        self._weights, self._key = weights, SigningKey.generate()
        self._welcome: RankWelcome | None = None
        self._invitation: tuple[ServingSession, SigningKey] | None = None
        self._session, self._claims = b"", deque[bytes](maxlen=MAX_CLAIMS)
        self._ended: futures.Future[None] = futures.Future()
        own = Contact("", 0, seat.key.public)
        front = Contact(*seat.meet, seat.publics[0])
        super().__init__(seat, {_rendezvous_name(seat.rank): own, FRONT: front})
        self._loop.call_soon_threadsafe(self._send_hello)

    def _send_hello(self) -> None:
        with self._changed:
            ticket = SessionTicket(self._key.public, *self._address)
            hello = RankHello(self._weights, self._session, ticket)
        if self._channel.connected():
            self._channel.send(FRONT, encode(hello))
        self._loop.call_later(HELLO_SECONDS, self._send_hello)

    @contextmanager
    def signing(self, replies: Callable[[list[bytes]], Iterable[object]]) -> Iterator[None]:
        """Reply to rank 0's claims on a thread, whether or not this rank is in a session."""
        is_over = False

        def serve() -> None:
            while True:
                with self._changed:
                    self._changed.wait_for(lambda: self._claims or is_over)
                    if is_over:
                        return
                    claims = [*self._claims]
                    self._claims.clear()
                for reply in replies(claims):
                    data = RECEIPT + encode(reply)
                    self._loop.call_soon_threadsafe(self._channel.send, FRONT, data)

        (thread := threading.Thread(target=serve, name="signer", daemon=True)).start()
        try:
            yield
        finally:
            with self._changed:
                is_over = True
                self._changed.notify_all()
            thread.join(STOP_SECONDS)

    def _handle(self, peer: PeerId, data: bytes) -> None:
        if data.startswith(RECEIPT):
            self._claims.append(data[1:])
            return
        self._welcome = welcome = decode(data, RankWelcome, limit=MAX_WELCOME_BYTES)
        session, ticket = welcome.session, SessionTicket(self._key.public, *self._address)
        is_whole = session and len(session.tickets) == len(self.seat.publics)
        if session and is_whole and session.tickets[self.seat.rank] == ticket:
            self._invitation, self._session = (session, self._key), session.id
            self._key = SigningKey.generate()
        is_over = self._invitation or welcome.is_stopping or welcome.weights != self._weights
        if is_over and not self._ended.done():
            self._ended.set_result(None)

    def next_group(self) -> SessionGroup | None:
        """Wait for the next session. Return None if rank 0 stops.

        Raises:
            ConfigError: Rank 0 has other weights.
            HaltError: Rank 0 has gone, and there is no run file by which to recognize it again.
        """
        notify = _notifier(lambda: f"waiting for rank 0 ({self._channel.status()[FRONT]})")
        since = time.monotonic()
        with self._changed:
            while True:
                if self._welcome and self._welcome.weights != self._weights:
                    raise weights_mismatch(f"rank {self.seat.rank} has other weights than rank 0")
                if self._welcome and self._welcome.is_stopping:
                    return None
                if self._invitation:
                    break
                if self._channel.connected() or self.seat.names or not self._welcome:
                    since = time.monotonic()
                elif time.monotonic() > since + RECONNECT_SECONDS:
                    raise HaltError("rank 0 is unreachable", code="too-many-faults")
                self._session = b""
                notify()
                self._changed.wait(HELLO_SECONDS)
            (session, key), self._invitation = self._invitation, None
            self._ended = ended = futures.Future[None]()
        return SessionGroup(session, self.seat.rank, key, ended)
