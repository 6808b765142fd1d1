"""Read each batch with a seed of its own, so that augmentation does not depend on the workers."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any

from torch.utils.data import Dataset

from torchbft.pytorch.randomness import seed_all


class _SeededIndices(list[int]):
    seed: int


def seeded_indices(batches: Iterable[list[int]], seed: Callable[[int], int]) -> Iterator[list[int]]:
    """Yield a round's index batches for a ``SeededDataset``. ``seed`` takes a batch's number."""
    for number, indices in enumerate(batches):
        seeded = _SeededIndices(indices)
        seeded.seed = seed(number)
        yield seeded


class SeededDataset(Dataset[Any]):
    """Seeds the global generators before it reads a batch, and so also for collating it."""

    def __init__(self, dataset: Any) -> None:
        self.dataset = dataset

    def __len__(self) -> int:
        return len(self.dataset)

    def __getitem__(self, index: int) -> Any:
        return self.dataset[index]

    def seed(self, seed: int) -> None:
        """Seed the generators for a batch."""
        seed_all(seed)

    def __getitems__(self, indices: Any) -> Any:
        self.seed(indices.seed)
        get_many = getattr(self.dataset, "__getitems__", None)
        return get_many([*indices]) if get_many else [self.dataset[index] for index in indices]
