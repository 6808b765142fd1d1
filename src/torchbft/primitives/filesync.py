"""Write files, and flush them to stable storage with the strongest call that the system offers.

On macOS, ``fsync`` leaves data in the drive's cache, where a power failure loses it, and
``fdatasync`` does not exist. ``F_FULLFSYNC`` replaces both.
"""

from __future__ import annotations

import errno
import fcntl
import mmap
import os
from collections.abc import Iterable

DIRECT_BYTES = 4 << 20
"""Bytes in one write past the page cache."""
_UNSUPPORTED = {errno.EINVAL, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY}


def sync_file(descriptor: int) -> None:
    """Make the content and metadata of a file or directory durable. Raises OSError."""
    if not _try_full_sync(descriptor):
        os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Make a file's content and size durable, but maybe not its timestamps. Raises OSError."""
    if not _try_full_sync(descriptor):
        getattr(os, "fdatasync", os.fsync)(descriptor)


def _try_full_sync(descriptor: int) -> bool:
    """Call ``F_FULLFSYNC``. Return False if the system or the file system does not have it."""
    if (command := getattr(fcntl, "F_FULLFSYNC", None)) is None:
        return False
    try:
        fcntl.fcntl(descriptor, command)
    except OSError as error:
        if error.errno in _UNSUPPORTED:  # network file systems, for example
            return False
        raise
    return True


def write_all(descriptor: int, data: bytes | memoryview, offset: int) -> None:
    """Write all of ``data`` at ``offset``, continuing after short writes."""
    view = memoryview(data)
    while view.nbytes:
        written = os.pwrite(descriptor, view, offset)
        view, offset = view[written:], offset + written


def write_pages(descriptor: int, pages: memoryview, offset: int) -> None:
    """Like ``write_all``, past the page cache where the file system allows that.

    Filling the cache and freeing it again takes several times the CPU time of the write. The memory
    and the offset must begin with a page.
    """
    flags, done = fcntl.fcntl(descriptor, fcntl.F_GETFL), 0
    try:
        fcntl.fcntl(descriptor, fcntl.F_SETFL, flags | getattr(os, "O_DIRECT", 0))
        while count := min(len(pages) - done, DIRECT_BYTES) // mmap.PAGESIZE * mmap.PAGESIZE:
            done += os.pwrite(descriptor, pages[done : done + count], offset + done)
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise
    finally:
        fcntl.fcntl(descriptor, fcntl.F_SETFL, flags)
    write_all(descriptor, pages[done:], offset + done)


def write_chunks(descriptor: int, chunks: Iterable[memoryview]) -> None:
    """Write a file from its start, with ``write_pages`` unless it is small."""
    staged, filled, offset = memoryview(mmap.mmap(-1, DIRECT_BYTES, mmap.MAP_PRIVATE)), 0, 0
    for rest in chunks:
        while count := min(len(rest), DIRECT_BYTES - filled):
            staged[filled : filled + count], rest = rest[:count], rest[count:]
            filled += count
            if filled == DIRECT_BYTES:
                write_pages(descriptor, staged, offset)
                filled, offset = 0, offset + DIRECT_BYTES
    write_all(descriptor, staged[:filled], offset)
