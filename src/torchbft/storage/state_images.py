"""Files in shared memory, into which a node steps the agreed state. Linux only.

An *image* has the bytes of a checkpoint. New memory costs more than the outer step, so the node
steps into an image whose old state nobody reads any more. Every reader holds a shared ``flock``,
which lasts as long as its descriptor or mapping. So a trainer that lags, or a script that keeps a
state, never sees it change. A forked process has no lock of its own on what it inherited.
"""

from __future__ import annotations

import fcntl
import mmap
import os
import weakref
from collections.abc import Callable
from contextlib import suppress
from io import BufferedReader
from pathlib import Path

import numpy as np

from torchbft.primitives.filemap import (
    anonymous_file,
    descriptor_path,
    has_memory_files,
    open_shared,
)
from torchbft.primitives.filesync import write_pages

MAX_IMAGES = 3
"""The current state, the next, and one that a reader has not released yet."""
HEADER_SLACK = 1 << 20
"""The header's length varies from round to round."""


class _Lease(np.ndarray):
    """The bytes of an image. Whatever refers to them keeps the locked file open."""

    file: BufferedReader


class StateImage:
    """One image. Raises OSError if there is no memory for it.

    Attributes:
        capacity: The most bytes that it can hold.
        path: Lets another process of this user open it.
    """

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self._descriptor = anonymous_file()
        weakref.finalize(self, os.close, self._descriptor)
        os.posix_fallocate(self._descriptor, 0, capacity)  # an error now, and no signal later
        self._memory = mmap.mmap(self._descriptor, capacity)
        self.path = descriptor_path(self._descriptor)

    def claim(self) -> bool:
        """Lock out new readers until ``fill`` returns, unless the image still has one."""
        with suppress(BlockingIOError):
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return True
        return False

    def fill[T](self, size: int, write: Callable[[memoryview], T]) -> tuple[T, BufferedReader]:
        """After ``claim``, pass ``size`` bytes to ``write``. Return its result and a reader."""
        os.ftruncate(self._descriptor, size)
        lease = np.frombuffer(self._memory, np.uint8, size).view(_Lease)
        result = write(lease.data)
        fcntl.flock(self._descriptor, fcntl.LOCK_UN)
        lease.file = open_shared(self.path)
        return result, lease.file

    def copy_to(self, path: Path) -> None:
        """Write the image to a file, without syncing it. Raises OSError."""
        size = os.fstat(self._descriptor).st_size
        with path.open("wb", buffering=0) as file:
            write_pages(file.fileno(), memoryview(self._memory)[:size], 0)


class StateImages:
    """A node's images.

    Args:
        may_hold: Takes the bytes that the images would need, and those that they have. Returns
            whether the machine can spare them.
    """

    def __init__(self, may_hold: Callable[[int, int], bool]) -> None:
        self._may_hold = may_hold
        self._images: list[StateImage] = []

    def claim(self, size: int) -> StateImage | None:
        """Return an image to ``fill``, or None if the state has to go to the disk instead."""
        for image in [*self._images]:
            if image.claim():
                if size <= image.capacity:
                    return image
                self._images.remove(image)  # the run has unfrozen tensors
        capacity = size + HEADER_SLACK + -size % mmap.PAGESIZE
        held = sum(image.capacity for image in self._images)
        wanted = max(held + capacity, 2 * capacity)  # one alone would serve only every other round
        if len(self._images) >= MAX_IMAGES or not (
            are_supported() and self._may_hold(wanted, held)
        ):
            return None
        try:
            image = StateImage(capacity)
        except OSError:
            return None
        self._images.append(image)
        return image if image.claim() else None


def are_supported() -> bool:
    """Return whether this process can make images that the user's other processes can open."""
    with suppress(OSError):  # it belongs to root if this process has gained privileges
        has_calls = has_memory_files() and hasattr(os, "posix_fallocate")
        return has_calls and descriptor_path(0).parent.stat().st_uid == os.geteuid()
    return False
