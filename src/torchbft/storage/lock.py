"""An exclusive lock on a peer directory: two processes with the same key could double-sign.

Only the kernel's ``flock`` decides who holds the lock. The holder then writes its PID into the
file, for error messages and signals. That PID can be stale, so it is believed only while the
process has the file open.

A node whose trainer has exited appends the word ``alone``. A new process may stop such a node and
take the lock over.

Other hosts and containers cannot see the PID. They use the holder's ``heartbeat.py``.

A member takes seconds to load PyTorch before its node locks the directory. Meanwhile a second lock
file, the start marker, names the process that ``torchbft leave`` has to stop.
"""

from __future__ import annotations

import contextlib
import fcntl
import logging
import os
import signal
import tempfile
import time
from pathlib import Path

from torchbft.primitives.errors import StorageError
from torchbft.storage import heartbeat
from torchbft.storage.fsync import storage_error
from torchbft.storage.heartbeat import Heartbeat, read_beat, request_signal

LOCK_NAME, MARKER_NAME = "lock", "starting"

POLL_ATTEMPTS, POLL_SECONDS = 100, 0.01
"""Retries that cover two brief states: ``lock_holder`` probing with a shared lock, and a new holder
that has not yet written its PID."""

ALONE = b"alone"

LEAVE_SECONDS = 15.0
"""Time that a node gets to close its logs and connections after SIGTERM."""

DEAD_LOCK_SECONDS = 300.0
"""How long a file server may keep a dead host's lock. An NFSv4 lease usually has 90 s."""

_log = logging.getLogger(__name__)


