"""The fetch window admits a bounded number of bytes, in order, and cannot be blocked."""

import asyncio

import pytest

from torchbft.net.messages import SEGMENT_BYTES
from torchbft.net.payloads import window


async def admitted(sizes: list[int], expected: int) -> list[int]:
    """Start fetches that never end, and return those that are admitted."""
    started: list[int] = []
    shared = window.FetchWindow()

    async def fetch(index: int) -> None:
        async with shared.reserve(sizes[index]):
            started.append(index)
            await asyncio.Event().wait()

    tasks = [asyncio.create_task(fetch(index)) for index in range(len(sizes))]
    async with asyncio.timeout(60):
        while len(started) < expected:
            await asyncio.sleep(0)
    for _ in range(20):
        await asyncio.sleep(0)
    for task in tasks:
        task.cancel()
    return started


def test_eight_large_fetches_or_many_small_ones_run_at_a_time() -> None:
    assert asyncio.run(admitted([10 * SEGMENT_BYTES] * 12, 8)) == list(range(8))
    assert asyncio.run(admitted([20_000] * 256, 256)) == list(range(256))


def test_a_fetch_that_trickles_stops_counting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(window, "TRIAL_SECONDS", 0.0)
    monkeypatch.setattr(window, "FAIR_RATE", 1e12)
    assert asyncio.run(admitted([SEGMENT_BYTES] * 12, 12)) == list(range(12))
