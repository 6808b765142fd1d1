"""The data plane: transfers payloads between members in verified chunks and stores them durably.

A payload is identified by its root. The sender first sends all chunk digests, which the receiver
checks against the root and length. Each chunk is then verified as it arrives, and the payload is
reported only once it is durable. Integrity therefore does not depend on the channel, and a transfer
started with one holder can resume with another.

``DataPlane`` composes four parts over one ``LinkPool``:

- ``push``: an author offers its payload to the other members.
- ``fetch``: a payload that the ledger names is requested from its holders.
- ``receive``: accepts offers, and verifies and stores what arrives by either route.
- ``serve``: answers requests from the store.

Frames, unrequested bytes and disk reads are limited per peer, over all its connections. State and
transfers of rounds far behind our own are dropped.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence

from torchbft.net.endpoint import PAYLOADS, PAYLOADS_CLEAR, Endpoint
from torchbft.net.messages import START, Done, Offer, Refuse, Start, Want, frame_limits
from torchbft.net.payloads.connection import PayloadLink
from torchbft.net.payloads.download import PayloadLabel
from torchbft.net.payloads.fetch import Fetcher
from torchbft.net.payloads.link_pool import LinkPool
from torchbft.net.payloads.push import Pusher
from torchbft.net.payloads.receive import ROUNDS_BEHIND, PayloadReceiver
from torchbft.net.payloads.serve import PayloadServer
from torchbft.net.payloads.source_selection import DecidedSelector
from torchbft.primitives.errors import StorageError
from torchbft.primitives.evidence import Fault
from torchbft.primitives.ids import PeerId, Round
from torchbft.primitives.wire import Wire
from torchbft.storage.payloads import PayloadStore

ROUNDS_SERVED = 8
"""Past rounds whose payloads are still served. A peer that lags further uses state sync instead.
The protocol itself needs only the last two, so a store with a size budget may prune the rest."""

SERVES_PER_PAYLOAD = 8
"""How often one peer may download the same payload. It may lose its copy to a full disk."""


class DataPlane:
    """Sends, receives and serves payloads for one peer. Use it inside an event loop.

    Args:
        endpoint: Provides the roster and the connections.
        store: Holds the payloads.
        encrypt: False sends payloads in plaintext after a signed challenge. Use that for public
            data only.
        max_payload: Size of the largest payload accepted unsolicited. See also ``limit``.
        on_stored: Called with ``(peer, root)`` when a payload is verified and durable. ``peer``
            sent its last bytes, and is None if it was already stored. May repeat for one root.
        on_fault: Called with ``(peer, fault, reason)`` when an authenticated peer violates the
            protocol. This is not evidence that would convince a third party.
        on_disk_error: Called when the disk fails. The transfer is retried.

    Attributes:
        retain_from: If set, the payloads and transfers of this and later rounds are not dropped.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        store: PayloadStore,
        *,
        encrypt: bool,
        max_payload: int,
        on_stored: Callable[[PeerId | None, bytes], None],
        on_fault: Callable[[PeerId, Fault, str], None] = lambda peer, fault, reason: None,
        on_disk_error: Callable[[StorageError], None] = lambda error: None,
    ) -> None:
        self._me, self._store = endpoint.me, store
        self._on_stored, self._on_disk_error = on_stored, on_disk_error
        self._loop = asyncio.get_running_loop()
        self.retain_from: Round | None = None
        service = PAYLOADS if encrypt else PAYLOADS_CLEAR
        self.links = LinkPool(endpoint, service, self._on_message, self._on_link_lost, on_fault)
        self.links.limits = frame_limits(max_payload)
        self.server = PayloadServer(store, self.links, SERVES_PER_PAYLOAD, on_disk_error)
        self.receiver = PayloadReceiver(store, self.links, max_payload, on_stored, on_disk_error)
        self.pusher, self.fetcher = Pusher(self.links, self.server), Fetcher(store, self.links)

    @property
    def max_payload(self) -> int:
        """Size of the largest payload that is accepted unsolicited."""
        return self.receiver.max_payload

    def advance(self, round: Round) -> None:
        """Move to a later round: accept offers near it, and drop what is far behind it.

        ``push`` and ``fetch`` imply this, since they concern the current or the previous round.
        """
        if self.receiver.round is None or round > self.receiver.round:
            self.receiver.round = self.server.round = round
            if self.retain_from is not None:
                round = min(round, Round(self.retain_from + 1))
            self._cancel(lambda label: label.round < round - ROUNDS_BEHIND)
            self.links.tasks.spawn(self._evict(round))

    def limit(self, nbytes: int) -> None:
        """Lower ``max_payload`` to the codec's bound for the model, once that is known.

        Larger downloads are dropped unless they are being fetched.
        """
        self.receiver.max_payload = min(self.max_payload, nbytes)
        for download in list(self.receiver.downloads.values()):
            if download.length > self.max_payload and download.fetch_task is None:
                self.receiver.drop(download)
        lengths = [length for _, length in self.receiver.downloads]
        self.links.limits = frame_limits(max([self.max_payload, *lengths]))

    def push(self, root: bytes, to: Iterable[PeerId], label: tuple[Round, PeerId]) -> None:
        """Offer a stored payload to peers until each stores or declines it, or it is cancelled.

        Args:
            root: The payload's root.
            to: The recipients. This peer is skipped.
            label: The payload's round and author.
        """
        label = PayloadLabel(*label)
        self.advance(label.round)
        offer = Offer(root, self._store.length(root), label.round)
        for peer in to:
            if peer != self._me:
                self.pusher.push(offer, peer, label)

    def fetch(
        self,
        root: bytes,
        length: int,
        holders: Sequence[PeerId],
        label: tuple[Round, PeerId],
        *,
        transient: bool = False,
        decided: bool = False,
    ) -> None:
        """Download a payload from any of its holders, retrying until it is stored or cancelled.

        Args:
            root: The payload's root, from the ledger.
            length: The payload's length, from the ledger.
            holders: Peers said to hold it. A repeated call for the same root adds holders.
            label: The payload's round and author.
            transient: The payload is a copy of the agreed state. It is kept with the round
                in which it was last requested, because after void rounds its own may be long past.
            decided: The holders have vouched for the payload, and go on without this peer. A
                slow sender is replaced much sooner.
        """
        label = PayloadLabel(*label)
        self.advance(label.round)
        if transient and self.receiver.round is not None:
            label = label._replace(round=self.receiver.round)
        self.links.limits[START] = max(self.links.limits[START], frame_limits(length)[START])
        if self._store.keep(root, label.round):
            self._loop.call_soon(self._on_stored, None, root)
            return
        download = self.receiver.open(root, length)
        download.is_transient = transient and (download.is_transient or not download.labels)
        download.labels.add(label)
        if decided and not download.is_decided:
            download.sources = DecidedSelector(download.sources)
            if download.fetch_task is not None:
                download.fetch_task.cancel()  # ends its long wait, but not the transfer
                download.fetch_task = None
        download.sources.add(peer for peer in holders if peer != self._me)
        if not download.is_decided:  # anyone can offer a root, and would cost a trial
            download.sources.add(link.peer for link in download.pushers)
        if download.fetch_task is None:
            download.fetch_task = self.links.tasks.spawn(self.fetcher.run(download))

    def cancel(self, round: Round, author: PeerId | None = None) -> None:
        """Cancel the pushes and downloads of a round, or only those of one author in it."""
        self._cancel(lambda label: label.round == round and author in (None, label.author))

    def received(self, root: bytes, length: int) -> int:
        """Return how many bytes of a payload have arrived."""
        download = self.receiver.downloads.get((root, length))
        return download.bytes_received() if download else length * self._store.has(root)

    def abandon(self, root: bytes, length: int) -> None:
        """Cancel the download of a transient payload."""
        download = self.receiver.downloads.get((root, length))
        if download is not None and download.is_transient:
            self.receiver.drop(download)

    def disconnect(self, peer: PeerId) -> None:
        """Abort all connections to a peer, for example after it left the roster."""
        self.links.disconnect(peer)

    async def close(self) -> None:
        """Stop all transfers and delete partial payloads. Idempotent."""
        await self.links.close()
        for download in list(self.receiver.downloads.values()):
            self.receiver.drop(download)
        for executor in (self.receiver.verifier, self.receiver.disk, self.server.hasher):
            await self._loop.run_in_executor(None, executor.shutdown)

    def _cancel(self, matches: Callable[[PayloadLabel], bool]) -> None:
        self.pusher.cancel(matches)
        self.receiver.cancel(matches)

    async def _evict(self, current: Round) -> None:
        """Prune the store to its budget, then evict the rounds that are no longer served."""
        oldest = Round(current - ROUNDS_SERVED)
        for step, round in ((self._store.prune, current), (self._store.release, oldest)):
            try:
                await self._loop.run_in_executor(self.receiver.disk, step, round)
            except StorageError as error:
                self._on_disk_error(error)
        self.server.prune()

    def _on_message(self, link: PayloadLink, message: Wire) -> None:
        match message:
            case Offer():
                self.receiver.on_offer(link, message)
            case Want():
                self.server.on_want(link, message)
            case Start():
                self.receiver.on_start(link, message)
            case Done():
                self.pusher.on_reply(link, message.root)
            case Refuse():  # of our offer, our upload or our request
                self.server.withdraw(link, message.root)
                self.pusher.on_reply(link, message.root, message.reason or "declined")
                self.receiver.on_refuse(link, message.root)

    def _on_link_lost(self, link: PayloadLink) -> None:
        self.receiver.on_link_lost(link)
        self.pusher.on_link_lost(link)
