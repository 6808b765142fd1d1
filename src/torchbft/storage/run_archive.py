"""Archive the files of the previous run when a peer directory is reused for another one.

The files move to ``earlier/RUN_ID/`` and move back if that run is joined again, because a peer that
lost the record of what it signed could sign a conflicting message. Keys, TOML files and process
logs stay in place. The ``run-id`` file records a move in progress, so the next start completes a
move that a crash interrupted.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from torchbft.primitives.errors import StorageError
from torchbft.primitives.runspec import RunSpec, dump_run
from torchbft.storage.fsync import replace_file, storage_error, sync_directory

RUN_ID_FILE = "run-id"
"""Holds the id of the run that owns the files, followed by ``LEAVING`` or ``RETURNING`` during a
move.
"""
ARCHIVE_DIR = "earlier"
"""Has one subdirectory per archived run."""
STARTED_RUN_FILE = "last-started.toml"
LEAVING, RETURNING = "leaving", "returning"
NOT_ARCHIVED = (
    "*.key",
    "*.toml",
    "*.tmp",
    ".nfs*",
    "configuration.json",  # the next run's trainer has just written it
    "contacts",
    "heartbeat*",
    "invitations",
    "lists.json",  # like configuration.json
    "lock",
    "starting",
    "node.log",
    "trainer.log",
    "weights.safetensors",
    RUN_ID_FILE,
    ARCHIVE_DIR,
)


def save_started_run(folder: Path, run: RunSpec) -> None:
    """Keep a copy of the run file, in case its user saves the next run's over it."""
    with suppress(StorageError):
        replace_file(
            folder / STARTED_RUN_FILE, lambda path: path.write_text(dump_run(run), "utf-8")
        )


def archive_previous_run(folder: Path, run_id: bytes) -> Path | None:
    """Switch a locked peer directory to a run, restoring that run's files if they were archived.

    Files in a directory without a ``run-id`` file are assumed to belong to this run.

    Returns:
        The directory to which another run's files were moved, or None if there were none.

    Raises:
        StorageError: A file could not be moved.
    """
    id_file, archive, wanted = folder / RUN_ID_FILE, folder / ARCHIVE_DIR, run_id.hex()
    try:
        owner, _, moving = id_file.read_text().partition(" ") if id_file.exists() else ("", "", "")
        if (owner, moving) == (wanted, ""):
            return None
        if moving == RETURNING:
            _move(archive / owner, folder)
        if owner and (owner, moving) != (wanted, RETURNING):
            _write(id_file, f"{owner} {LEAVING}")
            _move(folder, archive / owner)
        if (archive / wanted).is_dir():
            _write(id_file, f"{wanted} {RETURNING}")
            _move(archive / wanted, folder)
        _write(id_file, wanted)
    except OSError as error:
        raise storage_error(error, folder, "archiving the previous run") from error
    return archive / owner if owner not in ("", wanted) else None


def belongs_to_run(folder: Path, run_id: bytes) -> bool:
    """Return whether the files in a peer directory may belong to this run."""
    id_file = folder / RUN_ID_FILE
    return not id_file.exists() or id_file.read_text() == run_id.hex()


def _write(id_file: Path, text: str) -> None:
    replace_file(id_file, lambda temporary: temporary.write_text(text))


def _move(source: Path, target: Path) -> None:
    """Move a run's files. Idempotent."""
    target.mkdir(parents=True, exist_ok=True)
    if not source.exists():
        return
    for path in source.iterdir():
        if not any(path.match(pattern) for pattern in NOT_ARCHIVED):
            os.rename(path, target / path.name)
    sync_directory(target)
    sync_directory(source)
    if source.parent.name == ARCHIVE_DIR:
        source.rmdir()
