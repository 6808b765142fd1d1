"""Reusing a peer directory: every run finds its own files again, even after crashes."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from checks import raises
from torchbft.primitives.errors import StorageError
from torchbft.storage import run_archive
from torchbft.storage.run_archive import ARCHIVE_DIR, archive_previous_run

RUNS = [bytes([number]) * 32 for number in (1, 2, 3)]
KEYS = ("voting.key", "member.toml", "lock", "node.log")


class Crash(BaseException):
    """Simulates the death of the process."""


def crashing(after: int) -> pytest.MonkeyPatch:
    """Patch the module to crash after this many disk operations."""
    patch, left = pytest.MonkeyPatch(), [after]

    def until_crash(effect: Callable[..., Any]) -> Callable[..., Any]:
        def done(*given: Any) -> Any:
            if left[0] == 0:
                raise Crash
            left[0] -= 1
            return effect(*given)

        return done

    patch.setattr(run_archive.os, "rename", until_crash(run_archive.os.rename))
    patch.setattr(run_archive, "replace_file", until_crash(run_archive.replace_file))
    patch.setattr(run_archive, "sync_directory", until_crash(run_archive.sync_directory))
    return patch


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from(RUNS), st.integers(0, 12)), min_size=1, max_size=8))
def test_every_run_finds_its_own_files_after_any_crashes(starts: list[tuple[bytes, int]]) -> None:
    folder = Path(tempfile.mkdtemp())
    try:
        for name in KEYS:
            (folder / name).write_text(name)
        left: dict[bytes, int] = {}
        for count, (run, effects) in enumerate(starts):
            patch = crashing(effects)
            try:
                archive_previous_run(folder, run)
            except Crash:
                continue
            finally:
                patch.undo()
            signed = folder / "votes.log"
            found = int(signed.read_text()) if signed.exists() else None
            assert found == left.get(run)
            assert (folder / "payloads" / "7").exists() == (run in left)
            signed.write_text(str(count))
            (folder / "payloads" / "7").mkdir(parents=True, exist_ok=True)
            left[run] = count
            assert [(folder / name).read_text() for name in KEYS] == list(KEYS)
    finally:
        shutil.rmtree(folder)


def test_the_archive_directory_is_returned(tmp_path: Path) -> None:
    assert archive_previous_run(tmp_path, RUNS[0]) is None
    (tmp_path / "votes.log").write_text("0")
    assert archive_previous_run(tmp_path, RUNS[0]) is None
    archive = archive_previous_run(tmp_path, RUNS[1])
    assert archive == tmp_path / ARCHIVE_DIR / RUNS[0].hex()
    assert (archive / "votes.log").read_text() == "0"


def test_files_without_a_run_id_belong_to_the_current_run(tmp_path: Path) -> None:
    (tmp_path / "votes.log").write_text("0")
    assert archive_previous_run(tmp_path, RUNS[0]) is None
    assert (tmp_path / "votes.log").exists()


def test_a_failed_move_is_a_disk_error(tmp_path: Path) -> None:
    (tmp_path / ARCHIVE_DIR).write_text("a file in the way")
    archive_previous_run(tmp_path, RUNS[0])
    with raises(StorageError, "disk-error"):
        archive_previous_run(tmp_path, RUNS[1])
