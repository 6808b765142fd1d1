"""Offers this peer's own payloads to the other members until each stores or declines them."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from functools import partial

from torchbft.net.endpoint import UnreachableError
from torchbft.net.messages import EAGER_BYTES, Offer, Want
from torchbft.net.payloads.connection import PayloadLink
from torchbft.net.payloads.download import PayloadLabel
from torchbft.net.payloads.link_pool import LinkPool
from torchbft.net.payloads.serve import PayloadServer
from torchbft.net.payloads.source_selection import MAX_BACKOFF, MIN_BACKOFF, STALL_SECONDS
from torchbft.primitives.ids import PeerId


class Pusher:
    """Runs one task per payload and recipient, which retries with backoff until it gets a reply."""

    def __init__(self, links: LinkPool, server: PayloadServer) -> None:
        self._links, self._server = links, server
        self.tasks: dict[tuple[PayloadLabel, PeerId], asyncio.Task[None]] = {}
        self._replies: dict[tuple[PayloadLink, bytes], list[asyncio.Future[str]]] = {}

    def push(self, offer: Offer, peer: PeerId, label: PayloadLabel) -> None:
        """Start pushing to a peer, unless a push with this label is in progress."""
        if (label, peer) not in self.tasks:
            task = self.tasks[label, peer] = self._links.tasks.spawn(self._push(offer, peer))
            task.add_done_callback(partial(self.tasks.pop, (label, peer)))

    def cancel(self, matches: Callable[[PayloadLabel], bool]) -> None:
        """Cancel the pushes whose label matches."""
        for (label, _), task in self.tasks.items():
            if matches(label):
                task.cancel()

    def on_reply(self, link: PayloadLink, root: bytes, rejection: str = "") -> None:
        """Complete the offers of a payload on a link. ``rejection`` is empty if it was stored."""
        for reply in self._replies.get((link, root), ()):
            if not reply.done():
                reply.set_result(rejection)

    def on_link_lost(self, link: PayloadLink) -> None:
        """Fail the offers on a link, so that they are retried on another."""
        for (offered_on, _), replies in self._replies.items():
            for reply in replies:
                if offered_on is link and not reply.done():
                    reply.set_exception(UnreachableError(link.reason))

    async def _push(self, offer: Offer, peer: PeerId) -> None:
        backoff = MIN_BACKOFF
        while True:
            try:
                await self._offer(await self._links.connect(peer), offer)
                return
            except UnreachableError:
                await asyncio.sleep(backoff * random.uniform(0.75, 1.25))
                backoff = min(2 * backoff, MAX_BACKOFF)

    async def _offer(self, link: PayloadLink, offer: Offer) -> str:
        """Offer once. Return "" if the peer stored it, or its reason. Raises UnreachableError."""
        reply: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        replies = self._replies.setdefault((link, offer.root), [])
        replies.append(reply)
        try:
            link.send(offer)
            if offer.length <= EAGER_BYTES:
                await self._server.send(link, Want(offer.root, 0))
            while not reply.done():
                moved = link.bytes_moved
                await asyncio.wait({reply}, timeout=STALL_SECONDS)
                if not reply.done() and link.bytes_moved == moved:
                    link.abort("no reply to an offer")
            return await reply
        finally:
            replies.remove(reply)
            if not replies:
                del self._replies[link, offer.root]
                if not reply.done():
                    link.uploads.stop(offer.root)
