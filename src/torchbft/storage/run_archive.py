"""A member's folder serves one run after another: what a run left is set aside for the next.

It comes back with its run, for who forgot what it signed there could sign something else. Keys and
the logs of processes stay. A crash on the way is made good at the next start.
"""

from __future__ import annotations

import os
from pathlib import Path

from torchbft.storage.fsync import replace_file, storage_error, sync_directory

MARK = "run-id"
"""Whose files lie in the folder, and behind it whether they are being moved."""
ARCHIVE_DIR = "earlier"
"""Holds a folder for the files of each other run."""
LEAVING, RETURNING = "leaving", "returning"
STAYS = ("*.key", "*.toml", "*.tmp", "lock", "node.log", "trainer.log", MARK, ARCHIVE_DIR)


def archive_previous_run(folder: Path, run_id: bytes) -> Path | None:
    """Make a locked folder that of a run; returns where it set another run's files aside, if any.

    Without a mark they are taken for this run's. Raises StorageError.
    """
    mark, place, wanted = folder / MARK, folder / ARCHIVE_DIR, run_id.hex()
    try:
        held, _, moving = mark.read_text().partition(" ") if mark.exists() else ("", "", "")
        if (held, moving) == (wanted, ""):
            return None
        if moving == RETURNING:
            _move(place / held, folder)
        if held and (held, moving) != (wanted, RETURNING):
            _write(mark, f"{held} {LEAVING}")
            _move(folder, place / held)
        if (place / wanted).is_dir():
            _write(mark, f"{wanted} {RETURNING}")
            _move(place / wanted, folder)
        _write(mark, wanted)
    except OSError as error:
        raise storage_error(error, folder, "setting aside what an earlier run left") from error
    return place / held if held not in ("", wanted) else None


def belongs_to_run(folder: Path, run_id: bytes) -> bool:
    """Whether the files in a folder may be this run's."""
    mark = folder / MARK
    return not mark.exists() or mark.read_text() == run_id.hex()


def _write(mark: Path, text: str) -> None:
    def fill(temporary: Path) -> None:
        temporary.write_text(text)

    replace_file(mark, fill)


def _move(source: Path, target: Path) -> None:
    """Move a run's files; again is harmless."""
    target.mkdir(parents=True, exist_ok=True)
    if not source.exists():
        return
    for path in source.iterdir():
        if not any(path.match(pattern) for pattern in STAYS):
            os.rename(path, target / path.name)
    sync_directory(target)
    sync_directory(source)
    if source.parent.name == ARCHIVE_DIR:
        source.rmdir()
