"""Write files, and flush them to stable storage with the strongest call that the system offers.

On macOS, ``fsync`` leaves data in the drive's cache, where a power failure loses it, and
``fdatasync`` does not exist. ``F_FULLFSYNC`` replaces both.
"""

from __future__ import annotations

import errno
import os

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
    if os.name != "posix":
        return False
    import fcntl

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
