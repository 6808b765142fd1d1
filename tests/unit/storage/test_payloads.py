"""The payload store: content-addressed, durable before visible, kept by round."""

from __future__ import annotations

import errno
import mmap
import os
import tracemalloc
from pathlib import Path

import pytest

from checks import raises
from torchbft.primitives.digests import CHUNK_BYTES, chunk_digests, payload_root
from torchbft.primitives.errors import StorageError
from torchbft.primitives.ids import Round
from torchbft.storage import fsync, payloads
from torchbft.storage.payloads import PayloadStore

SIZES = (0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, payloads.READ_BYTES + 5)


def payload(size: int) -> bytes:
    return (b"0123456789abcdef" * (size // 16 + 1))[:size]


@pytest.mark.parametrize("size", SIZES)
def test_a_payload_is_found_by_its_root_after_reopening(tmp_path: Path, size: int) -> None:
    data = payload(size)
    root = PayloadStore(tmp_path).put(data, Round(3))
    assert root == payload_root(data)
    store = PayloadStore(tmp_path)
    assert store.has(root)
    assert store.path(root).read_bytes() == data
    assert (store.length(root), store.roots()) == (size, {root: 3})
    assert store.chunks(root) == chunk_digests(data) == store.chunks(root)


def test_a_memory_map_is_stored_without_a_copy_in_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    size = 16 * payloads.READ_BYTES + 3
    monkeypatch.setattr(payloads, "WRITE_BYTES", size // 2)
    source = tmp_path / "source"
    source.write_bytes(payload(size))
    store = PayloadStore(tmp_path / "store")
    tracemalloc.start()
    try:
        with source.open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
            root = store.put(memoryview(mapped), Round(1))
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < size / 4
    assert store.path(root).read_bytes() == payload(size)


def test_a_flipped_byte_is_detected(tmp_path: Path) -> None:
    store = PayloadStore(tmp_path)
    root = store.put(payload(CHUNK_BYTES + 40), Round(1))
    path = store.path(root)
    whole = path.read_bytes()
    for place in (0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 39):
        damaged = bytearray(whole)
        damaged[place] ^= 1
        path.write_bytes(damaged)
        with raises(StorageError, "payload-corrupt") as failure:
            store.check(root)
        assert str(path) in str(failure.value)
        with raises(StorageError, "payload-corrupt"):
            PayloadStore(tmp_path).chunks(root)


def test_an_unfinished_payload_is_invisible_and_gone_after_a_restart(tmp_path: Path) -> None:
    store = PayloadStore(tmp_path)
    data = payload(CHUNK_BYTES * 2)
    root = payload_root(data)
    incoming = store.receive(root, len(data))
    incoming.write(0, data[:CHUNK_BYTES])
    assert not store.has(root)
    again = PayloadStore(tmp_path)
    assert not again.has(root)
    assert list((tmp_path / payloads.INCOMING).iterdir()) == []


def test_pieces_in_any_order_become_the_payload(tmp_path: Path) -> None:
    store = PayloadStore(tmp_path)
    data = payload(CHUNK_BYTES * 2 + 7)
    root = payload_root(data)
    incoming = store.receive(root, len(data))
    incoming.write(CHUNK_BYTES, data[CHUNK_BYTES:])
    incoming.write(0, data[:CHUNK_BYTES])
    incoming.finish(Round(2), chunk_digests(data))
    assert store.path(root).read_bytes() == data


def test_release_evicts_old_rounds_but_keeps_the_files_of_contributions(tmp_path: Path) -> None:
    """The verifier needs contributions after the run, but not state copies."""
    store = PayloadStore(tmp_path)
    roots = [store.put(bytes([r]) * 100, Round(r)) for r in range(6)]
    shared = store.put(bytes([0]) * 100, Round(5))
    assert shared == roots[0], "the same bytes again: kept for the later round"
    copies = [store.put(bytes([r]) * 101, Round(r), transient=True) for r in (3, 4)]
    paths = [store.path(root) for root in (*roots, *copies)]
    store.release(Round(4))
    assert [store.has(root) for root in roots] == [True, False, False, False, True, True]
    assert [store.has(root) for root in copies] == [False, True]
    assert store.known_chunks(roots[1]) is None
    assert [path.exists() for path in paths] == [True] * 6 + [False, True]
    again = PayloadStore(tmp_path)
    assert set(again.roots()) == set(roots), "state copies do not survive a restart"
    assert not paths[-1].exists()


def test_release_deletes_pushed_payloads_that_were_never_revealed(tmp_path: Path) -> None:
    """A Byzantine member could otherwise fill every honest member's disk."""
    store = PayloadStore(tmp_path)

    def pushed(data: bytes, round_: int) -> bytes:
        root = payload_root(data)
        incoming = store.receive(root, len(data))
        incoming.write(0, data)
        incoming.finish(Round(round_), chunk_digests(data))
        return root

    early = payload_root(b"named before it came")
    assert not store.keep(early, Round(3))
    roots = [pushed(data, 3) for data in (b"never named", b"named", b"named before it came")]
    assert store.keep(roots[0], Round(4), pushed=True)
    assert store.keep(roots[1], Round(3))
    paths = [store.path(root) for root in roots]
    store.release(Round(5))
    assert store.roots() == {}
    assert [path.exists() for path in paths] == [False, True, True]


def test_pushing_an_accepted_payload_again_does_not_delete_its_file(tmp_path: Path) -> None:
    store = PayloadStore(tmp_path)
    root = store.put(b"accepted", Round(5))
    path = store.path(root)
    assert store.keep(root, Round(7), pushed=True)
    for before in range(5, 12):
        store.release(Round(before))
    assert not store.has(root)
    assert path.exists()


def test_a_transient_payload_made_permanent_survives_a_restart(
    tmp_path: Path,
) -> None:
    store = PayloadStore(tmp_path)
    root = store.put(b"x" * 100, Round(3), transient=True)
    assert store.is_transient(root)
    store.make_permanent(root)
    assert not store.is_transient(root)
    store.make_permanent(bytes(32))
    store.release(Round(9))
    assert PayloadStore(tmp_path).path(root).read_bytes() == b"x" * 100


def test_keeping_a_payload_for_an_earlier_round_does_not_shorten_its_life(tmp_path: Path) -> None:
    store = PayloadStore(tmp_path)
    root = store.put(b"x", Round(7))
    assert store.keep(root, Round(2))
    assert store.roots() == {root: 7}
    assert not store.keep(bytes(32), Round(2))


def test_a_full_disk_raises_and_leaves_no_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = PayloadStore(tmp_path)

    def full(*_: object) -> int:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(fsync.os, "pwrite", full)
    with raises(StorageError, "disk-full"):
        store.put(b"payload", Round(1))
    assert store.roots() == {}
    assert list((tmp_path / payloads.INCOMING).iterdir()) == []


def test_a_sync_failure_during_a_download_is_raised_by_finish(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The kernel reports it only once, and the next sync of the same file succeeds."""

    def broken(_: int) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    store, data = PayloadStore(tmp_path), b"x" * 1000
    incoming = store.receive(payload_root(data), len(data))
    incoming.write(0, data)
    with monkeypatch.context() as patch:
        patch.setattr(os, "fdatasync", broken)
        incoming.flush()
    with raises(StorageError, "disk-error"):
        incoming.finish(Round(1), [])
    assert not store.has(payload_root(data))


def test_an_unknown_root_and_a_deleted_file_raise_different_errors(tmp_path: Path) -> None:
    store = PayloadStore(tmp_path)
    with raises(StorageError, "payload-missing"):
        store.check(bytes(32))
    root = store.put(b"payload", Round(1))
    store.path(root).unlink()
    with raises(StorageError, "disk-error"):
        store.check(root)


def test_the_chunk_digest_cache_is_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(payloads, "DIGEST_LISTS", 2)
    store = PayloadStore(tmp_path)
    roots = [store.put(bytes([r]), Round(1)) for r in range(5)]
    assert len(store._chunks) == 2
    assert [store.chunks(root) for root in roots] == [chunk_digests(bytes([r])) for r in range(5)]
