"""The payload store under a disk budget."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from torchbft.primitives.digests import chunk_digests, payload_root
from torchbft.primitives.errors import StorageError
from torchbft.primitives.ids import Round
from torchbft.storage import payloads
from torchbft.storage.payloads import PayloadStore, stored_files

SIZE, MEMBERS = 100, 4
ROUND_BYTES = MEMBERS * SIZE


def contribution(round_: int, member: int) -> bytes:
    return f"{round_}/{member}".encode().ljust(SIZE)


def receive(store: PayloadStore, data: bytes, round_: int) -> bytes:
    """Store a pushed payload, as the data plane does before the ledger reveals it."""
    root = payload_root(data)
    incoming = store.receive(root, len(data))
    incoming.write(0, data)
    incoming.finish(Round(round_), chunk_digests(data))
    return root


def play(store: PayloadStore, rounds: range) -> None:
    for round_ in rounds:
        store.prune(Round(round_))
        store.release(Round(round_ - 8))
        for member in range(MEMBERS):
            data = contribution(round_, member)
            store.keep(payload_root(data), Round(round_))
            receive(store, data, round_)


def rounds_on_disk(directory: Path) -> list[int]:
    return sorted(int(path.name) for path in directory.iterdir() if path.name.isdigit())


def bytes_on_disk(directory: Path) -> int:
    return sum(path.stat().st_size for path in directory.glob("*/*"))


@pytest.mark.parametrize("budget", [None, 20 * ROUND_BYTES])
def test_nothing_is_pruned_in_an_archive_or_within_the_budget(
    tmp_path: Path, budget: int | None
) -> None:
    play(PayloadStore(tmp_path, budget), range(20))
    assert bytes_on_disk(tmp_path) == 20 * ROUND_BYTES


@pytest.mark.parametrize("kept", [3, 12], ids=["still served", "evicted"])
def test_the_newest_rounds_that_fit_the_budget_stay(tmp_path: Path, kept: int) -> None:
    budget = kept * ROUND_BYTES + SIZE
    store = PayloadStore(tmp_path, budget)
    for round_ in range(20):
        play(store, range(round_, round_ + 1))
        assert bytes_on_disk(tmp_path) <= budget
    assert rounds_on_disk(tmp_path) == list(range(20 - kept, 20))
    assert all(store.path(root).exists() for root in store.roots())
    assert not store.has(payload_root(contribution(19 - kept, 0)))


def test_the_last_two_rounds_and_early_pushes_stay_under_any_budget(tmp_path: Path) -> None:
    store = PayloadStore(tmp_path, 1)
    play(store, range(6))
    early = receive(store, b"for the next round", 6)
    store.prune(Round(5))
    assert rounds_on_disk(tmp_path) == [4, 5, 6]
    assert len(store.roots()) == 2 * MEMBERS + 1
    assert store.has(early)


def test_a_restarted_store_prunes_only_once_it_knows_the_round(tmp_path: Path) -> None:
    play(PayloadStore(tmp_path), range(5))
    store = PayloadStore(tmp_path, 1)
    store.put(b"own", Round(4))
    assert rounds_on_disk(tmp_path) == [0, 1, 2, 3, 4]
    store.prune(Round(4))
    assert rounds_on_disk(tmp_path) == [3, 4]


@pytest.mark.parametrize("unlinks", range(2 * MEMBERS))
def test_pruning_that_is_interrupted_continues_after_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, unlinks: int
) -> None:
    play(PayloadStore(tmp_path), range(5))
    remove, left = payloads._remove, iter(range(unlinks))

    def crash(path: Path) -> None:
        if next(left, None) is None:
            raise StorageError("power cut")
        remove(path)

    monkeypatch.setattr(payloads, "_remove", crash)
    with pytest.raises(StorageError):
        PayloadStore(tmp_path, 3 * ROUND_BYTES).prune(Round(4))
    monkeypatch.undo()
    store = PayloadStore(tmp_path, 3 * ROUND_BYTES)
    assert all(store.check(root) for root in store.roots())
    play(store, range(5, 6))
    assert rounds_on_disk(tmp_path) == [3, 4, 5]
    assert bytes_on_disk(tmp_path) == 3 * ROUND_BYTES


@pytest.mark.parametrize("hard_links", [True, False])
def test_a_payload_that_a_later_round_repeats_outlives_its_first_round(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hard_links: bool
) -> None:
    def unsupported(*_: object) -> None:
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    if not hard_links:
        monkeypatch.setattr(os, "link", unsupported)
    store = PayloadStore(tmp_path, 3 * ROUND_BYTES + SIZE)
    play(store, range(3))
    root = store.put(contribution(0, 0), Round(2))
    play(store, range(3, 4))
    store = PayloadStore(tmp_path, store.budget)
    play(store, range(4, 5))
    assert rounds_on_disk(tmp_path) == [2, 3, 4]
    assert store.path(root).read_bytes() == contribution(0, 0)
    play(store, range(5, 6))
    assert root not in {found for _, found, _ in stored_files(tmp_path)}


def test_a_payload_that_every_round_repeats_is_never_lost(tmp_path: Path) -> None:
    store = PayloadStore(tmp_path, 1)
    for round_ in range(8):
        root = store.put(b"the same update", Round(round_))
        play(store, range(round_, round_ + 1))
        assert store.path(root).read_bytes() == b"the same update"
    assert rounds_on_disk(tmp_path) == [6, 7]


def test_unrevealed_pushes_displace_no_contributions_and_go_after_two_rounds(
    tmp_path: Path,
) -> None:
    store = PayloadStore(tmp_path, 5 * ROUND_BYTES)
    for round_ in range(5):
        play(store, range(round_, round_ + 1))
        receive(store, bytes([round_]) * 10 * ROUND_BYTES, round_)
    assert rounds_on_disk(tmp_path) == [0, 1, 2, 3, 4]
    assert bytes_on_disk(tmp_path) == (5 + 2 * 10) * ROUND_BYTES


def test_state_copies_go_after_two_rounds_but_not_within_a_round(tmp_path: Path) -> None:
    store = PayloadStore(tmp_path, 1)
    play(store, range(5))
    start, newest = (store.put(bytes([r]) * 999, Round(r), transient=True) for r in (0, 4))
    assert store.has(start), "a member that joins late has just asked for it"
    play(store, range(5, 6))
    assert (store.has(start), store.has(newest)) == (False, True)
    play(store, range(6, 7))
    assert list((tmp_path / payloads.TRANSIENT).iterdir()) == []


def test_files_that_are_not_payloads_are_left_alone(tmp_path: Path) -> None:
    store = PayloadStore(tmp_path, 1)
    play(store, range(1))
    (tmp_path / "0" / "notes.txt").write_text("mine")
    play(store, range(1, 4))
    assert [path.name for path in (tmp_path / "0").iterdir()] == ["notes.txt"]


def test_a_payload_that_is_served_for_an_audit_counts_once(tmp_path: Path) -> None:
    store = PayloadStore(tmp_path, 6 * ROUND_BYTES)
    root = store.put(contribution(0, 0), Round(0))
    for round_ in range(6):
        assert store.keep(root, Round(round_), pushed=True)
        play(store, range(round_, round_ + 1))
    assert [number for number, found, _ in stored_files(tmp_path) if found == root] == [0]
    assert rounds_on_disk(tmp_path) == [0, 1, 2, 3, 4, 5]
    for round_ in range(6, 18):
        assert store.keep(root, Round(round_), pushed=True)
        play(store, range(round_, round_ + 1))
    assert store.path(root).read_bytes() == contribution(0, 0)
    play(store, range(18, 21))
    assert root not in {found for _, found, _ in stored_files(tmp_path)}
