"""A member's directory on a shared file system, whose locks may not reach the other host."""

import errno
import signal
import subprocess
import sys
import time
from unittest import mock

import msgspec
import pytest

from checks import raises
from torchbft.primitives.errors import StorageError
from torchbft.storage import heartbeat, lock
from torchbft.storage.fsync import prune_by_digest

HOLDER = """
import pathlib, sys
from torchbft.storage import heartbeat
heartbeat.BEAT_SECONDS = 0.01
heartbeat._kernel_id = lambda: "another"
heartbeat.Heartbeat(pathlib.Path(sys.argv[1]))
print(flush=True)
sys.stdin.read()
"""


@pytest.fixture
def other_host(tmp_path, monkeypatch):
    monkeypatch.setattr(heartbeat, "BEAT_SECONDS", 0.01)
    command = [sys.executable, "-c", HOLDER, tmp_path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        yield process
        process.kill()


def test_a_live_holder_keeps_the_directory_and_can_be_signalled(tmp_path, other_host):
    with raises(StorageError, "directory-locked"):
        lock.DirectoryLock(tmp_path)
    assert lock.signal_holder(tmp_path, signal.SIGTERM)
    assert other_host.wait(30) == -signal.SIGTERM


def test_a_suspended_holder_is_replaced_and_exits_when_it_wakes(tmp_path, other_host, monkeypatch):
    monkeypatch.setattr(heartbeat, "LEASE_SECONDS", 0.1)
    other_host.send_signal(signal.SIGSTOP)
    time.sleep(0.1)
    beating = heartbeat.Heartbeat(tmp_path)
    monkeypatch.setattr(beating, "_is_superseded", lambda: False)  # or it could end the tests
    other_host.send_signal(signal.SIGCONT)
    assert other_host.wait(30) == 4
    beating.stop()


@pytest.mark.parametrize("mount", ["nfs rw,nolock", "lustre localflock", "fuse.sshfs rw"])
def test_with_local_locks_only_the_user_declares_a_host_dead(tmp_path, monkeypatch, mount):
    monkeypatch.setattr(heartbeat, "MOUNTS", tmp_path / "mounts")
    heartbeat.MOUNTS.write_text(f"disk / ext4 rw 0 0\nserver {tmp_path} {mount} 0 0\n")
    (tmp_path / "heartbeat").write_bytes(msgspec.json.encode(heartbeat.Beat("n7", "another", 0)))
    assert not lock.is_in_use(tmp_path)
    monkeypatch.setattr(heartbeat, "BEAT_SECONDS", 0.01)
    with raises(StorageError, "directory-locked"):
        lock.DirectoryLock(tmp_path)
    (tmp_path / "heartbeat").write_bytes(b"")  # as on a full disk
    with raises(StorageError, "directory-locked"):
        lock.DirectoryLock(tmp_path)
    (tmp_path / "heartbeat").unlink()
    with lock.DirectoryLock(tmp_path):
        assert lock.is_in_use(tmp_path)
    assert heartbeat.read_beat(tmp_path) is None


@pytest.mark.parametrize("number", [errno.ENOSYS, errno.ENOLCK])
def test_a_file_system_without_locks_is_rejected(tmp_path, monkeypatch, number):
    monkeypatch.setattr("fcntl.flock", mock.Mock(side_effect=OSError(number, "no locks")))
    for use in (lock.DirectoryLock, lock.check_locks):
        with raises(StorageError, "locks-unsupported"):
            use(tmp_path)


def test_pruning_leaves_the_files_that_nfs_keeps_open(tmp_path):
    for name in (".nfs0001", "ab"):
        (tmp_path / name).touch()
    prune_by_digest(tmp_path, ())
    assert [path.name for path in tmp_path.iterdir()] == [".nfs0001"]


@pytest.mark.parametrize("error", [BlockingIOError, PermissionError], ids=["NFS", "SMB"])
@pytest.mark.parametrize("host", ["alive", "dead", "dead, and its lock stays"])
def test_a_lock_that_the_file_server_holds(tmp_path, other_host, monkeypatch, error, host):
    monkeypatch.setattr(heartbeat, "LEASE_SECONDS", 0.05)
    monkeypatch.setattr("os.pread", mock.Mock(side_effect=error))
    answers = [error] * 10 + [None] if host == "dead" else error
    monkeypatch.setattr("fcntl.flock", mock.Mock(side_effect=answers))
    monkeypatch.setattr(lock, "POLL_SECONDS", 0)
    if host != "alive":
        other_host.kill()
        other_host.wait()
    if host == "dead":
        with lock.DirectoryLock(tmp_path):
            assert not heartbeat.read_beat(tmp_path).is_foreign
        return
    monkeypatch.setattr(lock, "DEAD_LOCK_SECONDS", 60 if host == "alive" else 0.05)
    with pytest.raises(StorageError, match="in use" if host == "alive" else "is silent"):
        lock.DirectoryLock(tmp_path)
