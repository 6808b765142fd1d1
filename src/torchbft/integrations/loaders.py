"""Turn the DataLoader that a user gave a framework into the batches of one round after another."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator
from functools import partial
from itertools import chain, islice
from typing import Any

from torch.utils.data import (
    DataLoader,
)

from torchbft.primitives.errors import ConfigError
from torchbft.pytorch.extensions.observed_loop import DataChoice
from torchbft.pytorch.loading.loader_parts import batch_sampler_of, indexing_error, loader_options
from torchbft.pytorch.loading.seeded import SeededDataset, seeded_indices
from torchbft.pytorch.loading.streams import Passes, fail_when_exhausted
from torchbft.pytorch.session import Swarm


def check_assignable(loader: object) -> None:
    """Raise ConfigError unless assigned indices can replace the loader's own without other loss."""
    if (problem := indexing_error(loader)) is None:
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
    swarm.observed.note_dataset(DataChoice(loader.dataset, loader.collate_fn, batch_size))
    options = loader_options(loader)
    if swarm.replays.is_audited:
        seeded = _Seeded(sampler, swarm.replays.read_seed)
        return DataLoader(SeededDataset(loader.dataset), batch_sampler=seeded, **options)
    return DataLoader(loader.dataset, batch_sampler=sampler, **options)


def repeat_loader(swarm: Swarm, loader: Iterable[Any]) -> Generator[Any]:
    """Return pass after pass of ``loader``. It raises ConfigError if a pass is empty."""
    sampler = getattr(batch_sampler_of(loader), "sampler", None)
    passes = Passes(loader, swarm.round, (loader, sampler))
    swarm.observed.note_loader(loader)
    swarm.observed.preview = partial(passes.preview, lambda: passes)
    swarm.keep_position(passes, loader)
    return fail_when_exhausted(passes)


class _Seeded:
    """A batch sampler for a ``SeededDataset``."""

    def __init__(self, batches: Iterable[list[int]], seed: Callable[[int], int]) -> None:
        self._batches = batches
        self._seed = seed

    def __iter__(self) -> Iterator[list[int]]:
        return seeded_indices(iter(self._batches), self._seed)


class _Rebatched:
    """The indices of a batch sampler, in batches of another size."""

    def __init__(self, batches: Iterable[list[int]], size: int) -> None:
        self._batches = batches
        self._size = size

    def __iter__(self) -> Iterator[list[int]]:
        indices = chain.from_iterable(iter(self._batches))
        return iter(lambda: list(islice(indices, self._size)), [])
