"""A file by which other hosts see that a member's directory is in use, and signal its holder.

On a shared file system, a PID means nothing to another host, and ``flock`` may not reach it. So the
holder of the lock also rewrites ``heartbeat`` every second, and sends itself the signals that
others request with a file. If it finds that another host has taken over, it exits at once.
"""

from __future__ import annotations

import logging
import os
import signal
import socket
import threading
import time
from contextlib import suppress
from pathlib import Path

import msgspec

from torchbft.primitives.errors import StorageError
from torchbft.primitives.nesting import decode_json

HEARTBEAT_NAME = "heartbeat"
BEAT_SECONDS = 1.0
LEASE_SECONDS = 15.0
"""A holder on another host counts as dead once it has been silent for so long."""
MOUNTS = Path("/proc/self/mounts")
_RECORD_BYTES = 512
_SIGNALS = (signal.SIGURG, signal.SIGTERM)
_LOCAL_LOCK_OPTIONS = {"nolock", "local_lock=all", "local_lock=flock", "localflock", "nobrl"}

_log = logging.getLogger(__name__)


class Beat(msgspec.Struct, frozen=True):
    """The file's content. Locks always work among the processes of one ``kernel``."""

    host: str
    kernel: str
    at: float

    @property
    def is_foreign(self) -> bool:
        """Whether another host wrote it, or this one before a reboot."""
        return self.kernel != _kernel_id()

    @property
    def is_recent(self) -> bool:
        """Whether the holder seems alive. This relies on clocks, so it only serves displays."""
        return abs(time.time() - self.at) < LEASE_SECONDS


def _kernel_id() -> str:
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return socket.gethostname()


def read_beat(folder: Path) -> Beat | None:
    """Return the last heartbeat in a directory, if there is a valid one."""
    path = folder / HEARTBEAT_NAME
    with suppress(OSError, ValueError, msgspec.DecodeError):
        if path.is_file():
            with path.open("rb") as file:
                return decode_json(file.read(_RECORD_BYTES), Beat)
    return None


def request_signal(folder: Path, number: signal.Signals) -> None:
    """Have the directory's holder send itself SIGURG or SIGTERM. Raises OSError."""
    _request_path(folder, number).touch()


def _request_path(folder: Path, number: signal.Signals) -> Path:
    return folder / f"{HEARTBEAT_NAME}.{number.name}"


def has_local_locks(folder: Path) -> bool:
    """Return whether a directory's mount is known not to pass locks on to other hosts."""
    found = (0, False)
    place = folder.resolve()
    with suppress(OSError, ValueError):
        for line in MOUNTS.read_text(errors="replace").splitlines():
            _, point, kind, options, *_ = line.split()
            if len(point) >= found[0] and place.is_relative_to(point.replace("\\040", " ")):
                is_local = not _LOCAL_LOCK_OPTIONS.isdisjoint(options.split(","))
                found = (len(point), is_local or kind.startswith("fuse."))
    return found[1]


class Heartbeat:
    """Beats until ``stop``. Create it only while holding the directory's ``flock``.

    Raises:
        StorageError: Another host holds the directory, or may still hold it.
        OSError: The file cannot be created.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._path = folder / HEARTBEAT_NAME
        self._pid = os.getpid()
        self._stopped = threading.Event()
        self._claim()
        for number in _SIGNALS:  # they were meant for an earlier holder
            _request_path(folder, number).unlink(missing_ok=True)
        self._thread = threading.Thread(target=self._run, name="heartbeat", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Leave the directory to any host."""
        if os.getpid() == self._pid:
            self._stopped.set()
            self._thread.join()
            if not self._is_superseded():
                with suppress(OSError):
                    self._path.unlink()

    def _claim(self) -> None:
        is_unguarded = has_local_locks(self._folder)
        try:
            self._path.touch(exist_ok=False)  # atomic across hosts, even where locks are not
        except FileExistsError:
            if read_beat(self._folder) is None:  # its creator may be about to write
                time.sleep(BEAT_SECONDS)
            beat = read_beat(self._folder)
            if is_unguarded and (beat is None or beat.is_foreign):
                holder = f"host {beat.host}" if beat else "another host"
                raise self._error(f"{holder} has not released the directory") from None
            if beat is not None and beat.is_foreign:
                self._await_silence(beat)
                is_unguarded = True
        if not is_unguarded:
            with suppress(OSError):  # the lock suffices, so a full disk is no obstacle
                self._write()
            return
        # A live holder notices this and exits. Of two new ones, only the last to write goes on.
        self._write()
        time.sleep(2 * BEAT_SECONDS)
        if self._is_superseded():
            raise self._error("another host has just taken the directory")

    def _await_silence(self, last: Beat) -> None:
        _log.warning("waiting %.0f s to be sure that host %s has stopped", LEASE_SECONDS, last.host)
        deadline = time.monotonic() + LEASE_SECONDS
        while time.monotonic() < deadline:
            time.sleep(BEAT_SECONDS)
            if (beat := read_beat(self._folder)) not in (last, None):
                raise self._error(f"the directory is in use on host {(beat or last).host}")

    def _error(self, what: str) -> StorageError:
        return StorageError(
            f"{what}, and this file system's locks do not reach other hosts",
            where=str(self._folder),
            hint=f"stop that member with torchbft leave; if it is dead, delete {self._path}."
            " Two hosts with one key could double-sign",
            code="directory-locked",
        )

    def _is_superseded(self) -> bool:
        beat = read_beat(self._folder)
        return beat is not None and beat.is_foreign

    def _write(self) -> None:
        """Overwrite in place, which works on a full disk. On NFS, closing publishes it."""
        beat = Beat(socket.gethostname(), _kernel_id(), time.time())
        self._path.touch()
        with self._path.open("r+b") as file:
            file.write(msgspec.json.encode(beat).ljust(_RECORD_BYTES))

    def _run(self) -> None:
        while not self._stopped.wait(BEAT_SECONDS):
            if self._is_superseded():
                _log.error("another host has taken over %s, so this process exits", self._folder)
                os._exit(4)  # a clean shutdown would write to the other host's logs
            with suppress(OSError):
                self._write()
            with suppress(OSError):
                present = set(self._folder.iterdir())  # a listing refreshes NFS's cache
                for number in _SIGNALS:
                    if (request := _request_path(self._folder, number)) in present:
                        request.unlink()
                        os.kill(self._pid, number)
