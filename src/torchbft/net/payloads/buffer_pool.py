"""Memory for segments on their way in, used again and again: fresh memory costs more than the copy
into it."""

from __future__ import annotations

import mmap

from torchbft.net.aead import sealed_size
from torchbft.net.messages import SEGMENT_BYTES

KEPT = 4
"""Free buffers kept for all connections together: two to receive into, one to open what is sealed,
one to spare. Small payloads touch only the beginning of theirs."""


class Buffers:
    """Buffers of one size, each with room for a sealed segment. May be used from any thread."""

    def __init__(self) -> None:
        self._free: list[memoryview] = []

    def take(self) -> memoryview:
        """The buffer that was given back last, whatever is in it, or a new one."""
        try:
            return self._free.pop()
        except IndexError:
            return memoryview(mmap.mmap(-1, sealed_size(SEGMENT_BYTES)))

    def give(self, buffer: memoryview) -> None:
        """Nobody uses it any more."""
        if len(self._free) < KEPT:
            self._free.append(buffer)
