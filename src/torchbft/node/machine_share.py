"""Divide a machine's cores and memory among the nodes of one user that run on it.

Each node locks one byte of a file in the temporary directory, and the system releases that lock
when the node exits. A node that cannot use the file takes itself to be alone.
"""

from __future__ import annotations

import fcntl
import os
import tempfile
import time
from contextlib import suppress
from pathlib import Path

from torchbft.primitives.machine import LocalSettings, available_memory, usable_cores

MAX_NODES = 64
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
        self._slot = next((slot for slot in range(MAX_NODES) if self._lock(slot)), None)
        self._cores = usable_cores()
        if memory := available_memory():
            self._cores = min(self._cores, memory // MEMORY_PER_THREAD)
        self._nodes = 1
        self._counted_at = -RECOUNT_SECONDS

    def nodes(self) -> int:
        """Return how many nodes run on this machine."""
        if self._descriptor is not None and time.monotonic() >= self._counted_at + RECOUNT_SECONDS:
            others = (slot for slot in range(MAX_NODES) if slot != self._slot)
            self._nodes = 1 + sum(map(self._is_taken, others))
            self._counted_at = time.monotonic()
        return self._nodes

    def threads(self) -> int:
        """Return how many threads this node may use for tensor work."""
        return self.settings.threads or max(self._cores // self.nodes(), 1)

    def may_hold(self, wanted: int, held: int) -> bool:
        """Return whether states may take ``wanted`` bytes of memory, where they take ``held``."""
        if self.settings.is_state_in_memory is not None:
            return self.settings.is_state_in_memory
        return wanted <= MEMORY_SHARE * (available_memory() / self.nodes() + held)

    def close(self) -> None:
        """Leave the share to the other nodes."""
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None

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
        path = Path(tempfile.gettempdir(), f"torchbft-nodes-{os.geteuid()}")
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
