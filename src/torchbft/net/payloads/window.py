"""Limits how many bytes a peer requests at a time.

A round can have hundreds of payloads. Requested all at once, each would be so slow that its holder
is replaced (``source_selection.py``), and the rest of every interrupted segment would be wasted.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from torchbft.net.messages import SEGMENT_BYTES
from torchbft.net.payloads.source_selection import FAIR_RATE, TRIAL_SECONDS

WINDOW_BYTES = 8 * SEGMENT_BYTES
"""Eight large transfers share 100 Mbit/s at more than ``FAIR_RATE`` each. Small ones are limited
by latency, so more of them fit."""


class FetchWindow:
    """Admits fetches in order of arrival. Each counts with its size, up to one segment."""

    def __init__(self) -> None:
        self._free, self._turn, self._released = WINDOW_BYTES, asyncio.Lock(), asyncio.Event()

    @asynccontextmanager
    async def reserve(self, nbytes: int) -> AsyncIterator[None]:
        """Wait until a transfer of ``nbytes`` may start, and count it while the block runs.

        It stops counting after the time that it would take on the slowest supported link, so that
        holders which trickle cannot block the window for longer than the round's timeouts allow.
        """
        held = min(nbytes, SEGMENT_BYTES)
        if not held:
            yield
            return
        async with self._turn:
            while self._free < held:
                self._released.clear()
                await self._released.wait()
            self._free -= held

        def release() -> None:
            nonlocal held
            self._free, held = self._free + held, 0
            self._released.set()

        seconds = nbytes * (WINDOW_BYTES / SEGMENT_BYTES) / FAIR_RATE
        timer = asyncio.get_running_loop().call_later(max(seconds, TRIAL_SECONDS), release)
        try:
            yield
        finally:
            timer.cancel()
            release()
