"""Save tensors that may be sharded, so that a member can restart with any number of ranks.

If tensors are sharded and every rank can reach the member's directory, each rank saves its own
boxes. The name is then that of a directory, with a file ``rank-N.safetensors`` for each. Otherwise
rank 0 collects whole tensors in one file. Any job reads both forms: each rank by itself, or through
rank 0 if some cannot reach the directory.
"""

from __future__ import annotations

import math
import os
import shutil
import tempfile
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

import msgspec
import torch
from torch import Tensor

from torchbft.primitives.errors import INPUT_ERRORS, DecodeError
from torchbft.primitives.filemap import map_file
from torchbft.primitives.nesting import decode_json
from torchbft.pytorch.round.state_files import FileHeader, TensorForm, decode_tensors, write_tensors
from torchbft.pytorch.sharding.box import Box, Split
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.pytorch.sharding.whole import MESSAGE_VALUES, Shard, WholeTensor, assemble
from torchbft.storage.fsync import storage_error, sync_directory
from torchbft.tensors.dtensors import local_values
from torchbft.tensors.exact import spans
from torchbft.tensors.files.tensor_file import TensorEntry, evict_tensor

_DRAFT = ".tmp"


class _RankHeader(FileHeader):
    """``fields`` is the owner's header as JSON. A box has its tensor's shape and its offset."""

    ranks: int
    fields: str
    boxes: dict[str, tuple[tuple[int, ...], tuple[int, ...]]]


class SavedBox(NamedTuple):
    """Some values of a saved tensor, as a view of their file in the shape of their box."""

    box: Box
    values: Tensor

    @staticmethod
    def whole(values: Tensor) -> SavedBox:
        """Return the one box of a tensor that is not sharded."""
        return SavedBox(Box.of(values), values)


