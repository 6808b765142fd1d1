"""A member's error-feedback residual: what its payloads have left out so far.

Each rank holds its own box of it, on the host, and updates that in place. To undo a
rejected round it is read again from the member's directory. Without a saved copy, the previous
residual stays in memory until the round is settled.

A member that saves its state only every few rounds does not save its residual, since a restart
would nearly always find it outdated. It keeps the previous one in host memory.

If a codec's ``decay`` and ``keep`` are 0, only the residual of followers (see ``parameter_use``)
enters a later update. In a round without followers, the residual is then *disposable*: it is
not computed at all.

Shape suffixes: D parameter values, B values of one block.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from torchbft.pytorch.round.encoding.residual_store import (
    RESIDUAL,
    SETTLED_FILE,
    SUBMITTED_FILE,
    UPDATE,
    UPDATE_FILE,
    ResidualStore,
    RoundResidual,
)
from torchbft.pytorch.round.model_sync import Changes
from torchbft.pytorch.sharding.box import CPU_BLOCK_VALUES, Split, block_values
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.pytorch.sharding.transfer import copy_, on_host
from torchbft.pytorch.sharding.whole import Shard
from torchbft.tensors.compression import BaseCodec
from torchbft.tensors.compression.lowbit import LowBitCodec
from torchbft.tensors.defaults import standard_tensor_defaults
from torchbft.tensors.exact import spans
from torchbft.tensors.files.tensor_file import STREAMED_VALUES
from torchbft.tensors.layout import StateLayout

_Boxes = Callable[[str], Tensor]
"""Returns this rank's flat box of a parameter, on the CPU. It may be collective."""
_Fused = Callable[[str, Tensor | None, float, Tensor], bool]
"""See ``OnePassEncoder.encode_``."""

_NO_ROUND = -1
"""The round of a missing file, which is earlier than any other."""


class _ResidualBackup(NamedTuple):
    values: dict[str, Tensor]
    layout: StateLayout
    is_copy: bool = False


@dataclass
class _Submitted:
    """A round whose outcome is not known yet.

    Attributes:
        before: The previous residual, or None if it is only in the settled file.
        is_disposable: See the module docstring.
        drops_unsent: If it is accepted, it leaves no residual.
        is_saved: The submitted file holds this round.
        is_loaded: The residual in memory includes this round. False after a restart.
        update: The update that a rejection adds to the residual.
        sent: Reads that update from the payload instead. See ``submit``.
    """

    round: int
    layout: StateLayout
    before: _ResidualBackup | None
    is_disposable: bool = False
    drops_unsent: bool = False
    is_saved: bool = False
    is_loaded: bool = True
    update: _Boxes | None = None
    sent: Callable[[], Tensor | None] | None = None


