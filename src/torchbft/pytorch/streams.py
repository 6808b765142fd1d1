"""Endless batches from private data that has no indices: DataLoaders, streams and iterables."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from torchbft.primitives.errors import ConfigError, MisuseError
from torchbft.pytorch.data import Batch


def is_loader(source: object) -> bool:
    """Whether ``source`` yields batches instead of samples."""
    duck_typed = hasattr(source, "batch_size") and not isinstance(source, IterableDataset)
    return isinstance(source, DataLoader) or duck_typed


def stream_batches(
    source: Iterable[Any],
    batch_size: int,
    *,
    collate: Callable[[list[Any]], Batch] | None,
    workers: int,
    share: tuple[int, int],
    first_epoch: int,
) -> Iterator[Batch]:
    """Return batches of ``source``, pass after pass. Nothing is read before the first is taken.

    Args:
        source: A loader, whose batches are used as they are, or an iterable of samples.
        batch_size: Samples per batch, unless ``source`` is a loader.
        collate: As ``collate_fn`` of a DataLoader.
        workers: As ``num_workers`` of a DataLoader.
        share: (rank, world size). Each rank takes its share of an iterable of samples.
        first_epoch: Passed to ``set_epoch`` before the first pass, where there is such a method.

    Raises:
        MisuseError: ``collate`` or ``workers`` is given together with a loader.
        ConfigError: During iteration, if a pass is empty.
    """
    if not is_loader(source):
        samples = _Samples(source, share, first_epoch)
        return _unending(DataLoader(samples, batch_size, collate_fn=collate, num_workers=workers))
    if collate is not None or workers:
        raise MisuseError(
            f"collate_fn and num_workers do not apply to a {type(source).__name__}",
            where="swarm.batches",
            hint="set them on the loader itself",
        )
    return _unending(_passes(source, first_epoch))


class _Samples(IterableDataset[Any]):
    """Chains the passes before batching, so that every batch is full."""

    def __init__(self, source: Iterable[Any], share: tuple[int, int], first_epoch: int) -> None:
        self._source, self._share, self._first_epoch = source, share, first_epoch

    def __iter__(self) -> Iterator[Any]:
        rank, ranks = self._share
        worker = get_worker_info()
        if worker is not None and not isinstance(self._source, IterableDataset):
            # An IterableDataset splits itself among workers.
            rank, ranks = rank + ranks * worker.id, ranks * worker.num_workers
        return itertools.islice(_passes(self._source, self._first_epoch), rank, None, ranks)


def _passes(source: Iterable[Any], first_epoch: int) -> Iterator[Any]:
    """Yield the items of one pass after another, until a pass is empty."""
    parts = [source, *(getattr(source, name, None) for name in ("sampler", "batch_sampler"))]
    parts += [source.dataset] if isinstance(source, DataLoader) else []
    for epoch in itertools.count(first_epoch):
        for part in parts:
            if callable(set_epoch := getattr(part, "set_epoch", None)):
                set_epoch(epoch)
        empty = True
        for item in source:
            empty = False
            yield item
        if empty:
            return


def _unending(batches: Iterable[Batch]) -> Iterator[Batch]:
    yield from batches
    raise ConfigError(
        "no data: a pass over the train set yielded nothing",
        where="swarm.batches",
        hint="check the path or the shard. A generator can be read only once: pass a DataLoader or"
        " an object whose __iter__ starts over",
    )
