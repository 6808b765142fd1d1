"""The write-ahead log: torn tails, corruption and full disks."""

from __future__ import annotations

import errno
import hashlib
import os
import resource
import signal
from pathlib import Path

import pytest

from checks import raises
from torchbft.primitives.errors import CorruptLogError, MisuseError, StorageError
from torchbft.storage import fsync, wal
from torchbft.storage.wal import AppendLog, read_log

FROZEN = "795106a3ec4a7290e71d6789df51656fb0a446ffe4f814793a7696eaf5872a18"
RECORDS = [b"first", b"", b"x" * 300, bytes(range(64)), b"the last record"]


def write(path: Path, records: list[bytes]) -> list[int]:
    """Write a log; returns the file size after each record."""
    sizes = []
    out = AppendLog(path)
    for record in records:
        out.append(record)
        sizes.append(path.stat().st_size)
    out.sync()
    out.close()
    return sizes


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "votes.log"


def test_records_come_back_in_order_and_after_reopening(path: Path) -> None:
    write(path, RECORDS[:3])
    out = AppendLog(path)
    assert (len(out), out.dropped, list(out)) == (3, 0, RECORDS[:3])
    for record in RECORDS[3:]:
        out.append(record)
    assert list(out) == RECORDS
    out.close()
    assert list(read_log(path)) == RECORDS


def test_records_are_read_and_verified_by_index(path: Path) -> None:
    write(path, RECORDS[:3])
    out = AppendLog(path)
    for record in RECORDS[3:]:
        out.append(record)
    assert [out[index] for index in range(len(RECORDS))] == RECORDS
    assert (out[-1], out[1:4], out[9:]) == (RECORDS[-1], RECORDS[1:4], [])
    with pytest.raises(IndexError):
        out[len(RECORDS)]
    whole = path.read_bytes()
    path.write_bytes(whole.replace(b"x" * 300, b"x" * 299 + b"y"))
    assert out[1] == RECORDS[1]
    with raises(CorruptLogError, "corrupt-log"):
        out[2]
    path.write_bytes(whole[:-1])
    with raises(CorruptLogError, "corrupt-log"):
        out[-1]
    out.close()


def test_a_torn_last_record_is_dropped_and_nothing_else(path: Path) -> None:
    sizes = write(path, RECORDS)
    whole = path.read_bytes()
    for end in range(sizes[-2] + 1, sizes[-1]):
        path.write_bytes(whole[:end])
        with pytest.raises(CorruptLogError) as strict:
            list(read_log(path))
        assert strict.value.offset == sizes[-2]
        assert list(read_log(path, strict=False)) == RECORDS[:-1]
        opened = AppendLog(path)
        assert opened.dropped == end - sizes[-2]
        opened.append(b"after the crash")
        opened.close()
        assert list(read_log(path)) == [*RECORDS[:-1], b"after the crash"]


def test_every_flipped_bit_is_reported_with_the_offset_of_its_record(path: Path) -> None:
    sizes = write(path, RECORDS)
    whole = path.read_bytes()
    starts = [0, len(wal.MAGIC), *sizes[:-1]]
    for place in range(len(whole)):
        for bit in (0, 7):
            damaged = bytearray(whole)
            damaged[place] ^= 1 << bit
            path.write_bytes(damaged)
            expected = max(start for start in starts if start <= place)
            with pytest.raises(CorruptLogError) as offline:
                list(read_log(path))
            with pytest.raises(CorruptLogError) as opening:
                AppendLog(path)
            assert offline.value.offset == opening.value.offset == expected
            assert path.read_bytes() == bytes(damaged), "a damaged log is left as it is"


def test_reordered_removed_or_repeated_records_are_corruption(path: Path) -> None:
    sizes = write(path, [b"aaaa", b"bbbb", b"cccc"])
    whole = path.read_bytes()
    head, a, b, c = (
        whole[: len(wal.MAGIC)],
        whole[len(wal.MAGIC) : sizes[0]],
        whole[sizes[0] : sizes[1]],
        whole[sizes[1] :],
    )
    for wrong in (head + b + a + c, head + a + c, head + a + a + b + c):
        path.write_bytes(wrong)
        with pytest.raises(CorruptLogError):
            AppendLog(path)


def test_a_file_torn_at_creation_is_an_empty_log(path: Path) -> None:
    for size in range(len(wal.MAGIC)):
        path.write_bytes(wal.MAGIC[:size])
        opened = AppendLog(path)
        assert list(opened) == []
        opened.close()


