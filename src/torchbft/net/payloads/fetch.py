"""Requests a payload from its holders, one at a time, and replaces a holder that is too slow.

``source_selection.py`` has the policy. The timeouts here only decide when to try another holder;
round deadlines belong to the protocol.
"""

from __future__ import annotations

import asyncio
from collections import Counter

from torchbft.net.endpoint import UnreachableError
from torchbft.net.messages import SEGMENT_BYTES, Refuse
from torchbft.net.payloads.connection import PayloadLink
from torchbft.net.payloads.download import Download
from torchbft.net.payloads.link_pool import LinkPool
from torchbft.net.payloads.source_selection import FLOOR_RATE, STALL_SECONDS
from torchbft.net.payloads.window import FetchWindow
from torchbft.primitives.ids import PeerId
from torchbft.storage.payloads import PayloadStore

BEST_RATE_DECAY = 0.95
"""Applied to the best observed rate after each large fetch. The estimate follows a slower network
within some rounds, but a single slow or Byzantine holder cannot pull it down."""

SLOW_SECONDS = 60.0
"""How long other downloads avoid a holder that was replaced, if they have a choice."""

REFUSAL_SECONDS = 0.05
"""Time for a refusal to leave before its link is closed. Without it, an author pushes again."""


class Fetcher:
    """Drives the attempts of downloads, and tracks the best transfer rate seen."""

    def __init__(self, store: PayloadStore, links: LinkPool) -> None:
        self._store, self._links = store, links
        self._now = asyncio.get_running_loop().time
        self._best_rate, self._window = 0.0, FetchWindow()
        self._decided_window = FetchWindow()  # which withheld payloads cannot occupy
        self._in_use: Counter[PeerId] = Counter()
        self._slow_until: dict[PeerId, float] = {}

    async def run(self, download: Download) -> None:
        """Try holders until the payload is stored, starting with a push that is in progress."""
        window = self._decided_window if download.is_decided else self._window
        while not await self._supervise(download):
            await download.settled.wait()
            # Anyone can offer a state, so such a download must not keep payloads waiting.
            size = 0 if download.is_transient else download.length - download.offset
            async with window.reserve(size):
                peer = download.sources.choose(self._now(), self._preferred())
                if peer is not None and not self._store.has(download.root):
                    await self._request(download, peer)
                if await self._supervise(download):
                    return
            if peer is None:
                await asyncio.sleep(download.sources.retry_delay(self._now()))

    def _preferred(self) -> set[PeerId]:
        """Return the holders to try first: connected, not in use and not recently too slow."""
        now, links = self._now(), self._links.by_peer
        idle = (peer for peer in links if links[peer] and not self._in_use[peer])
        return {peer for peer in idle if self._slow_until.get(peer, 0.0) <= now}

    async def _request(self, download: Download, peer: PeerId) -> None:
        """Start an attempt with a holder, unless another attempt starts while connecting."""
        self._in_use[peer] += 1
        try:
            # Not asyncio.wait_for, which can swallow a cancellation.
            async with asyncio.timeout(download.sources.trial_seconds(peer)):
                link = await self._links.connect(peer)
        except UnreachableError, TimeoutError:
            download.sources.record_attempt(peer, 0.0, self._now())
            return
        finally:
            self._in_use[peer] -= 1
        await download.settled.wait()
        if download.is_idle and not link.reason and not self._store.has(download.root):
            download.start_attempt(link)

    async def _supervise(self, download: Download) -> bool:
        """Watch the current attempt until it ends, if any. Return whether the payload is stored."""
        attempt, link = download.attempt, download.link
        if attempt is None or link is None:
            return self._store.has(download.root)
        rate, started_at, size = 0.0, self._now(), download.length - download.offset
        moved, moved_at = link.bytes_moved, started_at
        self._in_use[link.peer] += 1
        attempt.add_done_callback(lambda _: self._in_use.subtract([link.peer]))
        while not attempt.done():
            rate = await self._run_trial(download, attempt, link)
            if link.bytes_moved != moved or download.has_all_bytes:
                moved, moved_at = link.bytes_moved, self._now()
            elif self._now() - moved_at >= STALL_SECONDS:
                link.abort("transfer stalled")
                download.end_attempt()
        if download.attempt is attempt:
            download.attempt = None
        if not attempt.result():
            download.sources.record_attempt(link.peer, rate, self._now())
        elif size >= SEGMENT_BYTES:  # a smaller transfer measures latency, not bandwidth
            rate = size / max(self._now() - started_at, 1e-3)
            self._best_rate = max(rate, BEST_RATE_DECAY * self._best_rate)
        return attempt.result()

    async def _run_trial(
        self, download: Download, attempt: asyncio.Future[bool], link: PayloadLink
    ) -> float:
        """Measure an attempt for one trial, and end it if another holder should be tried.

        Returns:
            Bytes per second, or 0 if the attempt ended by itself or waits for its turn.
        """
        sources = download.sources
        started_at, before, read = self._now(), download.progress(), link.bytes_read
        await asyncio.wait({attempt}, timeout=min(sources.trial_seconds(link.peer), STALL_SECONDS))
        if attempt.done() or download.has_all_bytes:
            return 0.0
        sink = link.sink
        is_queued = isinstance(sink, Download) and sink is not download and sink.is_decided
        if is_queued and download.is_decided:
            return 0.0  # the download ahead of this one measures the holder
        now = self._now()
        rate = (download.progress() - before) / (now - started_at)
        remaining = download.length - download.bytes_received()
        if sources.should_switch(link.peer, rate, remaining, now, self._best_rate):
            self._slow_until[link.peer] = now + SLOW_SECONDS
            download.end_attempt()
            link.send(Refuse(download.root, "switching to another holder"))
            if download.is_decided and sink is download:
                # The rest of the segment would arrive twice, and slow the next holder down.
                asyncio.get_running_loop().call_later(REFUSAL_SECONDS, link.abort, "replaced")
        is_trickling = link.bytes_read - read < FLOOR_RATE * (now - started_at)
        if is_trickling and not self._links.is_neighbour(link.peer):
            link.abort("too slow")  # its relay may be at fault, and the next link uses another
        return rate
