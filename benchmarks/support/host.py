"""Describe the machine that a benchmark ran on, and how much CPU time was stolen from it.

``stolen`` is the fraction of the demanded CPU time that the hypervisor gave to other guests during
the benchmark, or None if the system does not report it. Stolen time inflates wall times, especially
where threads wait for each other.
"""

from __future__ import annotations

import os
import platform
from collections.abc import Sequence
from pathlib import Path

IDLE, WAITING, STOLEN = 3, 4, 7
"""Indices in the first line of /proc/stat: user nice system idle iowait irq softirq steal."""


class Host:
    """Create one before the measurement and call ``report`` afterwards."""

    def __init__(self) -> None:
        self._before = _cpu_times()

    def report(self) -> dict[str, object]:
        """Return the machine's description for a benchmark's JSON output."""
        return {
            "machine": f"{platform.system()} {platform.machine()}, {os.cpu_count()} cores",
            "processor": _cpu_model(),
            "load": os.getloadavg(),
            "stolen": stolen(self._before, _cpu_times()),
        }


def stolen(before: Sequence[int], after: Sequence[int]) -> float | None:
    """Return the stolen fraction between two readings of /proc/stat."""
    if len(before) <= STOLEN or len(after) <= STOLEN:
        return None
    spent = [b - a for a, b in zip(before, after, strict=True)]
    demanded = sum(spent) - spent[IDLE] - spent[WAITING]
    return round(spent[STOLEN] / demanded, 3) if demanded > 0 else 0.0


def _cpu_times() -> list[int]:
    stat = Path("/proc/stat")
    words = stat.read_text().split("\n", 1)[0].split() if stat.exists() else []
    return [int(word) for word in words[1 : STOLEN + 2]]  # user and nice include guest time


def _cpu_model() -> str:
    info = Path("/proc/cpuinfo")
    for line in info.read_text().splitlines() if info.exists() else ():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.processor() or "unknown"
