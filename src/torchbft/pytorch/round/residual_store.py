"""Keep a member's error-feedback residual on disk, so that a restart sends the same bytes.

The next residual depends on whether the round accepts the update, and the process may die before
it learns that. So there are two files. ``SUBMITTED_FILE`` is written before an update is handed to
the node, and holds what either outcome needs. If the update is accepted, it is renamed to
``SETTLED_FILE``. A restart that finds both asks the node how the round ended.

Shape suffix: D parameter values.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from torch import Tensor

from torchbft.primitives.errors import INPUT_ERRORS, DecodeError, StorageError
from torchbft.pytorch.round.state_files import FileHeader, decode_tensors, write_tensors
from torchbft.tensors.layout import StateLayout

SETTLED_FILE = "residual.safetensors"
SUBMITTED_FILE = "residual-submitted.safetensors"

_log = logging.getLogger(__name__)


@dataclass(frozen=True, eq=False)
class RoundResidual:
    """What a round leaves for later ones.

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
        self._folder, self._run_id = folder, run_id
        self._submitted: int | None = None
        """The round in the submitted file, if this process wrote it."""
        self._has_files = self._has_warned = False

    def read(self) -> list[memoryview]:
        """Return the contents of the settled and the submitted file; empty for a missing one."""
        contents = [memoryview(b""), memoryview(b"")]
        for index, name in enumerate((SETTLED_FILE, SUBMITTED_FILE)):
            if self._folder is not None and (self._folder / name).exists():
                self._has_files = True
                try:
                    contents[index] = memoryview(bytearray((self._folder / name).read_bytes()))
                except OSError as error:
                    _log.warning(
                        "cannot read %s (%s); it is ignored", error.filename, error.strerror
                    )
        return contents

    def decode(self, data: memoryview, layout: StateLayout) -> RoundResidual | None:
        """Parse one result of ``read``. Return None if it is empty, damaged or of another run."""
        if not data.nbytes:
            return None
        try:
            if (found := decode_tensors(data, "residual", _Header, self._run_id)) is None:
                return None
            header, tensors = found
            own = replace(layout.select(header.names), followers=frozenset(header.followers))
            if any(values.shape != (own.parameter_count,) for values in tensors.values()):
                raise DecodeError("it belongs to another model")
        except (DecodeError, *INPUT_ERRORS) as error:
            _log.warning(
                "a saved error-feedback residual in %s is damaged (%s), so this member loses the"
                " progress that it had not sent yet",
                self._folder or "the member's directory", error,
            )  # fmt: skip
            return None
        return RoundResidual(header.round, own, tensors.get("residual"), tensors.get("update"))

    def submit(self, entry: RoundResidual) -> None:
        """Save a round durably, before its update leaves this process."""
        with self._clearing_on_failure():
            self._write(SUBMITTED_FILE, entry)
            self._submitted = entry.round

    def settle(self, entry: RoundResidual, *, accepted: bool) -> None:
        """Save the residual after a round."""
        if self._folder is None or (entry.residual_D is None and not self._has_files):
            return
        with self._clearing_on_failure():
            if accepted and self._submitted == entry.round:
                # Needs no fsync: if a power cut undoes it, the restart settles the round again.
                (self._folder / SUBMITTED_FILE).replace(self._folder / SETTLED_FILE)
            else:
                self._write(SETTLED_FILE, entry)
                (self._folder / SUBMITTED_FILE).unlink(missing_ok=True)
        self._submitted = None
        if entry.residual_D is None:
            self.clear()

    def clear(self) -> None:
        """Delete the files."""
        self._submitted, self._has_files = None, False
        for name in (SETTLED_FILE, SUBMITTED_FILE):
            if self._folder is not None:
                with suppress(OSError):
                    (self._folder / name).unlink()

    def _write(self, name: str, entry: RoundResidual) -> None:
        if self._folder is None:
            return
        vectors = {"residual": entry.residual_D, "update": entry.update_D}
        tensors = {key: values for key, values in vectors.items() if values is not None}
        fields = _Header(
            self._run_id, entry.round, [*entry.layout.slices], (*sorted(entry.layout.followers),)
        )
        write_tensors(self._folder / name, "residual", fields, tensors)
        self._has_files = True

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
