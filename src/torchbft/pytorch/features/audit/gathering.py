"""Move snapshots between a member's ranks and its rank 0, which hashes, stores and compares them.

Every rank runs the code of an audit. A *whole* snapshot has whole tensors on rank 0, and is empty
on the others. A *local* one has each rank's own part, as its model and optimizer do. In a member of
one process they are the same.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Mapping
from typing import Any, TypeVar, cast

import torch
from torch import Tensor

from torchbft.primitives.filemap import map_file
from torchbft.pytorch.features.audit import snapshots
from torchbft.pytorch.features.audit.snapshots import ROUNDED, Snapshot
from torchbft.pytorch.sharding.box import Box, Split
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.pytorch.sharding.whole import Shard, WholeTensor, assemble
from torchbft.tensors.dtensors import is_dtensor, local_values, with_local_values
from torchbft.tensors.files import tensor_file

_T = TypeVar("_T")


class SnapshotCollectives:
    """Converts between whole and local snapshots of one model. Its methods are collective.

    Args:
        ranks: The member's processes.
        live: The model's tensors.
    """

    def __init__(self, ranks: Ranks, live: Mapping[str, Tensor]) -> None:
        self.ranks, self._live = ranks, live
        self._is_sharded = any(map(is_dtensor, live.values()))

    def decide(self, action: Callable[[], _T]) -> _T:
        """Run ``action`` on rank 0, and return its plain result on every rank."""
        return cast(_T, self.ranks.broadcast(self.ranks.lead(action)))

    def read(self, action: Callable[[], Snapshot]) -> Snapshot:
        """Return the whole snapshot that ``action`` gives on rank 0."""
        return self.ranks.lead(action) or {}

    def view(self, local: Snapshot) -> Snapshot:
        """Return a whole snapshot, which may share memory with the local one."""
        if not self._is_sharded:
            return local if self.ranks.is_first else {}
        flat = {name: self._vector_split(name) for name in local}
        splits = self.ranks.splits([*local.values()])
        shards = {
            name: Shard.over(flat[name] or split, tensor)
            for (name, tensor), split in zip(local.items(), splits, strict=True)
        }

        def store(tensors: dict[str, WholeTensor]) -> Snapshot:
            entries = {
                name: tensor_file.TensorEntry(
                    x.dtype, (x.size,) if flat[name] else x.shape, x.blocks()
                )
                for name, x in tensors.items()
            }
            with tempfile.TemporaryFile() as file:  # so that no rank needs the memory for it
                file.writelines(tensor_file.encode(entries, {}))
                file.flush()
                return tensor_file.decode(map_file(file.fileno()))[0]

        return assemble(self.ranks, shards, store) or {}

    def copy(self, local: Snapshot) -> Snapshot:
        """Return a whole snapshot on the CPU that later steps do not change."""
        return self.view(local) if self._is_sharded else snapshots.copied(self.view(local))

    def digest(self, local: Snapshot) -> bytes:
        """Return the digest of the whole snapshot."""
        whole = self.view(local)
        return self.decide(lambda: snapshots.digest(whole))

    def scatter(self, whole: Snapshot) -> Snapshot:
        """Return a local snapshot. Another member's tensors must have passed ``misfit``."""
        if self.ranks.size == 1:
            return whole
        forms = self.ranks.broadcast([(n, str(x.dtype), [*x.shape]) for n, x in whole.items()])
        local, shards = Snapshot(), {}
        for name, dtype, shape in forms:
            like, split = self._model_tensor(name), self._vector_split(name)
            is_split = split is None and is_dtensor(like) and tuple(shape) == like.shape
            size = (split.own.size,) if split else local_values(like).shape if is_split else shape
            device = local_values(like).device if is_split else "cpu"
            values = torch.empty(size, dtype=getattr(torch, dtype.partition(".")[2]), device=device)
            local[name] = with_local_values(like, values) if is_split else values
            whole_split = Split((Box.of(values),) * self.ranks.size, self.ranks.rank)
            own = self.ranks.splits([like])[0] if is_split else split or whole_split
            shards[name] = Shard.over(own, values)

        def fill(tensors: dict[str, WholeTensor]) -> None:
            for name, tensor in tensors.items():
                tensor.fill(whole[name])

        assemble(self.ranks, shards, fill)
        return local

    def _model_tensor(self, name: str) -> Any:
        name = name.removeprefix(ROUNDED)
        return self._live[name[len(snapshots.kind_of(name)) + 1 :]]

    def _vector_split(self, name: str) -> Split | None:
        """A residual or a gradient average is flat, but split like its parameter."""
        is_vector = snapshots.kind_of(name.removeprefix(ROUNDED)) in snapshots.VECTORS
        return self.ranks.splits([self._model_tensor(name)])[0] if is_vector else None


def like_parameter(gradient: Any, parameter: Any) -> Tensor:
    """Return a dense gradient that is sharded as its parameter is."""
    if is_dtensor(gradient) and gradient.placements != parameter.placements:
        gradient = gradient.redistribute(placements=parameter.placements)
    dense: Tensor = gradient.to_dense() if gradient.is_sparse else gradient
    return dense