@dataclass(frozen=True)
class SavedState[H: FileHeader]:
    """What was saved under one name. Its methods are collective unless they say otherwise.

    Attributes:
        forms: Each tensor's dtype and whole shape.
        boxes: Each tensor's values, on rank 0 or, if ``is_shared``, on every rank.
    """

    header: H
    forms: Mapping[str, TensorForm]
    boxes: Mapping[str, Sequence[SavedBox]]
    ranks: Ranks
    is_shared: bool = False

    def whole(self, name: str) -> Tensor:
        """Return a tensor on rank 0. Not collective. Do not write to it."""
        if len(self.boxes[name]) == 1:
            return self.boxes[name][0].values
        dtype, shape = self.forms[name]
        values = torch.empty(shape, dtype=dtype, device="cpu")
        self._copy_box(name, Box.of(values), values)
        return values

    def copy_to(self, name: str, target: Tensor) -> Tensor:
        """Overwrite and return a tensor of the saved shape, which may be sharded."""
        values = local_values(target)
        contiguous = values.contiguous()
        self.fill(name, self.ranks.splits([target])[0], contiguous)
        if contiguous is not values:
            values.copy_(contiguous)
        return target

    def fill(self, name: str, split: Split, values: Tensor) -> None:
        """Overwrite the contiguous values of this rank's box of a tensor."""
        if self.is_shared or self.ranks.size == 1:
            self._copy_box(name, split.own, values.view(split.own.shape))
            return
        shards = {name: Shard.over(split, values)}
        assemble(self.ranks, shards, lambda whole: whole[name].fill(self.whole(name)))

    def _copy_box(self, name: str, box: Box, values: Tensor) -> None:
        for saved in self.boxes[name]:
            source = saved.values[saved.box.overlap(box) or None]  # a scalar gets a dimension
            target = values[box.overlap(saved.box) or None]
            rows = max(MESSAGE_VALUES // max(math.prod(source.shape[1:]), 1), 1)
            for span in spans(len(source) if source.numel() else 0, rows):
                target[span].copy_(source[span])
                evict_tensor(source[span])


class SavedFiles:
    """One kind of state in a member's directory. All ranks create it, and write and read together.

    Args:
        folder: The member's directory on rank 0, or None to keep nothing.
        kind: Enters the files' checksums.
        run_id: Files of another run are ignored.
        ranks: The member's processes.
        by_rank: Let the ranks use the directory themselves if they can.

    Attributes:
        is_enabled: Whether there is a directory.
    """

    def __init__(
        self, folder: Path | None, kind: str, run_id: bytes, ranks: Ranks, *, by_rank: bool
    ) -> None:
        self._folder = folder
        self._kind = kind
        self._run_id = run_id
        self._ranks = ranks
        self._by_rank = by_rank and ranks.size > 1
        self.is_enabled = ranks.broadcast(folder is not None)

    @cached_property
    def shared_folder(self) -> Path | None:
        """The directory, if all ranks see a new file in it. Another host may have the same path."""
        if not self._by_rank:
            return None
        with ExitStack() as cleanup:
            name = ""
            if self._folder is not None:
                with suppress(OSError):
                    probe = tempfile.NamedTemporaryFile(dir=self._folder, suffix=_DRAFT)  # noqa: SIM115
                    name = os.path.abspath(cleanup.enter_context(probe).name)
            name = self._ranks.broadcast(name)
            is_hidden = self._ranks.any([not is_reachable(name)])[0]
        return None if is_hidden else Path(name).parent

    def write(
        self,
        name: str,
        header: FileHeader,
        shards: Mapping[str, Shard],
        entries_of: Callable[[dict[str, WholeTensor]], Mapping[str, TensorEntry]] | None = None,
    ) -> None:
        """Save tensors durably. Raises StorageError on every rank.

        ``entries_of`` gives the contents of a single file. By default those are the tensors.
        """

        def write_whole(whole: dict[str, WholeTensor]) -> None:
            assert self._folder is not None, "this is rank 0"
            entries = entries_of(whole) if entries_of else {k: x.entry() for k, x in whole.items()}
            shutil.rmtree(self._folder / name, ignore_errors=True)  # if another job sharded it
            shutil.rmtree(self._folder / (name + _DRAFT), ignore_errors=True)  # or was killed then
            write_tensors(self._folder / name, self._kind, header, entries)

        is_sharded = not all(shard.split.is_replicated for shard in shards.values())
        if is_sharded and self.shared_folder is not None:
            self._write_by_rank(self.shared_folder / name, header, shards)
        else:
            assemble(self._ranks, shards, write_whole)

    def _write_by_rank(self, path: Path, header: FileHeader, shards: Mapping[str, Shard]) -> None:
        ranks, draft = self._ranks, path.with_name(path.name + _DRAFT)
        own = {k: x for k, x in shards.items() if ranks.rank in (x.split.owners or (0,))}
        boxes = {key: (x.split.own.whole, x.split.own.offset) for key, x in own.items()}
        fields = _RankHeader(self._run_id, ranks.size, msgspec.json.encode(header).decode(), boxes)

        def on_first(*actions: Callable[[], object]) -> None:
            with ranks.together():
                try:
                    for action in actions if ranks.is_first else ():
                        action()
                except OSError as error:
                    raise storage_error(error, path, "saving the ranks' files") from error

        on_first(lambda: _remove(draft), lambda: draft.mkdir(0o700))
        with ranks.together():
            entries = {key: shard.entry() for key, shard in own.items()}
            write_tensors(_rank_file(draft, ranks.rank), self._kind, fields, entries)
        on_first(lambda: _move(draft, path), lambda: sync_directory(path.parent))

    def read[H: FileHeader](self, name: str, header_type: type[H]) -> SavedState[H] | None:
        """Return what was saved, or None if it is missing or of another run.

        Raises:
            DecodeError: On every rank, if a file is damaged.
        """
        ranks = self._ranks
        if not ranks.broadcast(self._folder is not None and (self._folder / name).exists()):
            return None
        shared = self.shared_folder
        folder, found = shared or self._folder, None
        with ranks.together():
            try:
                found = self._open(folder / name, header_type) if folder else None
            except (OSError, msgspec.MsgspecError, *INPUT_ERRORS) as error:
                raise DecodeError(str(error)) from None
        fields, boxes = found or ("", {})
        forms = {key: (str(x[0].values.dtype), x[0].box.whole) for key, x in boxes.items()}
        fields, forms = ranks.broadcast((fields, forms))
        if not fields:
            return None
        known = {
            key: TensorForm(getattr(torch, dtype.removeprefix("torch.")), tuple(shape))
            for key, (dtype, shape) in forms.items()
        }
        return SavedState(decode_json(fields, header_type), known, boxes, ranks, bool(shared))

    def _open[H: FileHeader](
        self, path: Path, header_type: type[H]
    ) -> tuple[str, dict[str, list[SavedBox]]] | None:
        """Return the owner's header as JSON, and the boxes. The readers share the checksums."""
        readers = self._ranks.size if self.shared_folder else 1

        def decode[K: FileHeader](
            file: Path, kind: type[K], index: int
        ) -> tuple[K, dict[str, Tensor]] | None:
            is_mine = index % readers == self._ranks.rank
            return decode_tensors(
                map_file(file), self._kind, kind, self._run_id, is_checked=is_mine
            )

        if not path.is_dir():
            if (single := decode(path, header_type, 0)) is None:
                return None
            whole = {key: [SavedBox.whole(values)] for key, values in single[1].items()}
            return msgspec.json.encode(single[0]).decode(), whole
        boxes, headers = defaultdict(list), list[_RankHeader]()
        while len(headers) < (headers[0].ranks if headers else 1):
            if (part := decode(_rank_file(path, len(headers)), _RankHeader, len(headers))) is None:
                return None
            headers.append(part[0])
            for key, values in part[1].items():
                boxes[key].append(SavedBox(Box(*part[0].boxes[key], tuple(values.shape)), values))
        return headers[0].fields, dict(boxes)

    def rename(self, name: str, new_name: str) -> None:
        """Replace what is saved under ``new_name``. Not collective. Raises OSError."""
        if self._folder is not None:
            _move(self._folder / name, self._folder / new_name)

    def delete(self, name: str) -> None:
        """Delete what is saved, and any draft that a crash left. Not collective."""
        if self._folder is not None:
            for variant in (name, name + _DRAFT):
                with suppress(OSError):
                    _remove(self._folder / variant)


def is_reachable(file: str) -> bool:
    """Return whether this process can read a file, and create others beside it."""
    return os.access(file, os.R_OK) and os.access(Path(file).parent, os.W_OK)


def _rank_file(directory: Path, rank: int) -> Path:
    return directory / f"rank-{rank}.safetensors"


def _move(source: Path, target: Path) -> None:
    if source.is_dir() or target.is_dir():  # only a file replaces another in one step
        _remove(target)
    source.replace(target)


def _remove(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)
