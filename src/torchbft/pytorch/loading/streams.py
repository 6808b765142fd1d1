"""Endless batches from private data that has no indices: DataLoaders, streams and iterables."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Any

from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from torchbft.primitives.errors import ConfigError, MisuseError
from torchbft.pytorch.data import Batch


def is_loader(source: object) -> bool:
    """Return whether ``source`` yields batches instead of samples."""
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
        return fail_when_exhausted(
            DataLoader(samples, batch_size, collate_fn=collate, num_workers=workers)
        )
    if collate is not None or workers:
        raise MisuseError(
            f"collate_fn and num_workers do not apply to a {type(source).__name__}",
            where="swarm.batches",
            hint="set them on the loader itself",
            code="loader-options-ignored",
        )
    return fail_when_exhausted(_passes(source, first_epoch))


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


def repeat_passes(
    source: Iterable[Any], first_epoch: int, parts: Iterable[object]
) -> Iterator[Any]:
    """Yield the items of ``source`` pass after pass, until a pass is empty.

    Before each pass, ``set_epoch`` is called on those of ``parts`` that have it.
    """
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


def _passes(source: Iterable[Any], first_epoch: int) -> Iterator[Any]:
    parts = [source, *(getattr(source, name, None) for name in ("sampler", "batch_sampler"))]
    parts += [source.dataset] if isinstance(source, DataLoader) else []
    return repeat_passes(source, first_epoch, parts)


def fail_when_exhausted(batches: Iterable[Batch]) -> Generator[Batch, None, None]:
    """Yield from a stream that should be endless, and raise ConfigError if it ends."""
    yield from batches
    raise ConfigError(
        "no data: a pass over the training data yielded no batch",
        where="train_set",
        hint="check the path or the shard. A generator can be read only once: pass a DataLoader or"
        " an object whose __iter__ starts over",
        code="empty-dataset",
    )