def test_reserved_space_that_was_never_written_is_a_torn_tail(path: Path) -> None:
    write(path, RECORDS)
    with path.open("ab") as file:
        file.write(bytes(4096))
    opened = AppendLog(path)
    assert opened.dropped == 4096
    assert list(opened) == RECORDS


@pytest.mark.parametrize("size", [1, 5000, 9000])
def test_unwritten_pages_of_the_last_record_are_a_torn_tail(path: Path, size: int) -> None:
    """After a power failure the file can have its new length without all of its pages."""
    whole = write(path, [b"x" * 4070, b"y" * size])
    for page in range(whole[0] // 4096 + 1, whole[1] // 4096 + 1):
        data = path.read_bytes()
        path.write_bytes(data[: page * 4096].ljust(len(data), b"\0"))
        opened = AppendLog(path)
        assert list(opened) == [b"x" * 4070]
        opened.append(b"y" * size)
        opened.close()
        assert list(read_log(path)) == [b"x" * 4070, b"y" * size]


def test_opening_rewrites_and_syncs_the_tail(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The node acts on recovered records, so it must not be able to lose them afterwards."""
    write(path, RECORDS)
    done: list[str] = []
    true_write, true_sync = wal.write_all, os.fsync
    monkeypatch.setattr(wal, "write_all", lambda *a: (done.append("write"), true_write(*a)))
    monkeypatch.setattr(wal.os, "fsync", lambda at: (done.append("sync"), true_sync(at)))
    AppendLog(path).close()
    assert done == ["write", "sync"], "after a failed sync, the pages must be rewritten"


def test_a_file_with_the_wrong_magic_is_rejected_at_offset_0(path: Path) -> None:
    path.write_bytes(b"SQLite format 3\0" * 8)
    with raises(CorruptLogError, "corrupt-log") as caught:
        AppendLog(path)
    assert caught.value.offset == 0


def test_a_full_disk_raises_and_leaves_the_log_intact(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(path, RECORDS)
    out = AppendLog(path)
    real = os.pwrite

    def full(descriptor: int, data: memoryview, offset: int) -> int:
        if offset > path.stat().st_size - 1 and len(data) > 20:
            return real(descriptor, data[:20], offset)  # the last free bytes
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(fsync.os, "pwrite", full)
    with raises(StorageError, "disk-full") as failure:
        out.append(b"too long to fit!" * 10)
    assert str(path) in str(failure.value)
    assert "free space" in failure.value.hint
    assert "\n" not in str(failure.value)
    monkeypatch.undo()
    assert list(out) == RECORDS
    out.append(b"space again")
    assert list(out) == [*RECORDS, b"space again"]


def test_a_file_size_limit_leaves_the_log_intact(path: Path) -> None:
    write(path, RECORDS)
    out = AppendLog(path)
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    ignored = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (path.stat().st_size + 100, before[1]))
    try:
        with pytest.raises(StorageError):
            out.append(bytes(4096))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
        signal.signal(signal.SIGXFSZ, ignored)
    assert list(out) == RECORDS


def test_after_a_failed_sync_the_log_rejects_writes_until_reopened(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    out = AppendLog(path)
    out.append(b"perhaps lost")

    def fail(_: int) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(wal.os, "fdatasync", fail)
    with raises(StorageError, "disk-error"):
        out.sync()
    monkeypatch.undo()
    for use in (out.sync, lambda: out.append(b"more")):
        with pytest.raises(StorageError):
            use()
    out.close()
    out.close()
    AppendLog(path).append(b"more")


def test_nothing_is_written_after_a_partial_record_that_cannot_be_removed(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    out = AppendLog(path)

    def fail(*_: object) -> int:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(fsync.os, "pwrite", fail)
    monkeypatch.setattr(wal.os, "ftruncate", fail)
    with pytest.raises(StorageError):
        out.append(b"half")
    monkeypatch.undo()
    with raises(StorageError, "disk-error"):
        out.append(b"after it")


def test_an_oversized_record_is_rejected(path: Path) -> None:
    with pytest.raises(MisuseError):
        AppendLog(path).append(bytes(wal.MAX_RECORD_BYTES + 1))


def test_errors_name_the_missing_path(tmp_path: Path) -> None:
    with pytest.raises(StorageError, match="nowhere"):
        AppendLog(tmp_path / "nowhere" / "votes.log")
    with pytest.raises(StorageError, match=r"gone\.log"):
        list(read_log(tmp_path / "gone.log"))


def test_the_format_is_frozen(path: Path) -> None:
    """Old logs must stay readable. A change to this digest needs a new magic."""
    write(path, RECORDS)
    assert hashlib.sha256(path.read_bytes()).hexdigest() == FROZEN
