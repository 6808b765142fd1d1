"""Point-to-point messages between two members of a group, without consensus.

Upon a send, the sender announces all its undelivered *offers* to the receiver, oldest first, and
repeats that until they are delivered. Upon an offer matching a waiting receive, the receiver
*requests* the bytes over the mesh, again on each new link, and then returns a *receipt*.
An announcement replaces the previous one, so lost control messages cannot reorder anything, and a
Byzantine sender occupies a bounded amount of memory. Only an offer of the expected length is
requested.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import defaultdict
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Annotated, Any

import msgspec

from torchbft.distributed.allreduce.unanimous.route import LABEL, TAG_BYTES
from torchbft.net.mesh import Mesh
from torchbft.primitives.digests import Buffer
from torchbft.primitives.errors import DecodeError, HaltError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.wire import Count, Wire, decode, encode

MAIL = b"\xff"
"""The first byte of the mailbox's control messages."""

MAIL_LABEL = bytes(8)
"""The start of its labels on the mesh: call 0, which no collective has."""

REQUEST, DATA = 0, 1

MAX_REQUESTS = 8
"""How often a message is sent: once, and again after lost links."""

Token = Annotated[bytes, msgspec.Meta(min_length=TAG_BYTES, max_length=TAG_BYTES)]

MAX_OFFERS = 1024
"""Offers per announcement. Later ones are announced as earlier ones are delivered."""

MAX_MAIL_BYTES = 128 * MAX_OFFERS
RESEND_SECONDS = 0.5


class MailOffer(Wire, frozen=True):
    """One message, which its random ``token`` identifies."""

    tag: int
    length: Count
    token: Token


class _Offers(Wire, frozen=True, tag="mail.offers"):
    serial: Count
    offers: Annotated[tuple[MailOffer, ...], msgspec.Meta(max_length=MAX_OFFERS)]


class _Receipt(Wire, frozen=True, tag="mail.receipt"):
    token: Token


@dataclass
class _Inbox:
    """A sender's latest announcement. ``taken`` maps a token to whether its transfer is over."""

    serial: int = 0
    offers: tuple[MailOffer, ...] = ()
    taken: dict[bytes, bool] = field(default_factory=dict)


@dataclass
class _Outgoing:
    """A message whose receipt has not arrived."""

    offer: MailOffer
    data: Buffer
    delivered: asyncio.Future[None]
    requests: int = 0


