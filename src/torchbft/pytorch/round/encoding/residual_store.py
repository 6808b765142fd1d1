"""Keep a member's error-feedback residual on disk, so that a restart sends the same bytes.

The next residual depends on whether the round accepts the update, and the process may die before
it learns that. So there are two files. ``SUBMITTED_FILE`` is written before an update is handed to
the node. If the update is accepted, it is renamed to ``SETTLED_FILE``. A restart that finds both
asks the node how the round ended. Where a rejected update must be added to the residual, it is in
``UPDATE_FILE`` or, as older releases wrote it, in the submitted file.

The files hold whole tensors, so they fit any number of ranks.

Shape suffix: D parameter values.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from torch import Tensor

from torchbft.primitives.errors import INPUT_ERRORS, DecodeError, StorageError
from torchbft.primitives.filemap import map_file
from torchbft.pytorch.round.state_files import FileHeader, decode_tensors, write_tensors
from torchbft.tensors.files.tensor_file import TensorEntry
from torchbft.tensors.layout import StateLayout

SETTLED_FILE = "residual.safetensors"
SUBMITTED_FILE = "residual-submitted.safetensors"
UPDATE_FILE = "residual-update.safetensors"

_log = logging.getLogger(__name__)


@dataclass(frozen=True, eq=False)
class RoundResidual:
    """The contents of one file. The vectors are mapped.

    Attributes:
        round: The round's number on the ledger.
        layout: The tensors that the vectors cover.
        residual_D: The residual after the round, or None if nothing is left. For a submitted round,
            the residual if the update is accepted.
        update_D: The update of a submitted round, if a rejection would add it to the residual.
    """

    round: int
    layout: StateLayout
    residual_D: Tensor | None
    update_D: Tensor | None = None


class _Header(FileHeader):
    round: int
    names: list[str]
    followers: tuple[str, ...] = ()


class ResidualStore:
    """The residual files in a member's directory.

    Losing a residual costs a member some of its own progress and nothing else, so a damaged file or
    a failed write is logged and training continues.

    Args:
        folder: The member's directory, or None to keep nothing.
        run_id: Files of another run are ignored.
    """

    def __init__(self, folder: Path | None, run_id: bytes) -> None:
        self._folder = folder
        self._run_id = run_id
        self._has_warned = False

    def read(self, name: str, layout: StateLayout) -> RoundResidual | None:
        """Return a file's contents, or None if it is missing, damaged or of another run."""
        if self._folder is None:
            return None
        path = self._folder / name
        if not path.exists():
            return None
        try:
            return self._decode(path, layout)
        except (DecodeError, OSError, *INPUT_ERRORS) as error:
            _log.warning(
                "%s is damaged (%s), so this member loses the progress that it had not sent yet",
                path,
                error,
            )
            return None

    def _decode(self, path: Path, layout: StateLayout) -> RoundResidual | None:
        found = decode_tensors(map_file(path), "residual", _Header, self._run_id)
        if found is None:
            return None
        header, tensors = found
        own = replace(layout.select(header.names), followers=frozenset(header.followers))
        if any(values.shape != (own.parameter_count,) for values in tensors.values()):
            raise DecodeError("it belongs to another model")
        return RoundResidual(header.round, own, tensors.get("residual"), tensors.get("update"))

    def write(
        self, name: str, round: int, layout: StateLayout, vectors: Mapping[str, TensorEntry]
    ) -> bool:
        """Save the ``residual`` or the ``update`` of a round durably; return whether it is."""
        if self._folder is not None:
            fields = _Header(self._run_id, round, [*layout.slices], tuple(sorted(layout.followers)))
            with self._clearing_on_failure():
                write_tensors(self._folder / name, "residual", fields, vectors)
                return True
        return False

    def accept(self) -> bool:
        """Make the submitted residual the settled one. Return whether that worked."""
        if self._folder is not None:
            with self._clearing_on_failure():
                # Needs no fsync: if a power cut undoes it, the restart settles the round again.
                (self._folder / SUBMITTED_FILE).replace(self._folder / SETTLED_FILE)
                return True
        return False

    def clear(self, *names: str) -> None:
        """Delete some files, by default all."""
        if self._folder is None:
            return
        for name in names or (SUBMITTED_FILE, SETTLED_FILE, UPDATE_FILE):
            with suppress(OSError):
                (self._folder / name).unlink()

    @contextmanager
    def _clearing_on_failure(self) -> Iterator[None]:
        """An outdated residual would send progress twice, which is worse than having none."""
        try:
            yield
        except (OSError, StorageError) as error:
            self.clear()
            if not self._has_warned:
                self._has_warned = True
                _log.warning(
                    "cannot save the error-feedback residual (%s); after a restart this member"
                    " would lose the progress that it has not sent yet",
                    error,
                )