def lock_holder(folder: Path, name: str = LOCK_NAME) -> int | None:
    """Return the PID of the process that holds a directory's lock, or None if it is free.

    Raises:
        StorageError: The lock is held by a process that cannot be identified, for example one in
            another container.
    """
    try:
        descriptor = os.open(folder / name, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return None
    try:
        for _ in range(POLL_ATTEMPTS):
            if _try_lock(descriptor, fcntl.LOCK_SH):
                return None
            pid = _recorded_pid(descriptor)
            if pid is not None:
                return pid
            time.sleep(POLL_SECONDS)
    finally:
        os.close(descriptor)
    raise StorageError(
        "the directory is locked by a process that is not visible from here",
        where=str(folder),
        hint="look for it in the other containers, accounts or machines that share the directory",
        code="lock-holder-unknown",
    )


def is_in_use(folder: Path, name: str = LOCK_NAME) -> bool:
    """Return whether a process on any host holds one of a directory's locks."""
    beat = read_beat(folder)
    is_beating = beat is not None and beat.is_recent
    try:
        descriptor = os.open(folder / name, os.O_RDONLY | os.O_NONBLOCK)
    except OSError:  # it may be another user's
        return is_beating
    try:
        is_locked = not _try_lock(descriptor, fcntl.LOCK_SH)
    except StorageError:
        return is_beating
    finally:
        os.close(descriptor)
    return is_locked or (beat is not None and is_beating and beat.is_foreign)


def check_locks(folder: Path) -> None:
    """Raise StorageError unless a file in this directory can be locked."""
    try:
        with tempfile.TemporaryFile(dir=folder) as file:
            _try_lock(file.fileno(), fcntl.LOCK_EX)
    except OSError as error:
        raise storage_error(error, folder, "creating a file") from error


def visible_holder(folder: Path, name: str = LOCK_NAME) -> int | None:
    """Return the PID of a lock's holder, if there is one that this process can signal."""
    with contextlib.suppress(StorageError):
        return lock_holder(folder, name)
    return None


def signal_holder(folder: Path, number: signal.Signals) -> bool:
    """Signal the directory's holder, wherever it runs. Return False if there is none."""
    if (pid := visible_holder(folder)) is not None:
        with contextlib.suppress(ProcessLookupError):  # it has just exited
            os.kill(pid, number)
    elif is_in_use(folder):
        request_signal(folder, number)
    else:
        return False
    return True


def stop_distant_holder(folder: Path, *names: str) -> bool:
    """Stop a holder whose PID is not visible, and return whether it released the locks in time."""
    until = time.monotonic() + 2 * LEAVE_SECONDS  # it may still be starting
    while any(is_in_use(folder, name) for name in names):
        if time.monotonic() > until:
            return False
        request_signal(folder, signal.SIGTERM)
        time.sleep(0.2)
    return True


def stop_lock_holder(folder: Path, pid: int, name: str = LOCK_NAME) -> bool:
    """Send SIGTERM to the lock holder, and return whether it released the lock in time."""
    with contextlib.suppress(ProcessLookupError):  # it has already exited
        os.kill(pid, signal.SIGTERM)
    until = time.monotonic() + LEAVE_SECONDS
    while lock_holder(folder, name) == pid:
        if time.monotonic() > until:
            return False
        time.sleep(POLL_SECONDS)
    return True


def _try_lock(descriptor: int, kind: int) -> bool:
    try:
        fcntl.flock(descriptor, kind | fcntl.LOCK_NB)
    except BlockingIOError, PermissionError:  # the second on SMB
        return False
    except OSError as error:
        raise StorageError(
            f"the member's file system has no working locks ({error.strerror})",
            hint="move the run's directory to another one, or have it mounted with locks (Lustre:"
            " flock; NFS: version 4). Without them, two hosts could sign with one key",
            code="locks-unsupported",
        ) from None
    return True


def _read_record(descriptor: int) -> bytes:
    try:
        return os.pread(descriptor, 32, 0)
    except BlockingIOError, PermissionError:  # on SMB, only the holder can read a locked file
        return b""


def _recorded_pid(descriptor: int) -> int | None:
    """Return the PID in the lock file, if that process has the file open."""
    text = _read_record(descriptor).partition(b" ")[0].strip()
    if not text.isdigit():
        return None
    pid, file = int(text), os.fstat(descriptor)
    try:
        links = list(os.scandir(f"/proc/{pid}/fd")) if Path("/proc/self/fd").exists() else None
    except OSError:
        return None
    if links is None:  # no /proc on this system
        return pid
    return pid if any(_is_file(link.path, file) for link in links) else None


def _is_file(path: str, file: os.stat_result) -> bool:
    with contextlib.suppress(OSError):
        return os.path.samestat(os.stat(path), file)
    return False


class DirectoryLock:
    """Holds ``flock`` on a directory's lock file until ``release`` is called or the process exits.

    The kernel releases the lock when the process dies, so a crash leaves no stale lock. A forked
    child shares the lock, so fork before taking it.

    Raises:
        StorageError: Another process holds the lock. The message names its PID.
    """

    def __init__(self, folder: Path) -> None:
        path = folder / LOCK_NAME
        try:
            self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise storage_error(error, path, "locking the peer directory") from error
        self._heartbeat: Heartbeat | None = None
        try:
            self._acquire(folder)
        except BaseException:
            self.release()
            raise

    def _acquire(self, folder: Path) -> None:
        if not (self._take() or self._take_over(folder) or self._outlast_dead_host(folder)):
            raise StorageError(
                f"the directory is in use by process {_describe_holder(folder)}",
                where=str(folder),
                hint="stop it with torchbft leave; two processes with one key could double-sign",
                code="directory-locked",
            )
        try:
            self._heartbeat = Heartbeat(folder)
        except OSError as error:
            raise storage_error(error, folder, "locking the peer directory") from error
        with contextlib.suppress(OSError):  # the lock still works on a full disk
            os.ftruncate(self._descriptor, 0)
            os.pwrite(self._descriptor, f"{os.getpid()}\n".encode(), 0)

    def _take(self) -> bool:
        """Take the lock. Retry while others only probe it, and return False if one holds it."""
        for _ in range(POLL_ATTEMPTS):
            if _try_lock(self._descriptor, fcntl.LOCK_EX):
                return True
            if not _try_lock(self._descriptor, fcntl.LOCK_SH):
                return False
            fcntl.flock(self._descriptor, fcntl.LOCK_UN)
            time.sleep(POLL_SECONDS)
        return False

    def _take_over(self, folder: Path) -> bool:
        """Stop a holder that has no trainer and take its lock. Return False for other holders."""
        if ALONE not in _read_record(self._descriptor):
            return False
        holder = visible_holder(folder)
        if holder is not None:
            if _read_record(self._descriptor).strip() != b"%d %s" % (holder, ALONE):
                return False  # another process has taken it meanwhile
            stop_lock_holder(folder, holder)
        elif ALONE in _read_record(self._descriptor):
            stop_distant_holder(folder, LOCK_NAME)
        return self._take()

    def _outlast_dead_host(self, folder: Path) -> bool:
        """Wait until the file server frees a silent host's lock. Return False if it is alive."""
        last = read_beat(folder)
        if last is None or not last.is_foreign:
            return False
        _log.warning(
            "host %s has locked the directory; if it has died, waiting up to %.0f s for the file"
            " server to release its lock", last.host, DEAD_LOCK_SECONDS,
        )  # fmt: skip
        deadline = time.monotonic() + DEAD_LOCK_SECONDS
        while time.monotonic() < deadline:
            time.sleep(heartbeat.BEAT_SECONDS)
            if self._take():
                return True
            if read_beat(folder) not in (last, None):
                return False
        raise StorageError(
            f"host {last.host} is silent, but the file server still holds its lock",
            where=str(folder),
            hint="if its job is suspended, end it. If the host is dead, restart it, or have the"
            " server's administrator clear its locks, which NFSv3 keeps for ever",
            code="directory-locked",
        )

    def allow_takeover(self) -> None:
        """Mark the holder as a node without a trainer, which a new process may stop."""
        if self._descriptor >= 0:
            os.pwrite(self._descriptor, b"%d %s\n" % (os.getpid(), ALONE), 0)

    def release(self) -> None:
        """Release the lock. Idempotent."""
        if self._heartbeat is not None:
            self._heartbeat.stop()
            self._heartbeat = None
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def __enter__(self) -> DirectoryLock:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()


class StartMarker:
    """Marks a member as starting, for as long as any process has the marker's descriptor open.

    A new marker replaces the previous one. If the file cannot be written there is no marker, and
    the node reports the cause.

    Attributes:
        descriptors: For a child process to inherit.
    """

    def __init__(self, folder: Path) -> None:
        self._path = folder / MARKER_NAME
        self.descriptors: list[int] = []
        with contextlib.suppress(OSError):
            self._path.unlink(missing_ok=True)
            self.descriptors.append(os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600))
            fcntl.flock(self.descriptors[0], fcntl.LOCK_EX)

    def record(self, pid: int) -> None:
        """Name the process to stop. It must have the descriptor open."""
        try:
            for descriptor in self.descriptors:
                os.pwrite(descriptor, b"%d\n" % pid, 0)
        except OSError:
            with contextlib.suppress(OSError):
                self._path.unlink()

    def __enter__(self) -> StartMarker:
        return self

    def __exit__(self, *_: object) -> None:
        while self.descriptors:
            os.close(self.descriptors.pop())


def _describe_holder(folder: Path) -> str:
    try:
        return str(lock_holder(folder) or "(it has just exited; try again)")
    except StorageError:
        beat = read_beat(folder)
        return f"(unknown) on host {beat.host}" if beat else "(unknown)"
