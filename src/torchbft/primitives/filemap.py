"""Memory-mapped files, by which a trainer and its node share tensors without copying them."""

from __future__ import annotations

import ctypes
import mmap
import os
import tempfile
import threading
import weakref
from collections.abc import Iterator
from pathlib import Path

MIN_MAPPED_BYTES = 4 << 20
"""Smaller data is copied instead: that is as fast, and holds no file open."""

_FAULT_BYTES = 2 << 20
"""A page fault may map the whole aligned range of this size, including pages just evicted."""

_private_maps: weakref.WeakSet[FileMap] = weakref.WeakSet()
_lock = threading.Lock()


class FileMap(mmap.mmap):
    """A mapping of a whole, non-empty file that keeps a descriptor to pass to another process.

    Args:
        descriptor: An open file. It is duplicated, so the caller may close it.
        shared: Writes reach the file. By default the mapping is copy-on-write.
    """

    descriptor: int
    address: int

    def __new__(cls, descriptor: int, *, shared: bool = False) -> FileMap:
        access = mmap.ACCESS_WRITE if shared else mmap.ACCESS_COPY
        self = super().__new__(cls, descriptor, 0, access=access)
        self.descriptor = os.dup(descriptor)
        self.address = ctypes.addressof(ctypes.c_char.from_buffer(self))
        self._close_descriptor = weakref.finalize(self, os.close, self.descriptor)
        if not shared:
            with _lock:
                _private_maps.add(self)
        return self

    _close_descriptor: weakref.finalize  # type: ignore[type-arg]

    def close(self) -> None:
        """Unmap the file and close the descriptor."""
        with _lock:
            _private_maps.discard(self)
        super().close()
        self._close_descriptor()


def map_file(source: int | str | os.PathLike[str]) -> memoryview:
    """Return a copy-on-write view of a file, given by path or descriptor. Raises OSError."""
    if not isinstance(source, int):
        with Path(source).open("rb") as file:
            return map_file(file.fileno())
    return memoryview(FileMap(source) if os.fstat(source).st_size else b"")


def anonymous_file() -> int:
    """Return the descriptor of a new file that has no name, in memory where the system allows."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create("torchbft", os.MFD_CLOEXEC)
    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())


def shared_buffer(size: int) -> memoryview:
    """Return ``size`` > 0 writable bytes that another process can map. Raises OSError."""
    descriptor = anonymous_file()
    try:
        os.ftruncate(descriptor, size)
        return memoryview(FileMap(descriptor, shared=True))
    finally:
        os.close(descriptor)


def descriptor_of(view: memoryview) -> int | None:
    """Return the descriptor of the file that ``view`` covers entirely, if there is one."""
    mapping = view.obj
    whole = isinstance(mapping, FileMap) and view.nbytes == len(mapping)
    return mapping.descriptor if whole else None  # type: ignore[attr-defined]


def evict(address: int, size: int) -> None:
    """Remove a range of a copy-on-write mapping from this process's resident memory.

    The pages stay in the page cache and return on the next read, so a pass over a large file needs
    constant memory. Does nothing for any other memory.
    """
    if not hasattr(mmap, "MADV_DONTNEED"):
        return
    with _lock:
        for mapping in _private_maps:
            offset = address - mapping.address
            if size and 0 <= offset < len(mapping):
                slack = offset % _FAULT_BYTES
                mapping.madvise(mmap.MADV_DONTNEED, offset - slack, size + slack)


def evicted_blocks(view: memoryview, size: int) -> Iterator[memoryview]:
    """Yield a view of bytes in blocks, and ``evict`` each one when the next is requested."""
    for start in range(0, view.nbytes, size):
        block = view[start : start + size]
        yield block
        if isinstance(view.obj, FileMap) and not view.readonly:
            evict(ctypes.addressof(ctypes.c_char.from_buffer(block)), block.nbytes)
