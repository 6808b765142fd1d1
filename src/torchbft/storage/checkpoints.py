"""Checkpoints of the agreed state, by default one file per round. The newest few are always kept.

The newest state with a signed root is then among them, because a peer never computes more than one
round beyond it. A node that writes fewer records the rounds in between (``node/replay_log.py``).
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path

from torchbft.primitives.errors import MisuseError
from torchbft.primitives.ids import Round
from torchbft.storage.fsync import replace_file, storage_error

_Content = bytes | Iterable[memoryview] | Callable[[Path], object]

CHECKPOINTS_KEPT = 3
"""The round in progress, the signed round before it, and one spare."""

REPLAY_DIRECTORY = "replay"
"""Beside ``checkpoints``: a directory for each round since the newest one, with its payloads."""

_NAME = re.compile(r"round-(\d{1,19})\.safetensors")


def checkpoint_name(round: Round) -> str:
    """Return the file name of the checkpoint taken after ``round`` rounds.

    Readers use this instead of a ``CheckpointStore``, which modifies the directory when it opens.
    """
    return f"round-{round}.safetensors"


def recorded_rounds(folder: Path) -> list[int]:
    """Return the rounds that a member's directory has recorded for a replay, in ascending order."""
    names = (path.name for path in (folder / REPLAY_DIRECTORY).glob("*"))
    return sorted(int(name) for name in names if name.isdecimal())


def stored_rounds(folder: Path) -> list[Round]:
    """Return the numbers of the checkpoints in a directory, in ascending order."""
    names = (_NAME.fullmatch(path.name) for path in folder.iterdir())
    return sorted(Round(int(match[1])) for match in names if match)


class CheckpointStore:
    """The ``round-R.safetensors`` files of one directory.

    A file is renamed into place, so one that exists is complete. The caller must still check its
    root against the signed one. Disk failures raise ``StorageError``.

    Args:
        folder: The directory, created if it is missing.
        keep: How many checkpoints to keep.
        choose: Takes the size of each older one, and returns those to keep as well.
    """

    def __init__(
        self,
        folder: Path,
        keep: int = CHECKPOINTS_KEPT,
        choose: Callable[[Mapping[Round, int]], Collection[Round]] = lambda sizes: (),
    ) -> None:
        if keep < 1:
            raise MisuseError(f"keep must be at least 1, got {keep}")
        self.folder, self._keep = folder, keep
        self._choose = choose
        self._drafts = 0
        try:
            folder.mkdir(parents=True, exist_ok=True)
            for stale in folder.glob("*.tmp"):
                stale.unlink()
        except OSError as error:
            raise storage_error(error, folder, "opening the checkpoints") from error

    def path(self, round: Round) -> Path:
        """Return the path of a round's checkpoint, whether or not it exists."""
        return self.folder / checkpoint_name(round)

    def rounds(self) -> list[Round]:
        """Return the rounds that have a checkpoint, in ascending order."""
        return stored_rounds(self.folder)

    def draft(self, content: _Content) -> Path:
        """Write a file that ``save`` can move into place. Otherwise the next start deletes it."""
        self._drafts += 1  # a late reader must not find another state under the same name
        path = self.folder / f"draft-{self._drafts}.tmp"
        try:
            _write(path, content)
        except OSError as error:
            path.unlink(missing_ok=True)
            raise storage_error(error, path, "saving a file") from error
        return path

    def save(self, round: Round, content: _Content) -> Path:
        """Write a checkpoint durably, delete the oldest ones, and return its path.

        Args:
            round: The number of rounds before this state.
            content: The encoded state, whole or in chunks, or a function that writes it to a path.
        """
        path = self.path(round)
        replace_file(path, lambda temporary: _write(temporary, content))
        # A file that a crash leaves behind here is deleted by the next save.
        if sizes := {old: self.path(old).stat().st_size for old in self.rounds()[: -self._keep]}:
            for old in sizes.keys() - self._choose(sizes):
                self.path(old).unlink(missing_ok=True)
        return path


def _write(path: Path, content: _Content) -> None:
    if callable(content):
        content(path)
        return
    with path.open("wb") as file:
        file.writelines([content] if isinstance(content, bytes) else content)
