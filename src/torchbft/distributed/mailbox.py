"""Point-to-point messages between two members of a group, without consensus.

Upon a send, the sender announces all its undelivered *offers* to the receiver, oldest first, and
repeats that until they are delivered. Upon an offer matching a waiting receive, the receiver
fetches the bytes from the tensor plane and returns a *receipt*. An announcement replaces the
previous one, so lost control messages cannot reorder anything, and a Byzantine sender occupies a
bounded amount of memory. Only an offer of the expected length is fetched.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Annotated

import msgspec

from torchbft.net.tensor_plane import TensorPlane
from torchbft.primitives.digests import Buffer, blake3_digest, sha256
from torchbft.primitives.errors import DecodeError, HaltError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.wire import Bytes32, Count, Wire, decode, encode

MAIL = b"\xff"
"""The first byte of the mailbox's control messages."""

MAX_OFFERS = 1024
"""Offers per announcement. Later ones are announced as earlier ones are delivered."""

MAX_MAIL_BYTES = 128 * MAX_OFFERS
RESEND_SECONDS = 0.5


class MailOffer(Wire, frozen=True):
    """One message. Only its receiver learns ``token``, which is needed to fetch it."""

    tag: int
    length: Count
    digest: Bytes32
    token: Bytes32


class _Offers(Wire, frozen=True, tag="mail.offers"):
    serial: Count
    offers: Annotated[tuple[MailOffer, ...], msgspec.Meta(max_length=MAX_OFFERS)]


class _Receipt(Wire, frozen=True, tag="mail.receipt"):
    token: Bytes32


@dataclass
class _Inbox:
    """A sender's latest announcement. ``taken`` maps a token to whether its transfer is over."""

    serial: int = 0
    offers: tuple[MailOffer, ...] = ()
    taken: dict[bytes, bool] = field(default_factory=dict)


def make_offer(tag: int, data: Buffer) -> MailOffer:
    """Describe a message. This hashes it, so call it outside the event loop."""
    return MailOffer(tag, len(data), _digest(data), secrets.token_bytes(32))


class Mailbox:
    """Sends and receives one member's messages. Use it inside the group's event loop.

    Args:
        me: This member.
        plane: Serves and fetches the bytes.
        post: Sends a control message, best effort.
    """

    def __init__(
        self, me: PeerId, plane: TensorPlane, post: Callable[[PeerId, bytes], None]
    ) -> None:
        self._me, self._plane, self._post = me, plane, post
        self._loop, self._serial = asyncio.get_running_loop(), 0
        self._outgoing: dict[PeerId, dict[bytes, tuple[MailOffer, asyncio.Event]]] = {}
        self._timers: dict[PeerId, asyncio.TimerHandle] = {}
        self._inboxes: dict[PeerId, _Inbox] = {}
        self._waiting: dict[
            asyncio.Future[tuple[PeerId, MailOffer]], tuple[PeerId | None, int]
        ] = {}

    async def send(self, peer: PeerId, offer: MailOffer, data: memoryview) -> None:
        """Return once ``peer`` has received the message. Cancelling withdraws it."""
        key, delivered = _part_key(self._me, offer), asyncio.Event()
        self._plane.hold(*key, data)
        self._outgoing.setdefault(peer, {})[offer.token] = offer, delivered
        self._announce_in(0.0, peer)
        try:
            await delivered.wait()
        finally:
            del self._outgoing[peer][offer.token]
            self._plane.forget(key[0])
            self._announce_in(0.0, peer)

    async def receive(
        self, peer: PeerId | None, tag: int, length: int
    ) -> tuple[PeerId, memoryview]:
        """Return the sender and bytes of the next message with this tag from ``peer``, or anyone.

        Raises:
            HaltError: The message has another length. It is discarded.
        """
        matched: asyncio.Future[tuple[PeerId, MailOffer]] = self._loop.create_future()
        self._waiting[matched] = peer, tag
        self._match()
        try:
            sender, offer = await matched
        finally:
            del self._waiting[matched]
        key = _part_key(sender, offer)
        try:
            if offer.length != length:
                what = f"expected {length} bytes, but {sender} sent {offer.length}"
                hint = "send and receive tensors of the same size and dtype"
                raise HaltError(what, where="torchbft recv", hint=hint, code="message-size")
            fetched: asyncio.Queue[memoryview] = asyncio.Queue()
            self._plane.fetch(
                key,
                length,
                (sender,),
                lambda data: _digest(data) == offer.digest,
                fetched.put_nowait,
            )
            return sender, await fetched.get()
        finally:
            self._plane.forget(key[0])
            self._inboxes[sender].taken[offer.token] = True
            self._post(sender, MAIL + encode(_Receipt(offer.token)))

    def on_message(self, sender: PeerId, message: bytes) -> None:
        """Handle a control message that starts with ``MAIL``. A malformed one is ignored."""
        try:
            mail: _Offers | _Receipt = decode(message[1:], _Offers | _Receipt, limit=MAX_MAIL_BYTES)  # type: ignore[arg-type]
        except DecodeError:
            return
        if isinstance(mail, _Receipt):
            if sent := self._outgoing.get(sender, {}).get(mail.token):
                sent[1].set()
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
        offers = tuple(offer for offer, _ in self._outgoing[peer].values())[:MAX_OFFERS]
        self._post(peer, MAIL + encode(_Offers(self._serial, offers)))
        if offers:
            self._announce_in(RESEND_SECONDS, peer)


def _digest(data: Buffer) -> bytes:
    return blake3_digest("backend/message", data)


def _part_key(sender: PeerId, offer: MailOffer) -> tuple[int, bytes]:
    """Give a message its own call number, above those of collectives, so it can be freed alone."""
    number = int.from_bytes(sha256("backend/message", sender.encode(), offer.token)[:8], "big")
    return 2**63 + number % 2**62, offer.token
