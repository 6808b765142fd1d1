"""Reusable segment buffers. Faulting in fresh pages costs more than copying a segment."""

from __future__ import annotations

import mmap

from torchbft.net.aead import encrypted_size
from torchbft.net.messages import SEGMENT_BYTES

MAX_FREE = 4
"""Free buffers kept for all connections: two for receiving, one for decrypting and one spare. Small
payloads touch only the first pages of a buffer."""


class BufferPool:
    """Buffers that each hold one encrypted segment. Thread-safe."""

    def __init__(self) -> None:
        self._free: list[memoryview] = []

    def acquire(self) -> memoryview:
        """Return the most recently released buffer, uncleared, or a new one."""
        try:
            return self._free.pop()
        except IndexError:
            return memoryview(mmap.mmap(-1, encrypted_size(SEGMENT_BYTES)))

    def release(self, buffer: memoryview) -> None:
        """Return a buffer that is no longer in use to the pool."""
        if len(self._free) < MAX_FREE:
            self._free.append(buffer)
