"""Write tensors as a ``torch.distributed.checkpoint``, from one process and in constant memory.

Each tensor is saved as shards of whole rows, which PyTorch reshards when it loads them. Its writer
keeps all tensors of a file in memory, so every shard gets a file of its own.

The format contains pickles. This module only writes them.
"""

from __future__ import annotations

import math
import tempfile
import warnings
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import torch
from torch import Tensor
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.default_planner import DefaultSavePlanner
from torch.distributed.checkpoint.filesystem import FileSystemWriter
from torch.distributed.checkpoint.metadata import (
    ChunkStorageMetadata,
    MetadataIndex,
    TensorProperties,
)
from torch.distributed.checkpoint.planner import SavePlan, TensorWriteData, WriteItem, WriteItemType
from torch.distributed.checkpoint.state_dict_saver import save

from torchbft.storage.fsync import storage_error, sync_directory
from torchbft.tensors.exact import spans
from torchbft.tensors.files.tensor_file import STREAMED_VALUES, TensorEntry, evict_tensor

SHARD_VALUES = 1 << 22
"""The most values in a shard, unless a single row has more."""
_METADATA = ".metadata"


def checkpoint_files(directory: Path) -> list[Path]:
    """Return the files of the checkpoint in a directory, if any, with its metadata first."""
    return [*directory.glob(_METADATA), *sorted(directory.glob("*.distcp"))]


def save_checkpoint(
    directory: Path, entries: Mapping[str, TensorEntry], check: Callable[[], object]
) -> None:
    """Write a checkpoint durably, in place of any that the directory has.

    The metadata is removed first and arrives last, so a crash leaves no loadable mixture of both.

    Args:
        directory: An existing directory. Its other files are kept.
        entries: The tensors by name, each with a single part.
        check: Called once the tensors have been read. If it raises, nothing is replaced.

    Raises:
        StorageError: The files cannot be written.
    """
    try:
        with tempfile.TemporaryDirectory(suffix=".tmp", dir=directory) as name:
            _write(Path(name), entries)
            check()
            for path in checkpoint_files(directory):
                path.unlink()
            metadata, *shards = checkpoint_files(Path(name))
            for paths in (shards, [metadata]):
                sync_directory(directory)
                for path in paths:
                    path.replace(directory / path.name)
        sync_directory(directory)
    except OSError as error:
        raise storage_error(error, directory, "writing the checkpoint") from error


def _write(directory: Path, entries: Mapping[str, TensorEntry]) -> None:
    writer = FileSystemWriter(directory, single_file_per_rank=False, per_thread_copy_ahead=0)
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "torch.distributed is .* single process")
            save({}, storage_writer=writer, planner=_ShardPlanner(entries), no_dist=True)
    except CheckpointException as wrapper:
        error, _ = wrapper.failures[0]
        # torch.save fails again when it closes the file, which hides the OSError.
        raise (error.__context__ if isinstance(error.__context__, OSError) else error) from None


class _ShardPlanner(DefaultSavePlanner):
    """Copies each shard out of its tensor only when the writer asks for it."""

    def __init__(self, entries: Mapping[str, TensorEntry]) -> None:
        super().__init__(flatten_state_dict=False)
        self._entries = entries

    def create_local_plan(self) -> SavePlan:
        self.plan = SavePlan([x for pair in self._entries.items() for x in _shards(*pair)])
        return self.plan

    def resolve_data(self, write_item: WriteItem) -> Tensor:
        assert write_item.tensor_data is not None
        entry, chunk = self._entries[write_item.index.fqn], write_item.tensor_data.chunk
        (values,) = entry.parts
        first = chunk.offsets[0] * math.prod(entry.shape[1:]) if entry.shape else 0
        shard = torch.empty(chunk.sizes, dtype=entry.dtype, device="cpu")
        source = values.reshape(-1)[first:]
        for span in spans(shard.numel(), STREAMED_VALUES):
            shard.view(-1)[span] = source[span]
            evict_tensor(source[span])
        return shard


def _shards(name: str, entry: TensorEntry) -> Iterator[WriteItem]:
    shape, origin = torch.Size(entry.shape), torch.Size([0] * len(entry.shape))
    chunks = [ChunkStorageMetadata(origin, shape)]
    if shape.numel() > SHARD_VALUES:
        chunks = [
            ChunkStorageMetadata(
                torch.Size((rows.start, *origin[1:])),
                torch.Size((rows.stop - rows.start, *shape[1:])),
            )
            for rows in spans(shape[0], max(SHARD_VALUES // math.prod(shape[1:]), 1))
        ]
    for chunk in chunks:
        data = TensorWriteData(chunk, TensorProperties(dtype=entry.dtype), shape)
        yield WriteItem(MetadataIndex(name, chunk.offsets), WriteItemType.SHARD, tensor_data=data)