class Mailbox:
    """Sends and receives one member's messages. Use it inside the group's event loop.

    Args:
        mesh: Carries the bytes.
        post: Sends a control message, best effort.
    """

    def __init__(self, mesh: Mesh, post: Callable[[PeerId, bytes], None]) -> None:
        self._mesh, self._post = mesh, post
        self._loop, self._serial = asyncio.get_running_loop(), 0
        self._outgoing: defaultdict[PeerId, dict[bytes, _Outgoing]] = defaultdict(dict)
        self._timers: dict[PeerId, asyncio.TimerHandle] = {}
        self._inboxes: dict[PeerId, _Inbox] = {}
        self._waiting: dict[
            asyncio.Future[tuple[PeerId, MailOffer]], tuple[PeerId | None, int]
        ] = {}
        self._requested: dict[tuple[PeerId, bytes], tuple[int, asyncio.Future[Buffer]]] = {}
        self._away: Collection[PeerId] = ()

    async def send(self, peer: PeerId, tag: int, data: Buffer) -> None:
        """Return once ``peer`` has received the message. Cancelling withdraws it.

        Raises:
            HaltError: The peer is away.
        """
        token, delivered = secrets.token_bytes(TAG_BYTES), self._loop.create_future()
        self._outgoing[peer][token] = _Outgoing(MailOffer(tag, len(data), token), data, delivered)
        self._announce_in(0.0, peer)
        self._fail_away()
        try:
            await delivered
        finally:
            del self._outgoing[peer][token]
            self._mesh.withdraw(_label(token, DATA).__eq__)
            self._announce_in(0.0, peer)

    async def receive(self, peer: PeerId | None, tag: int, length: int) -> tuple[PeerId, Buffer]:
        """Return the sender and bytes of the next message with this tag from ``peer``, or anyone.

        Raises:
            HaltError: The sender is away, or its message has another length and is discarded.
        """
        matched: asyncio.Future[tuple[PeerId, MailOffer]] = self._loop.create_future()
        self._waiting[matched] = peer, tag
        self._match()
        self._fail_away()
        try:
            sender, offer = await matched
        finally:
            del self._waiting[matched]
        arrived: asyncio.Future[Buffer] = self._loop.create_future()
        self._requested[sender, offer.token] = length, arrived
        try:
            if offer.length != length:
                what = f"expected {length} bytes, but {sender} sent {offer.length}"
                hint = "send and receive tensors of the same size and dtype"
                raise HaltError(what, where="torchbft recv", hint=hint, code="message-size")
            self._mesh.send([(sender, _label(offer.token, REQUEST), b"")])
            return sender, await arrived
        finally:
            self._requested.pop((sender, offer.token), None)
            self._inboxes[sender].taken[offer.token] = True
            self._post(sender, MAIL + encode(_Receipt(offer.token)))

    def admits(self, sender: PeerId, label: bytes, length: int) -> bool:
        """Return whether a message on the mesh is a request that is due, or was requested."""
        _, token, kind, _ = LABEL.unpack(label)
        if kind == REQUEST:
            sent = self._outgoing[sender].get(token)
            return sent is not None and sent.requests < MAX_REQUESTS and not length
        return (sender, token) in self._requested and self._requested[sender, token][0] == length

    def on_data(self, sender: PeerId, label: bytes, data: Buffer) -> None:
        """Handle a message on the mesh that starts with ``MAIL_LABEL``."""
        _, token, kind, _ = LABEL.unpack(label)
        if not self.admits(sender, label, len(data)):
            return
        if kind == REQUEST:
            (sent := self._outgoing[sender][token]).requests += 1
            self._mesh.send([(sender, _label(token, DATA), sent.data)])
        elif not (arrived := self._requested.pop((sender, token))[1]).done():
            arrived.set_result(data)

    def on_links(self, returned: Collection[PeerId], away: Collection[PeerId]) -> None:
        """Repeat the requests to members with a new link, and give up on those that are away."""
        again = [(peer, token) for peer, token in self._requested if peer in returned]
        self._mesh.send([(peer, _label(token, REQUEST), b"") for peer, token in again])
        self._away = away
        self._fail_away()

    def _fail_away(self) -> None:
        for peer in self._away:
            waits: list[asyncio.Future[Any]] = [x.delivered for x in self._outgoing[peer].values()]
            waits += [future for future, (source, _) in self._waiting.items() if source == peer]
            waits += [entry[1] for (source, _), entry in self._requested.items() if source == peer]
            for future in (future for future in waits if not future.done()):
                future.set_exception(HaltError(f"{peer} is unreachable", code="collective-failed"))

    def on_message(self, sender: PeerId, message: bytes) -> None:
        """Handle a control message that starts with ``MAIL``. A malformed one is ignored."""
        try:
            mail: _Offers | _Receipt = decode(message[1:], _Offers | _Receipt, limit=MAX_MAIL_BYTES)  # type: ignore[arg-type]
        except DecodeError:
            return
        if isinstance(mail, _Receipt):
            if (sent := self._outgoing[sender].get(mail.token)) and not sent.delivered.done():
                sent.delivered.set_result(None)
            return
        inbox = self._inboxes.setdefault(sender, _Inbox())
        if mail.serial <= inbox.serial:
            return
        tokens = {offer.token for offer in mail.offers}
        inbox.serial, inbox.offers = mail.serial, mail.offers
        inbox.taken = {token: over for token, over in inbox.taken.items() if token in tokens}
        for token in (token for token, over in inbox.taken.items() if over):
            self._post(sender, MAIL + encode(_Receipt(token)))
        self._match()

    def _match(self) -> None:
        """Give each waiting receive, oldest first, the oldest offer that fits it."""
        for matched, (peer, tag) in self._waiting.items():
            fitting = (
                (sender, offer)
                for sender, inbox in self._inboxes.items()
                if peer in (None, sender)
                for offer in inbox.offers
                if offer.tag == tag and offer.token not in inbox.taken
            )
            if not matched.done() and (found := next(fitting, None)):
                self._inboxes[found[0]].taken[found[1].token] = False
                matched.set_result(found)

    def _announce_in(self, seconds: float, peer: PeerId) -> None:
        if timer := self._timers.get(peer):
            timer.cancel()
        self._timers[peer] = self._loop.call_later(seconds, self._announce, peer)

    def _announce(self, peer: PeerId) -> None:
        self._serial += 1
        offers = tuple(sent.offer for sent in self._outgoing[peer].values())[:MAX_OFFERS]
        self._post(peer, MAIL + encode(_Offers(self._serial, offers)))
        if offers:
            self._announce_in(RESEND_SECONDS, peer)


def _label(token: bytes, kind: int) -> bytes:
    return LABEL.pack(0, token, kind, 0)
