"""A pytest plugin that appends each test's CPU seconds to a file.

The time includes fixtures and child processes, but not a detached node that outlives its parent.
"""

import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

MIN_SCANNED_SECONDS = 0.05
"""Finding the descendants takes milliseconds, so it is skipped after a shorter test."""


def descendants_seconds():
    """Return the CPU time of the live descendants, and of those that were waited for."""
    own = psutil.Process()
    seconds = sum(own.cpu_times()[2:4])
    for child in own.children(recursive=True):
        with suppress(psutil.Error):  # it has just ended
            seconds += sum(child.cpu_times()[:4])
    return seconds


class CpuTimes:
    """Writes a line of seconds, tier and id for each test."""

    def __init__(self, path):
        self._path = Path(path).absolute()
        self._descendants = 0.0

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        began = time.monotonic()
        used = time.process_time()
        result = yield
        seconds = time.process_time() - used
        if time.monotonic() - began > MIN_SCANNED_SECONDS:
            before = self._descendants
            self._descendants = descendants_seconds()
            seconds += max(self._descendants - before, 0.0)
        tier = "slow" if item.get_closest_marker("slow") else "quick"
        with self._path.open("a") as file:
            file.write(f"{seconds:.2f}\t{tier}\t{item.nodeid}\n")
        return result
