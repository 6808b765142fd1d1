"""Requests a payload from its holders, one at a time, and replaces a holder that is too slow.

``source_selection.py`` has the policy. The timeouts here only decide when to try another holder;
round deadlines belong to the protocol.
"""

from __future__ import annotations

import asyncio

from torchbft.net.endpoint import UnreachableError
from torchbft.net.messages import SEGMENT_BYTES, Refuse
from torchbft.net.payloads.connection import PayloadLink
from torchbft.net.payloads.download import Download
from torchbft.net.payloads.link_pool import LinkPool
from torchbft.net.payloads.source_selection import STALL_SECONDS
from torchbft.primitives.ids import PeerId
from torchbft.storage.payloads import PayloadStore

BEST_RATE_DECAY = 0.95
"""Applied to the best observed rate after each large fetch. The estimate follows a slower network
within some rounds, but a single slow or Byzantine holder cannot pull it down."""


class Fetcher:
    """Drives the attempts of downloads, and tracks the best transfer rate seen."""

    def __init__(self, store: PayloadStore, links: LinkPool) -> None:
        self._store, self._links = store, links
        self._now = asyncio.get_running_loop().time
        self._best_rate = 0.0

    async def run(self, download: Download) -> None:
        """Try holders until the payload is stored, starting with a push that is in progress."""
        while not await self._supervise(download):
            await download.settled.wait()
            connected = {peer for peer, links in self._links.by_peer.items() if links}
            peer = download.sources.choose(self._now(), connected)
            if peer is None:
                await asyncio.sleep(download.sources.retry_delay(self._now()))
            else:
                await self._request(download, peer)

    async def _request(self, download: Download, peer: PeerId) -> None:
        """Start an attempt with a holder, unless another attempt starts while connecting."""
        try:
            # Not asyncio.wait_for, which can swallow a cancellation.
            async with asyncio.timeout(download.sources.trial_seconds(peer)):
                link = await self._links.connect(peer)
        except (UnreachableError, TimeoutError):
            download.sources.record_attempt(peer, 0.0, self._now())
            return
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
            Bytes per second, or 0 if the attempt ended by itself.
        """
        sources = download.sources
        started_at, before = self._now(), download.progress()
        await asyncio.wait({attempt}, timeout=min(sources.trial_seconds(link.peer), STALL_SECONDS))
        if attempt.done() or download.has_all_bytes:
            return 0.0
        now = self._now()
        rate = (download.progress() - before) / (now - started_at)
        remaining = download.length - download.bytes_received()
        if sources.should_switch(link.peer, rate, remaining, now, self._best_rate):
            download.end_attempt()
            link.send(Refuse(download.root, "switching to another holder"))
        return rate
