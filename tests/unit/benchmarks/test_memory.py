"""The memory benchmark detects growth, and reports none for constant memory."""

from __future__ import annotations

import math
import mmap
import os
import sys

import memory
import pytest

MB = 1_000_000


def test_the_slope_ignores_the_warm_up() -> None:
    flat = [(number, 40 * MB + min(number, 50) * MB) for number in range(200)]
    leaking = [(number, 40 * MB + number * MB // 4) for number in range(200)]
    assert abs(memory.slope(flat)) < 1e-6
    assert memory.slope(leaking) == pytest.approx(0.25, abs=0.01)
    assert math.isnan(memory.slope(flat[:20]))


def test_the_worst_peer_of_each_role_is_reported() -> None:
    samples = {
        ("a", "node"): [(50, 30 * MB), (150, 30 * MB)],
        ("b", "node"): [(50, 31 * MB), (150, 51 * MB)],
        ("a", "trainer"): [(50, 10 * MB), (150, 10 * MB)],
    }
    report = memory.figures(samples)
    assert report["node"] == {"most_mb": 51.0, "steepest_mb_per_round": 0.2}
    assert report["trainer"]["steepest_mb_per_round"] == 0


@pytest.mark.skipif(sys.platform != "linux", reason="smaps_rollup exists only on Linux")
def test_private_bytes_grow_with_what_is_allocated() -> None:
    before = memory.private_bytes(os.getpid())
    with mmap.mmap(-1, 20 * MB, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS) as fresh:
        fresh.write(b"x" * len(fresh))
        assert memory.private_bytes(os.getpid()) - before > 15 * MB
    assert memory.private_bytes(2**22 + 1) == 0
