"""What a user's DataLoader reads, also inside Accelerate's wrapper."""

from __future__ import annotations

from typing import Any

from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
)

_LIBRARIES = ("torch", "accelerate", "transformers", "lightning")
_KEPT_OPTIONS = (
    "collate_fn",
    "multiprocessing_context",
    "num_workers",
    "persistent_workers",
    "pin_memory",
    "prefetch_factor",
    "timeout",
    "worker_init_fn",
)


def batch_sampler_of(loader: object) -> object:
    """Return a loader's batch sampler, without the wrapper in which Accelerate shards it."""
    sampler = getattr(loader, "batch_sampler", None)
    return getattr(sampler, "batch_sampler", sampler)


def loader_batch_size(loader: object) -> int | None:
    """Return the batch size of a DataLoader, or None if it does not have a fixed one."""
    size = getattr(batch_sampler_of(loader), "batch_size", None)
    return size if isinstance(size, int) else None


def loader_options(loader: object) -> dict[str, Any]:
    """Return the arguments with which another DataLoader reads samples as this one does."""
    return {name: getattr(loader, name) for name in _KEPT_OPTIONS}


def dataset_and_collate(loader: object) -> tuple[Any, Any]:
    """Return these parts of a loader, or None for those that it lacks."""
    return getattr(loader, "dataset", None), getattr(loader, "collate_fn", None)


def indexing_error(loader: object) -> str | None:
    """Return why other indices cannot replace a loader's own, or None."""
    base = getattr(loader, "base_dataloader", loader)
    batches = batch_sampler_of(base)
    sampler = getattr(batches, "sampler", None)
    if not isinstance(base, DataLoader) or type(base).__iter__ is not DataLoader.__iter__:
        return f"the training data is a {type(base).__name__}, not a plain DataLoader"
    if isinstance(base.dataset, IterableDataset):
        return "the training dataset is an IterableDataset, which has no indices"
    if getattr(type(batches), "__iter__", None) is not BatchSampler.__iter__:
        return f"the DataLoader forms its own batches (batch_sampler is {batches!r})"
    if not isinstance(sampler, RandomSampler | SequentialSampler | DistributedSampler):
        return f"the DataLoader chooses its own samples with a {type(sampler).__name__}"
    return None


def reads_whole_dataset(loader: Any, ranks: int) -> bool:
    """Return whether a member's ranks may read any sample, with no worker's setup needed."""
    if indexing_error(loader):
        return False
    sampler = batch_sampler_of(getattr(loader, "base_dataloader", loader)).sampler  # type: ignore[attr-defined]
    setup = loader.worker_init_fn if loader.num_workers else None
    if not _is_standard(type(sampler)) or (setup and not _is_standard(setup)):
        return False
    if isinstance(sampler, DistributedSampler):
        return sampler.num_replicas == ranks and sampler.dataset is loader.dataset
    return len(sampler.data_source) == len(loader.dataset)


def _is_standard(code: object) -> bool:
    module = getattr(getattr(code, "func", code), "__module__", None) or ""
    return module.partition(".")[0] in _LIBRARIES
