"""Memory-mapped files, by which a trainer and its node share tensors without copying them."""

from __future__ import annotations

import ctypes
import fcntl
import mmap
import os
import tempfile
import threading
import weakref
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from io import BufferedReader
from pathlib import Path
from typing import NamedTuple

from torchbft.primitives.errors import temporary_space

MIN_MAPPED_BYTES = 4 << 20
"""Smaller data is copied instead: that is as fast, and holds no file open."""

_FAULT_BYTES = 2 << 20
"""A page fault may map the whole aligned range of this size, including pages just evicted."""

_LIBC = ctypes.CDLL(None, use_errno=True)
_CLOSE_ON_EXEC = 1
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
        locked = None if shared else _lock_anew(descriptor)
        own = os.dup(descriptor) if locked is None else locked
        try:
            self = super().__new__(cls, own, 0, access=access)
        except BaseException:
            os.close(own)
            raise
        self.descriptor = own
        self.address = ctypes.addressof(ctypes.c_char.from_buffer(self))
        locker = None if locked is None else os.getpid()
        self._close_descriptor = weakref.finalize(self, _release, own, locker)
        self._close_descriptor.atexit = False  # other exit handlers may still read the mapping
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


def _lock_anew(descriptor: int) -> int | None:
    """If a file may be a node's image of a state, open it again with a reader's lock of its own."""
    with suppress(OSError):  # not Linux
        if not os.fstat(descriptor).st_nlink:
            with open_shared(descriptor_path(descriptor)) as file:
                return os.dup(file.fileno())
    return None


def _release(descriptor: int, locker: int | None) -> None:
    """Close a mapping's file. A forked DataLoader worker would keep its lock for good."""
    if locker == os.getpid():
        fcntl.flock(descriptor, fcntl.LOCK_UN)
    os.close(descriptor)


def map_file(source: int | str | os.PathLike[str]) -> memoryview:
    """Return a copy-on-write view of a file, given by path or descriptor. Raises OSError."""
    if not isinstance(source, int):
        with open_shared(source) as file:
            return map_file(file.fileno())
    return memoryview(FileMap(source) if os.fstat(source).st_size else b"")


def open_shared(path: str | os.PathLike[str]) -> BufferedReader:
    """Open a file to read it. Raises OSError.

    A file without a name may be a node's image of a state, so it gets a reader's lock.
    """
    with ExitStack() as on_failure:
        file = on_failure.enter_context(Path(path).open("rb"))
        if not os.fstat(file.fileno()).st_nlink:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        on_failure.pop_all()
    return file


def descriptor_path(descriptor: int) -> Path:
    """Return the path by which this user's other processes can open a file on Linux."""
    return Path(f"/proc/{os.getpid()}/fd/{descriptor}")


class MappedFile(NamedTuple):
    """A file that one process has mapped, as another process on that machine can find it."""

    path: str
    identity: str

    def map(self) -> memoryview | None:
        """Map the file, or return None if this process cannot reach it."""
        with suppress(OSError):
            if _identity(Path(self.path).stat()) == self.identity:  # elsewhere it may be a pipe
                return map_file(self.path)
        return None


def find_mapped(address: int) -> tuple[MappedFile, int] | None:
    """Return the file that is mapped copy-on-write at an address, and the offset in it."""
    with _lock:
        found = next((x for x in _private_maps if 0 <= address - x.address < len(x)), None)
    with suppress(OSError):  # not Linux
        if found is not None:
            path, status = descriptor_path(found.descriptor), os.fstat(found.descriptor)
            return MappedFile(str(path), _identity(status)), address - found.address
    return None


def _identity(status: os.stat_result) -> str:
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return f"{boot} {status.st_dev} {status.st_ino} {status.st_size}"


def has_memory_files() -> bool:
    """Return whether ``anonymous_file`` uses memory. conda's Python has no wrapper of this call."""
    return hasattr(_LIBC, "memfd_create")


def anonymous_file() -> int:
    """Return the descriptor of a new file that has no name, in memory where the system allows."""
    if not has_memory_files():
        with tempfile.TemporaryFile() as file:
            return os.dup(file.fileno())
    descriptor: int = _LIBC.memfd_create(b"torchbft", _CLOSE_ON_EXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), "cannot create a file in memory")
    return descriptor


def shared_buffer(size: int) -> memoryview:
    """Return ``size`` > 0 writable bytes that another process can map. Raises StorageError."""
    with temporary_space(), open(anonymous_file(), "r+b") as file:
        if not has_memory_files():  # a mapped page for which the disk has no space raises SIGBUS
            file.writelines(bytes(_FAULT_BYTES) for _ in range(0, size, _FAULT_BYTES))
        file.truncate(size)
        return memoryview(FileMap(file.fileno(), shared=True))


def descriptor_of(view: memoryview) -> int | None:
    """Return the descriptor of the file that ``view`` covers entirely, if there is one."""
    mapping = view.obj
    whole = isinstance(mapping, FileMap) and view.nbytes == len(mapping)
    return mapping.descriptor if whole else None  # type: ignore[attr-defined]


def is_same_file(one: memoryview | None, other: memoryview | None) -> bool:
    """Return whether two views are mappings of the same whole file."""
    first, second = (None if view is None else descriptor_of(view) for view in (one, other))
    return first is not None and second is not None and os.path.sameopenfile(first, second)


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
