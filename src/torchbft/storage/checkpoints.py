"""Saved states by round; the newest few are kept.

The last one that the members signed is always among them (case C26): a peer computes one round
from it, and no further.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

from torchbft.primitives.errors import MisuseError
from torchbft.primitives.ids import Round
from torchbft.storage.fsync import replace_file, storage_error

CHECKPOINTS_KEPT = 3
"""Checkpoints kept: of the round in work, of the signed one before it, a spare."""

_NAME = re.compile(r"round-(\d{1,19})\.safetensors")


def checkpoint_name(round: Round) -> str:
    """The file of a round's state, for who only reads a folder that a node may be writing to."""
    return f"round-{round}.safetensors"


class CheckpointStore:
    """Files ``round-R.safetensors`` in one folder. All methods raise StorageError on disk faults.

    A file that exists is whole (it is renamed into place); what it holds is the caller's to check
    against the signed root.
    """

    def __init__(self, folder: Path, keep: int = CHECKPOINTS_KEPT) -> None:
        if keep < 1:
            raise MisuseError(f"at least one checkpoint is kept, not {keep}")
        self.folder, self._keep = folder, keep
        try:
            folder.mkdir(parents=True, exist_ok=True)
            for stale in folder.glob("*.tmp"):
                stale.unlink()
        except OSError as error:
            raise storage_error(error, folder, "opening the checkpoints") from error

    def path(self, round: Round) -> Path:
        return self.folder / checkpoint_name(round)

    def rounds(self) -> list[Round]:
        """Rounds that have a checkpoint, in order."""
        names = (_NAME.fullmatch(path.name) for path in self.folder.iterdir())
        return sorted(Round(int(match[1])) for match in names if match)

    def save(self, round: Round, content: bytes | Iterable[memoryview]) -> Path:
        """Save a round's state, given whole or in pieces, durably."""
        path = self.path(round)
        replace_file(path, lambda temporary: _write(temporary, content))
        for old in self.rounds()[
            : -self._keep
        ]:  # one that a crash leaves behind goes the next time
            self.path(old).unlink(missing_ok=True)
        return path


def _write(path: Path, content: bytes | Iterable[memoryview]) -> None:
    with path.open("wb") as file:
        file.writelines([content] if isinstance(content, bytes) else content)