class ErrorFeedback:
    """Call ``add``, then ``submit`` or ``undo``, then ``settle``. These are collective.

    Args:
        codec: The run's codec.
        layout: The model's layout.
        ranks: The member's processes.
        splits: How each tensor is split.
        folder: The member's directory on rank 0, or None to keep nothing.
        run_id: The run's id.
        keeps_rejected: Add a rejected update to the residual.
        drops_unsent: An accepted update leaves no residual, unless it withholds some values.
        saves: The member saves its state in every round.
        is_audited: An audit may ask for the residual, so it is never disposable.

    Attributes:
        values: The flat float32 residual of this rank's box of each parameter; zero if missing.
        layout: The layout of the update that left it.
        store: The files.
    """

    def __init__(
        self,
        codec: BaseCodec,
        layout: StateLayout,
        ranks: Ranks,
        splits: Mapping[str, Split],
        *,
        folder: Path | None,
        run_id: bytes,
        keeps_rejected: bool,
        drops_unsent: bool,
        saves: bool = True,
        is_audited: bool = False,
    ) -> None:
        self._codec = codec
        self.drops_unsent = drops_unsent
        self._ranks = ranks
        self._splits = splits
        self.store = ResidualStore(folder, run_id, ranks)
        self._keeps_rejected = keeps_rejected
        is_memoryless = isinstance(codec, LowBitCodec) and not (codec.decay or codec.keep)
        self._may_dispose = is_memoryless and not (is_audited or drops_unsent)
        self._saves = saves and self.store.is_enabled
        self._copies_to_host = self.store.is_enabled and not (saves or self.drops_unsent)
        self._host_copies: dict[tuple[str, str], Tensor] = {}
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

    @standard_tensor_defaults()
    def restore(self) -> None:
        """Read what an earlier process saved."""
        settled_round = self._load(SETTLED_FILE)
        found = self.store.read(SUBMITTED_FILE, self.layout)
        if found is not None and found.round > settled_round:
            self._submitted = _Submitted(
                found.round,
                found.layout,
                before=_ResidualBackup(self.values, self.layout),
                is_saved=True,
                is_loaded=False,
                update=self._update_in(found),
            )

    def adopt(self, layout: StateLayout, values: Mapping[str, Tensor]) -> None:
        """Replace the residual with a copy of this rank's flat boxes. Not collective."""
        self.layout = layout
        self._is_saved = False
        self.values = self._zeros(layout) if values else {}
        for name, own in self.values.items():
            own.copy_(values[name])

    def add(
        self,
        round: int,
        layout: StateLayout,
        changes: Changes,
        encode_: _Fused = lambda *_: False,
        *,
        withholds: bool = False,
    ) -> dict[str, Tensor] | None:
        """Add an update to the decayed residual, and return the totals that are to be encoded.

        A tensor that the update omits loses its residual. Returns None if the totals are just the
        update, and nothing of them will be kept. ``encode_`` may take a tensor over that is not
        sharded. With ``withholds``, the payload may leave values out that a later one must send.
        """
        is_disposable = self._may_dispose and not (layout.followers or self.layout.followers)
        if is_disposable or not self._saves:
            self.store.clear()  # the saved residual is about to be outdated
            self._is_saved = False
        drops_unsent = self.drops_unsent and not withholds
        submitted = _Submitted(round, layout, self._backup(), is_disposable, drops_unsent)
        self._submitted = submitted
        if is_disposable:
            self.values = {}
            self.layout = layout
            submitted.before = self._backup()
        if is_disposable or (drops_unsent and not self.values):
            return None
        totals = self._zeros(layout, self._prepare_undo(submitted, changes))
        for name, total in totals.items():
            old = self.values.get(name)
            decay = self._decay(name, layout)
            if self._splits[name].is_replicated and encode_(name, old, decay, total):
                continue
            for span in spans(len(total), block_values(changes(name, slice(0, 0)).device)):
                change_B = on_host(changes(name, span))  # first: it depends on the old residual
                if old is not None:
                    torch.mul(old[span], decay, out=total[span])
                total[span].add_(change_B)
        self.values = totals
        self.layout = layout
        return totals

    def _prepare_undo(self, submitted: _Submitted, changes: Changes) -> Mapping[str, Tensor]:
        """Keep what a rejection needs, and return the tensors that may then be overwritten."""
        if self._keeps_rejected:
            submitted.update = self._set_update_aside(submitted.round, submitted.layout, changes)
            submitted.before = self._backup()  # a failed write has deleted the settled file
        if self._copies_to_host:
            copies = {k: self._on_host(RESIDUAL, k, x.__getitem__) for k, x in self.values.items()}
            submitted.before = _ResidualBackup(copies, self.layout, is_copy=True)
            return self.values
        return self.values if submitted.before is None else {}

    def submit(self, sent: Callable[[], Tensor | None]) -> None:
        """Save the round durably, before its update leaves this process.

        Args:
            sent: Returns the payload's parameter values on rank 0, until the round is settled.
        """
        submitted = self._submitted
        assert submitted is not None, "add has been called"
        if submitted.drops_unsent and not self.values:
            if self._keeps_rejected:
                submitted.sent = sent
        elif self._saves and not submitted.is_disposable:
            values = {} if submitted.drops_unsent else self.values
            submitted.is_saved = self._save(SUBMITTED_FILE, submitted.round, values)

    def undo(self) -> None:
        """Return to the residual before ``add``, if the round has not been settled."""
        submitted = self._submitted
        if submitted is None:
            return
        self._submitted = None
        if submitted.before is None:
            self._load(SETTLED_FILE)
        elif submitted.before.is_copy:
            self.adopt(submitted.before.layout, submitted.before.values)
        else:
            self.values, self.layout, _ = submitted.before

    def forget(self) -> None:
        """Drop the residual and its files. Not collective."""
        self.values = {}
        self._is_saved = False
        self._submitted = None
        self._host_copies = {}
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
        elif submitted.drops_unsent:
            self.forget()
        else:
            self._accept(submitted)
        self.store.clear(SUBMITTED_FILE, UPDATE_FILE)

    def _accept(self, submitted: _Submitted) -> None:
        self._submitted = None
        if not submitted.is_loaded:
            self._load(SUBMITTED_FILE)
        self._is_saved = submitted.is_saved and self.store.accept()

    def _backup(self) -> _ResidualBackup | None:
        return None if self._is_saved else _ResidualBackup(self.values, self.layout)

    def _decay(self, name: str, layout: StateLayout) -> float:
        return self._codec.decay_of(name, layout) if isinstance(self._codec, LowBitCodec) else 1.0

    def _on_host(self, vector: str, name: str, read: Callable[[slice], Tensor]) -> Tensor:
        """Copy a box to host memory, which is reused if it is needed in every round."""
        size = self._splits[name].own.size
        copy = self._host_copies.get((vector, name))
        if copy is None:
            copy = torch.empty(size, dtype=torch.float32, device="cpu")
        if self._copies_to_host:
            self._host_copies[vector, name] = copy
        for span in spans(size, STREAMED_VALUES):
            copy_(copy[span], read(span))
        return copy

    def _set_update_aside(self, round: int, layout: StateLayout, changes: Changes) -> _Boxes | None:
        """Save the update. If that is impossible or unwanted, return it."""
        readers = {spec.name: partial(changes, spec.name) for spec, _ in layout.group("parameter")}
        shards = {k: Shard(self._splits[k], torch.float32, read) for k, read in readers.items()}
        if self._saves and self.store.write(UPDATE_FILE, round, layout, UPDATE, shards):
            return None
        self._is_saved = False  # a failed write deletes all files
        return {k: self._on_host(UPDATE, k, read) for k, read in readers.items()}.__getitem__

    def _update_in(self, found: RoundResidual | None) -> _Boxes | None:
        if found is None or UPDATE not in found.vectors:
            return None

        def read(name: str) -> Tensor:
            values = torch.empty(self._splits[name].own.size, dtype=torch.float32, device="cpu")
            found.fill(UPDATE, name, self._splits[name], values)
            return values

        return read

    def _add_rejected(self, submitted: _Submitted) -> None:
        update = submitted.update
        if submitted.sent is not None:
            decoded = RoundResidual.of_update(submitted.sent(), submitted.layout, self._ranks)
            update = self._update_in(decoded)
        if update is None:
            found = self.store.read(UPDATE_FILE, self.layout)
            update = self._update_in(found if found and found.round == submitted.round else None)
        if update is None:
            return
        self.values = self._zeros(submitted.layout, self.values)
        self.layout = submitted.layout
        if not self._add_clipped(update):
            self.forget()
        elif self._saves:
            self._is_saved = self._save(SETTLED_FILE, submitted.round, self.values)

    def _add_clipped(self, update: _Boxes) -> bool:
        """Apply ``Residual.rejected`` block by block. Return whether the result is finite."""

        def blocks() -> Iterator[tuple[str, Tensor, Tensor]]:
            for name, residual in self.values.items():
                change = update(name)
                for span in spans(len(change), CPU_BLOCK_VALUES):
                    yield name, residual[span], change[span]

        squares = torch.zeros(3, dtype=torch.float64)
        for name, residual_B, update_B in blocks():
            if self._ranks.rank in self._splits[name].owners:
                terms = torch.stack([residual_B, update_B, residual_B + update_B])
                squares += terms.double().square().sum(1)
        by_rank = zip(*self._ranks.gather(squares.tolist()), strict=True)
        residual_norm, update_norm, sum_norm = (math.sqrt(sum(part)) for part in by_rank)
        limit = max(residual_norm, update_norm)
        factor = limit / sum_norm if sum_norm > limit else 1.0
        for _, residual_B, update_B in blocks():
            residual_B.add_(update_B).mul_(factor)
        return math.isfinite(sum_norm)

    def _zeros(
        self, layout: StateLayout, reused: Mapping[str, Tensor] | None = None
    ) -> dict[str, Tensor]:
        """Return a flat tensor for each parameter: the one in ``reused``, or new zeros."""
        reused = reused or {}
        found = {}
        for spec, _ in layout.group("parameter"):
            values = reused.get(spec.name)
            if values is None:
                size = self._splits[spec.name].own.size
                values = torch.zeros(size, dtype=torch.float32, device="cpu")
            found[spec.name] = values
        return found

    def _save(self, name: str, round: int, values: Mapping[str, Tensor]) -> bool:
        shards = {key: Shard.over(self._splits[key], own) for key, own in values.items()}
        if self.store.write(name, round, self.layout, RESIDUAL, shards):
            return True
        self._is_saved = False  # a failed write deletes all files
        return False

    def _load(self, name: str) -> int:
        """Replace the residual with a file's, and return its round or ``_NO_ROUND``."""
        found = self.store.read(name, self.layout)
        self._is_saved = found is not None and RESIDUAL in found.vectors
        if found is None or not self._is_saved:
            self.values = {}
        else:
            self.values = self._zeros(found.layout, self.values)
            self.layout = found.layout
            for key, own in self.values.items():
                found.fill(RESIDUAL, key, self._splits[key], own)
        return _NO_ROUND if found is None else found.round
