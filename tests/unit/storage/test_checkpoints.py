"""Checkpoint files are complete or absent, and only the newest are kept."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from checks import raises
from torchbft.primitives.errors import MisuseError, StorageError
from torchbft.primitives.ids import Round
from torchbft.storage.checkpoints import CheckpointStore


def test_the_newest_are_kept(tmp_path: Path) -> None:
    saved = CheckpointStore(tmp_path / "new", keep=3)
    assert saved.rounds() == []
    for round in range(1, 20):
        saved.save(Round(round), str(round).encode())
    assert saved.rounds() == [17, 18, 19]
    assert saved.path(Round(18)).read_bytes() == b"18"
    with pytest.raises(MisuseError):
        CheckpointStore(tmp_path, keep=0)


def test_reopening_deletes_partial_files(tmp_path: Path) -> None:
    CheckpointStore(tmp_path).save(Round(4), b"whole")
    (tmp_path / "round-5.safetensors.tmp").write_bytes(b"half")
    assert CheckpointStore(tmp_path).rounds() == [4]
    assert not list(tmp_path.glob("*.tmp"))


def test_a_save_that_fails_leaves_the_old_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    saved = CheckpointStore(tmp_path)
    saved.save(Round(1), b"old")

    def full(descriptor: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    with raises(StorageError, "disk-full"):
        saved.save(Round(1), b"new")
    assert saved.path(Round(1)).read_bytes() == b"old"
    assert not list(tmp_path.glob("*.tmp"))
