"""Divide a machine's cores and memory among the nodes of one user that run on it.

Nodes share only within a *pool*: the host, or a job or service that has limits of its own. Each
node locks one byte in its pool's range of a file, and the system releases that lock when the node
exits. A node that cannot use the file takes itself to be alone.
"""

from __future__ import annotations

import fcntl
import os
import tempfile
import time
import zlib
from contextlib import suppress
from pathlib import Path

from torchbft.primitives.machine import (
    LocalSettings,
    available_memory,
    core_pool,
    memory_pool,
    usable_cores,
)

MAX_NODES = 64
SHARED_DIRECTORY = Path("/dev/shm")
"""Unlike the temporary directory, it is common to services with ``PrivateTmp``."""
RECOUNT_SECONDS = 2.0
MEMORY_SHARE = 0.5
"""The agreed states of all nodes may take this much of the memory that is otherwise available."""
MEMORY_PER_THREAD = 256 << 20
"""A thread's buffers take about 8 MiB, which should be a small part of the available memory."""


class MachineShare:
    """One node's share. Close it when the node exits.

    Attributes:
        settings: The member's local settings.
    """

    def __init__(self, settings: LocalSettings) -> None:
        self.settings = settings
        self._descriptor = _open_register()
        self._core_slots = self._enter(core_pool())
        self._memory_slots = self._enter(memory_pool())
        self._cores = usable_cores()
        if memory := available_memory():
            self._cores = min(self._cores, memory // MEMORY_PER_THREAD)
        self._nodes = 1
        self._counted_at = -RECOUNT_SECONDS

    def nodes(self) -> int:
        """Return how many nodes share this one's cores."""
        if time.monotonic() >= self._counted_at + RECOUNT_SECONDS:
            self._nodes = self._count(self._core_slots)
            self._counted_at = time.monotonic()
        return self._nodes

    def threads(self) -> int:
        """Return how many threads this node may use for tensor work."""
        return self.settings.threads or max(self._cores // self.nodes(), 1)

    def may_hold(self, wanted: int, held: int) -> bool:
        """Return whether states may take ``wanted`` bytes of memory, where they take ``held``."""
        if self.settings.is_state_in_memory is not None:
            return self.settings.is_state_in_memory
        return wanted <= MEMORY_SHARE * (
            available_memory() / self._count(self._memory_slots) + held
        )

    def close(self) -> None:
        """Leave the share to the other nodes."""
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None

    def _enter(self, pool: str) -> list[int]:
        """Take a slot in a pool, and return its other slots."""
        first = MAX_NODES * (2 + zlib.crc32(os.fsencode(pool)))
        slots = range(first, first + MAX_NODES)
        own = next(filter(self._lock, slots), None)
        return [slot for slot in slots if slot != own]

    def _count(self, others: list[int]) -> int:
        return 1 if self._descriptor is None else 1 + sum(map(self._is_taken, others))

    def _lock(self, slot: int, operation: int = fcntl.LOCK_EX) -> bool:
        if self._descriptor is not None:
            with suppress(OSError):
                fcntl.lockf(self._descriptor, operation | fcntl.LOCK_NB, 1, slot)
                return True
        return False

    def _is_taken(self, slot: int) -> bool:
        """The probe is a shared lock, so that nodes which count at once do not see each other's."""
        is_free = self._lock(slot, fcntl.LOCK_SH)
        if is_free and self._descriptor is not None:
            fcntl.lockf(self._descriptor, fcntl.LOCK_UN, 1, slot)
        return not is_free


def _open_register() -> int | None:
    """Another user could have created the file, to make this node slow."""
    try:
        is_usable = os.access(SHARED_DIRECTORY, os.W_OK)
        directory = SHARED_DIRECTORY if is_usable else tempfile.gettempdir()
        path = Path(directory, f"torchbft-nodes-{os.geteuid()}")
        flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
        descriptor = os.open(path, flags, 0o600)
    except OSError:
        return None
    with suppress(OSError):  # a file system without locks
        fcntl.lockf(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB, 1, MAX_NODES)
        if os.fstat(descriptor).st_uid == os.geteuid():
            return descriptor
    os.close(descriptor)
    return None
