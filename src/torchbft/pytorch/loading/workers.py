"""Read the rounds' batches of a map-style dataset through one DataLoader, whose workers stay."""

from __future__ import annotations

import multiprocessing
import random
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, get_worker_info
from torch.utils.data._utils.worker import _generate_state

from torchbft.primitives.errors import MisuseError
from torchbft.pytorch.data import Batch
from torchbft.pytorch.loading.seeded import SeededDataset, seeded_indices
from torchbft.pytorch.randomness import OwnGenerator, reseed

MAX_DEPTH = 8
MAX_ITEMS = 64
"""How far a dataset's attributes are searched. Longer lists hold its data, and not transforms."""

_SCALARS = (bool, int, float, str, type(None))


@dataclass(frozen=True)
class ReadOptions:
    """The arguments of ``Swarm.batches`` that say how to read its source."""

    collate: Callable[[list[Any]], Batch] | None = None
    workers: int = 0
    worker_init: Callable[[int], None] | None = None
    pin_memory: bool = False
    batched: bool | None = None
    sharded: bool | None = None

    def loader_arguments(self) -> dict[str, Any]:
        """Return the keyword arguments of a DataLoader."""
        return {
            "collate_fn": self.collate,
            "num_workers": self.workers,
            "worker_init_fn": self.worker_init,
            "pin_memory": self.pin_memory,
        }


class RoundLoader:
    """Reads each round's batches. Its workers restart only if the script changes the dataset."""

    def __init__(self, dataset: Any, options: ReadOptions) -> None:
        self._dataset = dataset
        self._options = options
        self._batches: list[list[int]] = []
        self._loader: DataLoader[Any] | None = None
        self._settings: list[object] = []

    def read(self, batches: list[list[int]], seed: Callable[[int], int] | None) -> Iterator[Batch]:
        """Return the batches with these indices.

        Workers seed each batch from its number. Without ``seed``, they take their seeds from
        torch's generator, as those of a new DataLoader do.
        """
        options = self._options
        base_seed = int(torch.empty((), dtype=torch.int64, device="cpu").random_())
        self._batches[:] = seeded_indices(batches, seed or (lambda _: base_seed))
        settings = [_setting(part) for part in _parts(self._dataset)] if options.workers else []
        if self._loader is None or settings != self._settings:
            self._settings = settings
            wrapper = _ReseedingDataset if seed is None else SeededDataset
            arguments = options.loader_arguments()
            arguments["worker_init_fn"] = partial(_start_worker, options.worker_init)
            self._loader = DataLoader(
                wrapper(self._dataset) if options.workers else self._dataset,
                batch_sampler=self._batches,
                persistent_workers=options.workers > 0,
                generator=torch.Generator("cpu").manual_seed(base_seed),
                **arguments,
            )
        return iter(self._loader)


def reject_importing_worker() -> None:
    """Raise MisuseError in a new worker process that runs the script again by importing it."""
    if getattr(multiprocessing.current_process(), "_inheriting", False):
        raise MisuseError(
            "a worker process has imported the script, which then tried to join the run again",
            where="join",
            hint='put torchbft.join and the loop under if __name__ == "__main__":',
            code="unguarded-script",
        )


class _ReseedingDataset(SeededDataset):
    """In a worker's first batch of each round, seeds it as a DataLoader seeds a new one."""

    _base_seed: int | None = None

    def seed(self, seed: int) -> None:
        info = get_worker_info()
        if info is not None and seed != self._base_seed:
            self._base_seed = seed
            random.seed(seed + info.id)
            torch.manual_seed(seed + info.id)
            np.random.seed(_generate_state(seed, info.id))  # type: ignore[no-untyped-call]


def _start_worker(initialize: Callable[[int], None] | None, worker: int) -> None:
    info: Any = get_worker_info()
    object.__setattr__(info, "dataset", info.dataset.dataset)  # the script's, without our wrapper
    (initialize or seed_own_generators)(worker)


def seed_own_generators(worker: int) -> None:
    """In a worker, reseed the dataset's own generators, of which every worker has a copy."""
    info = get_worker_info()
    assert info is not None, "this is a worker"
    reseed((part for part in _parts(info.dataset) if isinstance(part, OwnGenerator)), info.seed)


def _setting(part: object) -> object:
    if isinstance(part, _SCALARS):
        return repr(part)
    if isinstance(part, torch.Tensor) and not part.is_inference():
        return id(part), part._version
    return id(part), len(part) if type(part) in (list, dict) else 0  # type: ignore[arg-type]


def _parts(dataset: object) -> Iterator[object]:
    """Yield a dataset, its attributes, theirs, and so on."""
    seen: set[int] = set()
    level = [dataset]
    for _ in range(MAX_DEPTH):
        below: list[object] = []
        for part in level:
            if isinstance(part, _SCALARS):
                yield part
            elif id(part) not in seen:
                seen.add(id(part))
                yield part
                below += _children(part)
        level = below


def _children(part: object) -> list[object]:
    if type(part) in (list, tuple, dict) and len(part) > MAX_ITEMS:  # type: ignore[arg-type]
        return []
    if isinstance(part, list | tuple):
        return [*part]
    if isinstance(part, type) or type(part) is type(random):
        return []
    inner = part if isinstance(part, dict) else getattr(part, "__dict__", {})
    return [*inner.values()] if isinstance(inner, Mapping) else []
