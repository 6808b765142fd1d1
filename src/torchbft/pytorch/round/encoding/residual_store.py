"""Keep a member's error-feedback residual on disk, so that a restart sends the same bytes.

The next residual depends on whether the round accepts the update, and the process may die before
it learns that. So there are two files. ``SUBMITTED_FILE`` is written before an update is handed to
the node. If the update is accepted, it is renamed to ``SETTLED_FILE``. A restart that finds both
asks the node how the round ended. Where a rejected update must be added to the residual, it is in
``UPDATE_FILE`` or, as older releases wrote it, in the submitted file.

A single file holds the flat vector ``residual`` or ``update``. The files of several ranks hold a
tensor ``VECTOR/NAME`` for each parameter.

Shape suffix: D parameter values.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

import torch
from torch import Tensor

from torchbft.primitives.errors import INPUT_ERRORS, DecodeError, StorageError
from torchbft.pytorch.round.saved_state import SavedBox, SavedFiles, SavedState
from torchbft.pytorch.round.state_files import FileHeader, TensorForm
from torchbft.pytorch.sharding.box import Split
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.pytorch.sharding.whole import FlatVector, Shard, WholeTensor
from torchbft.tensors.files.tensor_file import TensorEntry
from torchbft.tensors.layout import StateLayout

SETTLED_FILE = "residual.safetensors"
SUBMITTED_FILE = "residual-submitted.safetensors"
UPDATE_FILE = "residual-update.safetensors"
RESIDUAL, UPDATE = "residual", "update"

_log = logging.getLogger(__name__)


class _Header(FileHeader):
    round: int
    names: list[str]
    followers: tuple[str, ...] = ()


@dataclass(frozen=True, eq=False)
class RoundResidual:
    """The contents of one file.

    Attributes:
        layout: The tensors that the vectors cover.
        vectors: Which of these it has. ``RESIDUAL`` is the residual after the round, or after a
            submitted round if its update is accepted. ``UPDATE`` is that update, if a rejection
            would add it to the residual.
    """

    layout: StateLayout
    vectors: frozenset[str]
    saved: SavedState[_Header]

    @staticmethod
    def of(saved: SavedState[_Header], layout: StateLayout) -> RoundResidual:
        """Read either form of file. Raises DecodeError if it belongs to another model."""
        own = replace(
            layout.select(saved.header.names), followers=frozenset(saved.header.followers)
        )
        vectors = frozenset(key.partition("/")[0] for key in saved.forms)
        places = {
            f"{x}/{spec.name}": (x, spec, at)
            for x in vectors
            for spec, at in own.group("parameter")
        }
        forms = {key: TensorForm(torch.float32, spec.shape) for key, (_, spec, _) in places.items()}
        if saved.forms == dict.fromkeys(vectors, TensorForm(torch.float32, (own.parameter_count,))):
            boxes = {
                key: [SavedBox.whole(saved.whole(vector)[at].view(spec.shape))]
                for key, (vector, spec, at) in places.items()
                if saved.boxes
            }
            saved = replace(saved, forms=forms, boxes=boxes)
        if saved.forms != forms:
            raise DecodeError("it belongs to another model")
        return RoundResidual(own, vectors, saved)

    @staticmethod
    def of_update(update_D: Tensor | None, layout: StateLayout, ranks: Ranks) -> RoundResidual:
        """Present an update that rank 0 holds in memory like a file."""
        forms = {UPDATE: TensorForm(torch.float32, (layout.parameter_count,))}
        boxes = {} if update_D is None else {UPDATE: [SavedBox.whole(update_D)]}
        header = _Header(b"", 0, [*layout.slices])
        return RoundResidual.of(SavedState(header, forms, boxes, ranks), layout)

    @property
    def round(self) -> int:
        """The round's number on the ledger."""
        return self.saved.header.round

    def fill(self, vector: str, name: str, split: Split, values: Tensor) -> None:
        """Overwrite this rank's flat box of one parameter. Collective."""
        self.saved.fill(f"{vector}/{name}", split, values)


class ResidualStore:
    """The residual files in a member's directory. All methods but ``clear`` are collective.

    Losing a residual costs a member some of its own progress and nothing else, so a damaged file or
    a failed write is logged and training continues.

    Args:
        folder: The member's directory on rank 0, or None to keep nothing.
        run_id: Files of another run are ignored.
        ranks: The member's processes.

    Attributes:
        is_enabled: Whether there is a directory.
    """

    def __init__(self, folder: Path | None, run_id: bytes, ranks: Ranks) -> None:
        self._folder = folder
        self._run_id = run_id
        self._ranks = ranks
        self._files = SavedFiles(folder, RESIDUAL, run_id, ranks, by_rank=True)
        self.is_enabled = self._files.is_enabled
        self._has_warned = False

    def read(self, name: str, layout: StateLayout) -> RoundResidual | None:
        """Return a file's contents, or None if it is missing, damaged or of another run."""
        try:
            saved = self._files.read(name, _Header)
            return None if saved is None else RoundResidual.of(saved, layout)
        except (DecodeError, *INPUT_ERRORS) as error:
            if self._folder is not None:
                _log.warning(
                    "%s is damaged (%s), so this member loses the progress that it had not sent"
                    " yet",
                    self._folder / name,
                    error,
                )
            return None

    def write(
        self, name: str, round: int, layout: StateLayout, vector: str, shards: Mapping[str, Shard]
    ) -> bool:
        """Save one vector of a round durably, given its parameters; return whether it is."""

        def flat(whole: dict[str, WholeTensor]) -> dict[str, TensorEntry]:
            return {vector: FlatVector([*whole.values()]).entry()} if whole else {}

        header = _Header(self._run_id, round, [*layout.slices], tuple(sorted(layout.followers)))
        try:
            self._files.write(name, header, {f"{vector}/{k}": x for k, x in shards.items()}, flat)
        except (OSError, StorageError) as error:
            self._give_up(error)
            return False
        return True

    def accept(self) -> bool:
        """Make the submitted residual the settled one. Return whether that worked."""
        try:
            # Needs no fsync: if a power cut undoes it, the restart settles the round again.
            self._files.rename(SUBMITTED_FILE, SETTLED_FILE)
        except OSError as error:
            self._give_up(error)
            return self._ranks.broadcast(False)
        return self._ranks.broadcast(True)

    def clear(self, *names: str) -> None:
        """Delete some files, by default all."""
        for name in names or (SUBMITTED_FILE, SETTLED_FILE, UPDATE_FILE):
            self._files.delete(name)

    def _give_up(self, error: Exception) -> None:
        """An outdated residual would send progress twice, which is worse than having none."""
        self.clear()
        if self._folder is not None and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "cannot save the error-feedback residual (%s); after a restart this member would"
                " lose the progress that it has not sent yet",
                error,
            )
