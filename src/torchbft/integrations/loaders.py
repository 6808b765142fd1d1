"""Turn the DataLoader that a user gave a framework into the batches of one round after another."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator
from itertools import chain, islice
from typing import Any

from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
)

from torchbft.primitives.errors import ConfigError
from torchbft.pytorch.data import is_map_style
from torchbft.pytorch.loading.seeded import SeededDataset, seeded_indices
from torchbft.pytorch.loading.streams import Passes, fail_when_exhausted
from torchbft.pytorch.session import Swarm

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


def loader_batch_size(loader: object) -> int | None:
    """Return the batch size of a DataLoader, or None if it does not have a fixed one."""
    size = getattr(_batch_sampler(loader), "batch_size", None)
    return size if isinstance(size, int) else None


def batches_samples(loader: object) -> bool:
    """Return whether a loader collates samples of a map-style dataset, so that any can be drawn."""
    is_batched = hasattr(loader, "collate_fn") and _batch_sampler(loader) is not None
    return is_batched and is_map_style(getattr(loader, "dataset", None))


def check_assignable(loader: object) -> None:
    """Raise ConfigError unless assigned indices can replace the loader's own without other loss."""
    base = getattr(loader, "base_dataloader", loader)  # inside Accelerate's wrapper
    batches = _batch_sampler(base)
    sampler = getattr(batches, "sampler", None)
    if not isinstance(base, DataLoader) or type(base).__iter__ is not DataLoader.__iter__:
        problem = f"the training data is a {type(base).__name__}, not a plain DataLoader"
    elif isinstance(base.dataset, IterableDataset):
        problem = "the training dataset is an IterableDataset, which has no indices"
    elif getattr(type(batches), "__iter__", None) is not BatchSampler.__iter__:
        problem = f"the DataLoader forms its own batches (batch_sampler is {batches!r})"
    elif not isinstance(sampler, RandomSampler | SequentialSampler | DistributedSampler):
        problem = f"the DataLoader chooses its own samples with a {type(sampler).__name__}"
    else:
        return
    raise ConfigError(
        f"this run assigns samples to members by index, but {problem}",
        where="SwarmCallback",
        hint="use a map-style dataset with the default sampler (torch.utils.data.Subset selects a"
        " part), or create the run with torchbft init --private to keep this loader",
        code="loader-not-assignable",
    )


def assigned_loader(swarm: Swarm, loader: DataLoader[Any], batch_size: int) -> DataLoader[Any]:
    """Return a copy of ``loader`` whose every pass reads the samples assigned for one round."""
    sampler = _Rebatched(swarm.batch_sampler(loader.dataset), batch_size)  # type: ignore[arg-type]
    options = {name: getattr(loader, name) for name in _KEPT_OPTIONS}
    if swarm.replays.is_audited:
        seeded = _Seeded(sampler, swarm.replays.read_seed)
        return DataLoader(SeededDataset(loader.dataset), batch_sampler=seeded, **options)
    return DataLoader(loader.dataset, batch_sampler=sampler, **options)


def repeat_loader(swarm: Swarm, loader: Iterable[Any]) -> Generator[Any, None, None]:
    """Return pass after pass of ``loader``. It raises ConfigError if a pass is empty."""
    sampler = getattr(_batch_sampler(loader), "sampler", None)
    passes = Passes(loader, swarm.round, (loader, sampler))
    swarm.keep_position(passes, loader)
    return fail_when_exhausted(passes)


def _batch_sampler(loader: object) -> object:
    """The loader's batch sampler, without the wrapper in which Accelerate shards it."""
    sampler = getattr(loader, "batch_sampler", None)
    return getattr(sampler, "batch_sampler", sampler)


class _Seeded:
    """A batch sampler for a ``SeededDataset``."""

    def __init__(self, batches: Iterable[list[int]], seed: Callable[[int], int]) -> None:
        self._batches, self._seed = batches, seed

    def __iter__(self) -> Iterator[list[int]]:
        return seeded_indices(iter(self._batches), self._seed)


class _Rebatched:
    """The indices of a batch sampler, in batches of another size."""

    def __init__(self, batches: Iterable[list[int]], size: int) -> None:
        self._batches, self._size = batches, size

    def __iter__(self) -> Iterator[list[int]]:
        indices = chain.from_iterable(iter(self._batches))
        return iter(lambda: list(islice(indices, self._size)), [])
