"""Move snapshots between a member's ranks and its rank 0, which hashes, stores and compares them.

Every rank runs the code of an audit. A *whole* snapshot has whole tensors on rank 0, and is empty
on the others. A *local* one has each rank's own part, as its model and optimizer do. In a member of
one process they are the same.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Mapping
from typing import Any, cast

import torch
from torch import Tensor

from torchbft.features.audit.trainer import snapshots
from torchbft.features.audit.trainer.snapshots import ROUNDED, TensorSnapshot
from torchbft.primitives.errors import temporary_space
from torchbft.primitives.filemap import map_file
from torchbft.pytorch.sharding.box import Box, Split
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.pytorch.sharding.whole import Shard, WholeTensor, assemble
from torchbft.tensors.dtensors import is_dtensor, local_values, with_local_values
from torchbft.tensors.files import tensor_file


class SnapshotCollectives:
    """Converts between whole and local snapshots of one model. Its methods are collective.

    Args:
        ranks: The member's processes.
        live: The model's tensors.
    """

    def __init__(self, ranks: Ranks, live: Mapping[str, Tensor]) -> None:
        self.ranks = ranks
        self._live = live
        self._is_sharded = any(map(is_dtensor, live.values()))

    def decide[T](self, action: Callable[[], T]) -> T:
        """Run ``action`` on rank 0, and return its plain result on every rank."""
        return cast(T, self.ranks.broadcast(self.ranks.lead(action)))

    def read(self, action: Callable[[], TensorSnapshot]) -> TensorSnapshot:
        """Return the whole snapshot that ``action`` gives on rank 0."""
        return self.ranks.lead(action) or {}

    def view(self, local: TensorSnapshot) -> TensorSnapshot:
        """Return a whole snapshot, which may share memory with the local one."""
        if not self._is_sharded:
            return local if self.ranks.is_first else {}
        vector_splits = {name: self._vector_split(name) for name in local}
        splits = self.ranks.splits([*local.values()])
        shards = {}
        for (name, tensor), split in zip(local.items(), splits, strict=True):
            shards[name] = Shard.over(vector_splits[name] or split, tensor)

        def store(tensors: dict[str, WholeTensor]) -> TensorSnapshot:
            entries = {}
            for name, whole in tensors.items():
                shape = (whole.size,) if vector_splits[name] else whole.shape
                entries[name] = tensor_file.TensorEntry(whole.dtype, shape, whole.blocks())
            # A file, so that no rank needs the memory for it.
            with temporary_space(), tempfile.TemporaryFile() as file:
                file.writelines(tensor_file.encode(entries, {}))
                file.flush()
                return tensor_file.decode(map_file(file.fileno()))[0]

        return assemble(self.ranks, shards, store) or {}

    def copy(self, local: TensorSnapshot) -> TensorSnapshot:
        """Return a whole snapshot on the CPU that later steps do not change."""
        whole = self.view(local)
        # The view of a sharded model maps a file of its own.
        return whole if self._is_sharded else snapshots.copied(whole)

    def digest(self, local: TensorSnapshot) -> bytes:
        """Return the digest of the whole snapshot."""
        whole = self.view(local)
        return self.decide(lambda: snapshots.digest(whole))

    def scatter(self, whole: TensorSnapshot) -> TensorSnapshot:
        """Return a local snapshot. Another member's tensors must have passed ``misfit``."""
        if self.ranks.size == 1:
            return whole
        forms = [(name, str(tensor.dtype), [*tensor.shape]) for name, tensor in whole.items()]
        local: TensorSnapshot = {}
        shards = {}
        for name, dtype_name, shape in self.ranks.broadcast(forms):
            dtype = getattr(torch, dtype_name.removeprefix("torch."))
            local[name], shards[name] = self._allocate(name, dtype, tuple(shape))

        def fill(tensors: dict[str, WholeTensor]) -> None:
            for name, tensor in tensors.items():
                tensor.fill(whole[name])

        assemble(self.ranks, shards, fill)
        return local

    def _allocate(
        self, name: str, dtype: torch.dtype, shape: tuple[int, ...]
    ) -> tuple[Tensor, Shard]:
        """Return this rank's uninitialised part of an entry, and the shard that fills it."""
        like = self._model_tensor(name)
        split = self._vector_split(name)
        if split is not None:
            values = torch.empty(split.own.size, dtype=dtype, device="cpu")
            return values, Shard.over(split, values)
        if is_dtensor(like) and shape == like.shape:
            own = local_values(like)
            values = torch.empty(own.shape, dtype=dtype, device=own.device)
            return with_local_values(like, values), Shard.over(self.ranks.splits([like])[0], values)
        values = torch.empty(shape, dtype=dtype, device="cpu")
        replicated = Split((Box.of(values),) * self.ranks.size, self.ranks.rank)
        return values, Shard.over(replicated, values)

    def _model_tensor(self, name: str) -> Any:
        return self._live[snapshots.tensor_name(name.removeprefix(ROUNDED))]

    def _vector_split(self, name: str) -> Split | None:
        """A residual or a gradient average is flat, but split like its parameter."""
        if snapshots.kind_of(name.removeprefix(ROUNDED)) not in snapshots.VECTORS:
            return None
        return self.ranks.splits([self._model_tensor(name)])[0]


def like_parameter(gradient: Any, parameter: Any) -> Tensor:
    """Return a dense gradient that is sharded as its parameter is."""
    if is_dtensor(gradient) and gradient.placements != parameter.placements:
        gradient = gradient.redistribute(placements=parameter.placements)
    dense: Tensor = gradient.to_dense() if gradient.is_sparse else gradient
    return dense
