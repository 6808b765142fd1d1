"""Endless batches from private data that has no indices: DataLoaders, streams and iterables."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator
from itertools import islice
from typing import Any

from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from torchbft.primitives.errors import ConfigError
from torchbft.pytorch.data import Batch
from torchbft.pytorch.round.script.kept import is_stateful


def is_loader(source: object) -> bool:
    """Guess whether ``source`` yields batches instead of samples."""
    has_parts = any(hasattr(source, name) for name in ("batch_size", "batch_sampler", "loader"))
    return isinstance(source, DataLoader) or (has_parts and not isinstance(source, IterableDataset))


class Passes:
    """The items of a source, pass after pass, until a pass is empty.

    Args:
        source: A loader or an iterable of samples.
        first_epoch: The number of the first pass.
        parts: Those of them that have ``set_epoch`` get each pass's number.

    Attributes:
        has_position: The source can save its position, and ``state_dict`` works.
    """

    def __init__(self, source: Any, first_epoch: int, parts: Iterable[object]) -> None:
        self._source = source
        self._parts = [part for part in parts if callable(getattr(part, "set_epoch", None))]
        # Accelerate's loaders have the methods in any case.
        self.has_position = is_stateful(source) and getattr(source, "use_stateful_dataloader", True)
        # Another epoch would make a source discard a position that the script has loaded.
        self._epoch = None if self.has_position else first_epoch

    @staticmethod
    def of(source: Any, first_epoch: int) -> Passes:
        """Return the passes over a source, which also number those of its sampler and dataset."""
        parts = [source, *(getattr(source, name, None) for name in ("sampler", "batch_sampler"))]
        parts += [source.dataset] if isinstance(source, DataLoader) else []
        return Passes(source, first_epoch, parts)

    def __iter__(self) -> Iterator[Any]:
        may_be_at_end = self.has_position
        while True:
            self._announce_epoch()
            is_empty = True
            for item in self._source:
                is_empty = False
                yield item
            if is_empty and not may_be_at_end:
                return
            may_be_at_end = False
            self._epoch = self._current_epoch() + 1

    def preview(self, read: Callable[[], Iterable[Batch]], count: int) -> list[Batch]:
        """Return the first batches that a function makes of these passes, which have not begun."""
        epoch = self._epoch
        state = self.state_dict() if self.has_position else None
        try:
            return [*islice(read(), count)]
        finally:
            self._epoch = epoch
            if state is not None:
                self.load_state_dict(state)

    def _announce_epoch(self) -> None:
        for part in self._parts if self._epoch is not None else ():
            part.set_epoch(self._epoch)  # type: ignore[attr-defined]

    def _current_epoch(self) -> int:
        if self._epoch is not None:
            return self._epoch
        return max((int(getattr(part, "epoch", 0) or 0) for part in self._parts), default=0)

    def state_dict(self) -> dict[str, Any]:
        """See ``Stateful``."""
        return {"epoch": self._current_epoch(), "position": self._source.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """See ``Stateful``. Call it before the first item is taken."""
        self._epoch = state["epoch"]
        self._announce_epoch()
        self._source.load_state_dict(state["position"])


def share_of(items: Iterable[Any], index: int, count: int) -> Iterator[Any]:
    """Yield one of each ``count`` items. All are read first, so that positions stay in step."""
    for group in zip(*[iter(items)] * count, strict=False):
        yield group[index]


class SampleShare(IterableDataset[Any]):
    """One rank's samples of chained passes, so that every batch is full.

    Args:
        samples: The samples.
        share: (index, count) of this rank.
        splits_workers: The source does not divide itself among workers, as an IterableDataset does.
    """

    def __init__(
        self, samples: Iterable[Any], share: tuple[int, int], *, splits_workers: bool
    ) -> None:
        self._samples = samples
        self._share = share
        self._splits_workers = splits_workers

    def __iter__(self) -> Iterator[Any]:
        index, count = self._share
        worker = get_worker_info()
        if worker is not None and self._splits_workers:
            index += count * worker.id
            count *= worker.num_workers
        return share_of(self._samples, index, count)


def fail_when_exhausted(batches: Iterable[Batch]) -> Generator[Batch]:
    """Yield from a stream that should be endless, and raise ConfigError if it ends."""
    yield from batches
    raise ConfigError(
        "no data: a pass over the training data yielded no batch",
        where="train_set",
        hint="check the path or the shard. A generator can be read only once: pass a DataLoader or"
        " an object whose __iter__ starts over",
        code="empty-dataset",
    )
