"""The cores and memory that this process may use, and the local settings that limit them.

The settings are environment variables, so a node inherits them from its trainer. None of them
changes a payload or a root, and members may differ in them.
"""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import RunSpec

THREADS, SAVE_EVERY = "TORCHBFT_THREADS", "TORCHBFT_SAVE_EVERY"
STATE_IN_MEMORY = "TORCHBFT_STATE_IN_MEMORY"
MAX_THREADS, MAX_SAVE_EVERY = 1024, 1000

PROC, CGROUPS = Path("/proc"), Path("/sys/fs/cgroup")
_SWITCH = {"auto": None, "on": True, "1": True, "off": False, "0": False}


@dataclass(frozen=True)
class LocalSettings:
    """How a member uses its machine.

    Attributes:
        threads: The node's threads for tensor work, or 0 for its share of the cores.
        save_every: The rounds between two checkpoints, and between two saves of optimizer state.
        is_state_in_memory: Whether the node keeps the agreed state in shared memory. None leaves
            that to the available memory.
        saves_by_time: Skip saves that would take too much of the time.
    """

    threads: int = 0
    save_every: int = 1
    is_state_in_memory: bool | None = None
    saves_by_time: bool = False

    def save_every_in(self, run: RunSpec) -> int:
        """Return ``save_every``, or 1 in a run that needs the files of every round."""
        return 1 if _needs_every_round(run) else self.save_every

    def saves_by_time_in(self, run: RunSpec) -> bool:
        """Return ``saves_by_time``, or False in such a run."""
        return self.saves_by_time and not _needs_every_round(run)

    @staticmethod
    def from_environment() -> LocalSettings:
        """Read the settings. Raises ConfigError for an invalid value."""
        switch = os.environ.get(STATE_IN_MEMORY, "").strip().lower() or "auto"
        if switch not in _SWITCH:
            raise _invalid(STATE_IN_MEMORY, "auto, on or off")
        return LocalSettings(
            _count(THREADS, MAX_THREADS, default=0),
            _count(SAVE_EVERY, MAX_SAVE_EVERY, default=1),
            _SWITCH[switch],
            saves_by_time=not os.environ.get(SAVE_EVERY, "").strip(),
        )


def _needs_every_round(run: RunSpec) -> bool:
    """Audits and rollouts start from past states, and gossip has no payloads to replay."""
    return bool(run.audit or run.rl or run.is_gossip)


def _count(name: str, most: int, *, default: int) -> int:
    text = os.environ.get(name, "").strip()
    if not text:
        return default
    if not (len(text) < 10 and text.isdecimal() and 1 <= int(text) <= most):
        raise _invalid(name, f"an integer from 1 to {most}")
    return int(text)


def _invalid(name: str, expected: str) -> ConfigError:
    return ConfigError(
        f"{name} must be {expected}, got {os.environ[name][:40]!r}",
        hint="correct or unset this environment variable",
        code="bad-local-setting",
    )


def usable_cores() -> int:
    """Return the cores that this process may run on, within its job's or container's quota."""
    return min([len(_affinity()), *(cores for _, cores in _core_limits())])


def machine_memory() -> int:
    """Return the bytes of physical memory, or the job's or container's limit if that is lower."""
    physical = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return min([physical, *(limit for _, limit in _memory_limits())])


def available_memory() -> int:
    """Return the bytes that this process can take without swapping, or 0 if that is unknown."""
    try:
        limits = [1024 * _fields(PROC / "meminfo")["MemAvailable:"]]
    except OSError, KeyError, ValueError:
        return 0
    for group, limit in _memory_limits():
        with suppress(OSError, ValueError):
            usage = _fields(group / "memory.stat")
            used = ("total_rss", "total_shmem") if "total_rss" in usage else ("anon", "shmem")
            limits.append(limit - sum(usage.get(name, 0) for name in used))
    return max(min(limits), 0)


def core_pool() -> str:
    """Return a name that is equal for the processes which compete for the same cores."""
    return f"cores {_affinity()} of {_tightest(_core_limits(), usable_cores())}"


def memory_pool() -> str:
    """Return a name that is equal for the processes which compete for the same memory."""
    return f"memory of {_tightest(_memory_limits(), machine_memory())}"


def _tightest(limits: Iterator[tuple[Path, int]], in_effect: int) -> str:
    """Return the outermost cgroup that sets the limit in effect, if any does."""
    groups = [str(group) for group, limit in limits if limit == in_effect]
    return groups[-1] if groups else "the host"


def _affinity() -> list[int]:
    has_affinity = hasattr(os, "sched_getaffinity")
    return sorted(os.sched_getaffinity(0) if has_affinity else range(os.cpu_count() or 1))


def _core_limits() -> Iterator[tuple[Path, int]]:
    for group in _cgroups("cpu"):
        for files in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
            with suppress(OSError, ValueError):  # another version of cgroups, or no limit
                quota, period = map(int, " ".join((group / x).read_text() for x in files).split())
                if quota > 0:
                    yield group, math.ceil(quota / period)


def _memory_limits() -> Iterator[tuple[Path, int]]:
    for group in _cgroups("memory"):
        for name in ("memory.max", "memory.high", "memory.limit_in_bytes"):
            with suppress(OSError, ValueError):  # another version of cgroups, or no limit
                yield group, int((group / name).read_text())


def _fields(path: Path) -> dict[str, int]:
    return {words[0]: int(words[1]) for words in map(str.split, path.read_text().splitlines())}


def _cgroups(controller: str) -> Iterator[Path]:
    """Yield the directories whose limits apply to this process, in version 1 or 2 of cgroups."""
    with suppress(OSError, ValueError):
        for line in (PROC / "self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if not controllers or controller in controllers.split(","):
                own = Path(path.lstrip("/"))
                top = CGROUPS / controller if controllers else CGROUPS
                yield from (top / group for group in (own, *own.parents))
