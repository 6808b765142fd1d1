"""Only one process can use a peer directory."""

from __future__ import annotations

import errno
import fcntl
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest

from checks import raises
from torchbft.primitives.errors import StorageError
from torchbft.storage import lock as lock_module
from torchbft.storage.lock import DirectoryLock, lock_holder

HOLD = """
import sys
from pathlib import Path
from torchbft.storage.lock import DirectoryLock
lock = DirectoryLock(Path(sys.argv[1]))
print("held", flush=True)
sys.stdin.read()
"""


def test_a_second_process_is_rejected_with_the_holders_pid(tmp_path: Path) -> None:
    holder = subprocess.Popen(
        [sys.executable, "-c", HOLD, str(tmp_path)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert holder.stdin is not None
    assert holder.stdout is not None
    with holder:
        assert holder.stdout.readline() == "held\n"
        with raises(StorageError, "directory-locked") as caught:
            DirectoryLock(tmp_path)
        assert str(holder.pid) in str(caught.value)
        assert "torchbft leave" in caught.value.hint
        holder.kill()
    with DirectoryLock(tmp_path) as lock:
        assert (tmp_path / "lock").read_text() == f"{os.getpid()}\n"
        with pytest.raises(StorageError):
            DirectoryLock(tmp_path)
        lock.release()
        DirectoryLock(tmp_path).release()


def test_locking_a_missing_directory_is_a_disk_error(tmp_path: Path) -> None:
    with raises(StorageError, "disk-error"):
        DirectoryLock(tmp_path / "nowhere")


@pytest.fixture
def while_polling(monkeypatch: pytest.MonkeyPatch) -> list[Callable[[], object]]:
    """Replace the lock's sleeps with a list of actions, one for each poll."""
    events: list[Callable[[], object]] = []
    pause = SimpleNamespace(sleep=lambda seconds: events.pop(0)() if events else None)
    monkeypatch.setattr(lock_module, "time", pause)
    return events


def held(folder: Path, kind: int, text: str = "") -> int:
    """Lock the lock file as another process would, with ``text`` as its content."""
    descriptor = os.open(folder / "lock", os.O_RDWR | os.O_CREAT)
    os.ftruncate(descriptor, 0)
    os.pwrite(descriptor, text.encode(), 0)
    fcntl.flock(descriptor, kind)
    return descriptor


def test_probing_the_lock_does_not_prevent_taking_it(
    tmp_path: Path, while_polling: list[Callable[[], object]]
) -> None:
    prober = held(tmp_path, fcntl.LOCK_SH)
    while_polling.append(lambda: os.close(prober))
    with DirectoryLock(tmp_path):
        assert lock_holder(tmp_path) == os.getpid()


def test_a_stale_pid_is_not_reported_as_the_holder(
    tmp_path: Path, while_polling: list[Callable[[], object]]
) -> None:
    """A new holder takes the lock before it overwrites the previous holder's PID."""
    gone = subprocess.Popen([sys.executable, "-c", ""])
    gone.wait()
    for before in (gone.pid, 1):  # a dead PID, and one that another process has
        new = held(tmp_path, fcntl.LOCK_EX, f"{before}\n")
        while_polling.append(lambda: None)
        while_polling.append(lambda to=new: os.pwrite(to, f"{os.getpid():<9}\n".encode(), 0))  # type: ignore[misc]
        assert lock_holder(tmp_path) == os.getpid()
        assert while_polling == []
        os.close(new)


def test_an_unidentifiable_holder_is_an_error(
    tmp_path: Path, while_polling: list[Callable[[], object]]
) -> None:
    taken = held(tmp_path, fcntl.LOCK_EX, "1\n")
    with raises(StorageError, "lock-holder-unknown"):
        lock_holder(tmp_path)
    with raises(StorageError, "directory-locked"):
        DirectoryLock(tmp_path)
    os.close(taken)
    assert lock_holder(tmp_path) is None


def test_the_lock_works_on_a_full_disk(
    tmp_path: Path, while_polling: list[Callable[[], object]], monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> int:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(lock_module.os, "pwrite", full)
    with DirectoryLock(tmp_path), raises(StorageError, "directory-locked"):
        DirectoryLock(tmp_path)


ALONE = """
import signal, sys
from pathlib import Path
from torchbft.storage.lock import DirectoryLock
lock = DirectoryLock(Path(sys.argv[1]))
if sys.argv[2] == "alone":
    lock.allow_takeover()
print("held", flush=True)
signal.pause()
"""


@pytest.mark.parametrize("trainer", ["alone", "attached"])
def test_only_a_node_without_a_trainer_is_taken_over(tmp_path: Path, trainer: str) -> None:
    """After a training script is killed, it can be restarted without stopping its node first."""
    command = [sys.executable, "-c", ALONE, str(tmp_path), trainer]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as before:
        assert before.stdout is not None
        assert before.stdout.readline() == b"held\n"
        assert lock_holder(tmp_path) == before.pid
        if trainer == "alone":
            with DirectoryLock(tmp_path):
                assert lock_holder(tmp_path) == os.getpid()
            assert before.wait() == -signal.SIGTERM
        else:
            with pytest.raises(StorageError, match=f"in use by process {before.pid}"):
                DirectoryLock(tmp_path)
            before.kill()
