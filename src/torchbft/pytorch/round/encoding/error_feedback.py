"""A member's error-feedback residual: what its payloads have left out so far.

Each rank holds its own box of it, on the model's device, and updates that in place. To undo a
rejected round it is read again from the member's directory. Without a saved copy, the previous
residual stays in memory until the round is settled.

Shape suffixes: D parameter values, B values of one block.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import torch
from torch import Tensor

from torchbft.pytorch.round.encoding.residual_store import (
    SETTLED_FILE,
    SUBMITTED_FILE,
    UPDATE_FILE,
    ResidualStore,
    RoundResidual,
)
from torchbft.pytorch.round.model_sync import Changes, ModelSync
from torchbft.pytorch.sharding.box import Split, block_values
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.pytorch.sharding.whole import MESSAGE_VALUES, FlatVector, Shard, assemble
from torchbft.tensors.compression import BaseCodec
from torchbft.tensors.compression.lowbit import LowBitCodec
from torchbft.tensors.dtensors import local_values
from torchbft.tensors.exact import spans
from torchbft.tensors.files.tensor_file import evict_tensor
from torchbft.tensors.layout import StateLayout

_T = TypeVar("_T")

_NO_ROUND = -1
"""The round of a missing file, which is earlier than any other."""


class _ResidualBackup(NamedTuple):
    values: dict[str, Tensor]
    layout: StateLayout


@dataclass
class _Submitted:
    """A round whose outcome is not known yet.

    Attributes:
        before: The previous residual, or None if it is only in the settled file.
        is_saved: The submitted file holds this round.
        is_loaded: The residual in memory includes this round. False after a restart.
        update_D: On rank 0, the update that a rejection adds to the residual.
    """

    round: int
    layout: StateLayout
    before: _ResidualBackup | None
    is_saved: bool = False
    is_loaded: bool = True
    update_D: Tensor | None = None


class ErrorFeedback:
    """Call ``add``, then ``submit`` or ``undo``, then ``settle``. These are collective.

    Args:
        codec: The run's codec.
        sync: Has the model.
        layout: The model's layout.
        ranks: The member's processes.
        splits: How each tensor is split.
        folder: The member's directory on rank 0, or None to keep nothing.
        run_id: The run's id.
        keeps_rejected: Add a rejected update to the residual.

    Attributes:
        values: The flat float32 residual of this rank's box of each parameter; zero if missing.
        layout: The layout of the update that left it.
        store: The files.
    """

    def __init__(
        self,
        codec: BaseCodec,
        sync: ModelSync,
        layout: StateLayout,
        ranks: Ranks,
        splits: Mapping[str, Split],
        *,
        folder: Path | None,
        run_id: bytes,
        keeps_rejected: bool,
    ) -> None:
        self._codec = codec
        self._sync = sync
        self._ranks = ranks
        self._splits = splits
        self.store = ResidualStore(folder, run_id)
        self._keeps_rejected = keeps_rejected
        self._has_folder = ranks.broadcast(folder is not None)
        self.values: dict[str, Tensor] = {}
        self.layout = layout
        self._is_saved = False
        """The settled file holds the residual of the last settled round."""
        self._submitted: _Submitted | None = None

    def shifts(self, layout: StateLayout) -> dict[str, tuple[Tensor, float]]:
        """Return ``Origin.shifts`` for a state with this layout."""
        keep = self._codec.keep if isinstance(self._codec, LowBitCodec) else 0.0
        if not keep:
            return {}
        return {
            name: (values, 1.0 if name in self.layout.followers else keep)
            for name, values in self.values.items()
            if name in layout.slices
        }

    def restore(self) -> None:
        """Read what an earlier process saved."""
        settled_round = self._load(SETTLED_FILE)
        found, layout = self._read(SUBMITTED_FILE)
        round = self._round_of(found)
        if layout is not None and round > settled_round:
            self._submitted = _Submitted(
                round,
                layout,
                before=_ResidualBackup(self.values, self.layout),
                is_saved=True,
                is_loaded=False,
                update_D=found.update_D if found else None,
            )

    def adopt(self, layout: StateLayout, values: Mapping[str, Tensor]) -> None:
        """Replace the residual with a copy of this rank's flat boxes. Not collective."""
        self.layout = layout
        self._is_saved = False
        self.values = self._zeros(layout) if values else {}
        for name, own in self.values.items():
            own.copy_(values[name])

    def add(self, round: int, layout: StateLayout, changes: Changes) -> dict[str, Tensor] | None:
        """Add an update to the decayed residual, and return the totals that are to be encoded.

        A tensor that the update omits loses its residual. Returns None if the totals are just the
        update, and the codec will leave nothing of them.
        """
        submitted = _Submitted(round, layout, self._backup())
        self._submitted = submitted
        if self._codec.lossless and not self.values:
            return None
        if self._keeps_rejected:
            submitted.update_D = self._set_update_aside(round, layout, changes)
            submitted.before = self._backup()  # a failed write has deleted the settled file
        # The residual is overwritten only if ``undo`` can read it again.
        reused = self.values if submitted.before is None else {}
        totals = self._zeros(layout, reused)
        for name, total in totals.items():
            old = self.values.get(name)
            decay = self._decay(name, layout)
            for span in spans(len(total), block_values(total.device)):
                change_B = changes(name, span)  # first, since it depends on the old residual
                if old is not None:
                    torch.mul(old[span], decay, out=total[span])
                total[span].add_(change_B)
        self.values = totals
        self.layout = layout
        return totals

    def submit(self, payload_D: Tensor | None) -> None:
        """Save the round durably, before its update leaves this process.

        Args:
            payload_D: On rank 0, the values in a lossless payload.
        """
        submitted = self._submitted
        assert submitted is not None, "add has been called"
        if self._codec.lossless and not self.values:
            submitted.update_D = payload_D if self._keeps_rejected else None
        elif self._has_folder:
            values = None if self._codec.lossless else self.values
            submitted.is_saved = self._save(SUBMITTED_FILE, submitted.round, values)

    def undo(self) -> None:
        """Return to the residual before ``add``, if the round has not been settled."""
        submitted = self._submitted
        if submitted is None:
            return
        self._submitted = None
        if submitted.before is None:
            self._load(SETTLED_FILE)
        else:
            self.values, self.layout = submitted.before

    def forget(self) -> None:
        """Drop the residual and its files. Not collective."""
        self.values = {}
        self._is_saved = False
        self._submitted = None
        self.store.clear()

    def catch_up(self, round: int, last_accepted: int) -> None:
        """Before a round begins, settle an earlier one whose outcome this process has not seen."""
        submitted = self._submitted
        if submitted is not None and submitted.round < round:
            self.settle(accepted=last_accepted == submitted.round)
        self.undo()

    def settle(self, *, accepted: bool) -> None:
        """Keep the residual that fits the outcome of the submitted round, if there is one."""
        submitted = self._submitted
        if submitted is None:
            return
        if not accepted:
            self.undo()
            if self._keeps_rejected:
                self._add_rejected(submitted)
        elif self._codec.lossless:
            self.forget()
        else:
            self._accept(submitted)
        self.store.clear(SUBMITTED_FILE, UPDATE_FILE)

    def _accept(self, submitted: _Submitted) -> None:
        self._submitted = None
        if not submitted.is_loaded:
            self._load(SUBMITTED_FILE)
        if submitted.is_saved:
            self._is_saved = self._ranks.broadcast(self.store.accept())
        else:
            self._is_saved = False

    def _backup(self) -> _ResidualBackup | None:
        return None if self._is_saved else _ResidualBackup(self.values, self.layout)

    def _decay(self, name: str, layout: StateLayout) -> float:
        return self._codec.decay_of(name, layout) if isinstance(self._codec, LowBitCodec) else 1.0

    def _set_update_aside(self, round: int, layout: StateLayout, changes: Changes) -> Tensor | None:
        """Save the update. If that is impossible, return it on rank 0."""

        def keep(update: FlatVector) -> Tensor | None:
            if self.store.write(UPDATE_FILE, round, layout, {"update": update.entry()}):
                return None
            return update.read(slice(0, update.size)).clone()

        shards = {
            spec.name: Shard(self._splits[spec.name], torch.float32, partial(changes, spec.name))
            for spec, _ in layout.group("parameter")
        }
        update_D = self._on_vector(shards, keep)
        is_written = self._ranks.broadcast(update_D is None)
        if not is_written:
            self._is_saved = False  # a failed write deletes all files
        return update_D

    def _add_rejected(self, submitted: _Submitted) -> None:
        update_D = submitted.update_D
        if update_D is None:
            found = self.store.read(UPDATE_FILE, self.layout)
            if found is not None and found.round == submitted.round:
                update_D = found.update_D
        if not self._ranks.broadcast(update_D is not None):
            return
        self.values = self._zeros(submitted.layout, self.values)
        self.layout = submitted.layout
        is_finite = self._on_vector(self._shards(self.values), partial(_add_clipped_, update_D))
        if not self._ranks.broadcast(is_finite):
            self.forget()
        elif self._has_folder:
            self._is_saved = self._save(SETTLED_FILE, submitted.round, self.values)

    def _zeros(
        self, layout: StateLayout, reused: Mapping[str, Tensor] | None = None
    ) -> dict[str, Tensor]:
        """Return a flat tensor for each parameter: the one in ``reused``, or new zeros."""
        live = self._sync.live(layout)
        reused = reused or {}
        found = {}
        for spec, _ in layout.group("parameter"):
            values = reused.get(spec.name)
            if values is None:
                like = local_values(live[spec.name])
                values = torch.zeros(like.numel(), dtype=torch.float32, device=like.device)
            found[spec.name] = values
        return found

    def _shards(self, values: Mapping[str, Tensor]) -> dict[str, Shard]:
        return {name: Shard.over(self._splits[name], own) for name, own in values.items()}

    def _on_vector(
        self, shards: Mapping[str, Shard], action: Callable[[FlatVector], _T]
    ) -> _T | None:
        """Call ``action`` on rank 0 with the whole tensors as one vector."""
        return assemble(self._ranks, shards, lambda whole: action(FlatVector([*whole.values()])))

    def _save(self, name: str, round: int, values: Mapping[str, Tensor] | None) -> bool:
        def write(residual: FlatVector) -> bool:
            vectors = {} if values is None else {"residual": residual.entry()}
            return self.store.write(name, round, self.layout, vectors)

        is_written = self._on_vector(self._shards(values or {}), write)
        if self._ranks.broadcast(is_written):
            return True
        self._is_saved = False  # a failed write deletes all files
        return False

    def _read(self, name: str) -> tuple[RoundResidual | None, StateLayout | None]:
        """Return a file's contents on rank 0, and its layout on every rank."""
        found = self._ranks.lead(lambda: self.store.read(name, self.layout))
        message = None
        if found is not None:
            message = [*found.layout.slices], sorted(found.layout.followers)
        message = self._ranks.broadcast(message)
        if message is None:
            return None, None
        names, followers = message
        return found, replace(self.layout.select(names), followers=frozenset(followers))

    def _round_of(self, found: RoundResidual | None) -> int:
        """Return the round of rank 0's file on every rank."""
        return self._ranks.broadcast(_NO_ROUND if found is None else found.round)

    def _load(self, name: str) -> int:
        """Replace the residual with a file's, and return its round or ``_NO_ROUND``."""
        found, layout = self._read(name)
        residual_D = found.residual_D if found else None
        self._is_saved = self._ranks.broadcast(residual_D is not None)
        if layout is None or not self._is_saved:
            self.values = {}
        else:
            self.values = self._zeros(layout, self.values)
            self.layout = layout
            self._on_vector(self._shards(self.values), partial(_fill, residual_D))
        return self._round_of(found)


def _fill(source_D: Any, target: FlatVector) -> None:
    for span in spans(target.size, MESSAGE_VALUES):
        target.write(span, source_D[span])
        evict_tensor(source_D[span])


def _add_clipped_(update_D: Any, residual: FlatVector) -> bool:
    """Apply ``Residual.rejected`` block by block. Return whether the result is finite."""
    squares = torch.zeros(3, dtype=torch.float64)
    for span in spans(residual.size, MESSAGE_VALUES):
        before_B = residual.read(span)
        update_B = update_D[span]
        terms = torch.stack([before_B, update_B, before_B + update_B])
        squares += terms.double().square().sum(1)
        evict_tensor(update_B)
    residual_norm, update_norm, sum_norm = squares.sqrt().tolist()
    limit = max(residual_norm, update_norm)
    factor = limit / sum_norm if sum_norm > limit else 1.0
    for span in spans(residual.size, MESSAGE_VALUES):
        residual.write(span, (residual.read(span) + update_D[span]) * factor)
        evict_tensor(update_D[span])
    return math.isfinite(sum_norm)
