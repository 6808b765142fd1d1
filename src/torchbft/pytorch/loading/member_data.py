"""The data of one member's process: which samples it reads in a round, and how."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, cast

from torch.utils.data import DataLoader

from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.data import (
    Batch,
    Feed,
    MapStyle,
    check_dataset,
    is_map_style,
    own_positions,
    part_of,
    private_seed,
)
from torchbft.pytorch.loading.content_digest import content_digest
from torchbft.pytorch.loading.seeded import SeededDataset, seeded_indices
from torchbft.pytorch.loading.streams import is_loader, stream_batches
from torchbft.pytorch.randomness import seed_all
from torchbft.pytorch.reporting.notices import Notices
from torchbft.pytorch.round.cycle import RoundCycle

RoundReader = Callable[[], Iterator[Batch]]
"""Returns the batches of the open round."""


class MemberData:
    """Validates a train set against the run, and reads each round's part of it.

    ``share`` is (rank, world size) of this process within the member.

    Attributes:
        read_seed: If set, it returns the seed with which each batch of the open round is read.
    """

    read_seed: Callable[[int], int] | None = None

    def __init__(
        self,
        run: RunSpec,
        cycle: RoundCycle,
        notices: Notices,
        *,
        peer: str,
        share: tuple[int, int],
    ) -> None:
        self._run, self._cycle, self._notices = run, cycle, notices
        self._peer, self._share = peer, share
        self._private = run.data.mode == "private"
        self._batch_size = run.training.batch_size // share[1]

    def reader(
        self,
        source: MapStyle | Iterable[Any],
        batch_size: int | None,
        collate: Callable[[list[Any]], Batch] | None,
        workers: int,
    ) -> RoundReader:
        """Validate the arguments of ``Swarm.batches``, and return a reader for each round."""
        agreed = self._run.training.batch_size
        if batch_size not in (None, agreed):
            raise ConfigError(
                f"batch_size must be the run's, {agreed}, got {batch_size}",
                where="swarm.batches",
                hint="omit it; for a new run, set it with torchbft init --batch-size",
                code="batch-size-mismatch",
            )
        if not isinstance(workers, int) or workers < 0:
            raise ConfigError(
                f"num_workers must be an integer of at least 0, got {workers!r}",
                where="swarm.batches",
                hint="0 reads the data in this process",
                code="bad-num-workers",
            )
        if self._private and isinstance(source, Iterable) and not is_map_style(source):
            stream = self._stream(source, collate, workers)
            return lambda: itertools.islice(stream, self._cycle.round_batches)
        feed = self.feed(cast(MapStyle, source), collate)

        def read() -> Iterator[Batch]:
            if self.read_seed is not None:
                return self._seeded(feed, source, collate, workers, self.read_seed)
            if not workers:
                return feed.batches(self.positions(feed.samples))
            self._cycle.seed("loader")
            batches = feed.batches(self.positions(feed.samples), workers)
            self._cycle.seed("train")
            return batches

        return read

    def _seeded(
        self, feed: Feed, dataset: Any, collate: Any, workers: int, seed: Callable[[int], int]
    ) -> Iterator[Batch]:
        batches = feed.index_batches(self.positions(feed.samples))
        if workers:
            sampler = [*seeded_indices(batches, seed)]
            options = {"batch_sampler": sampler, "num_workers": workers, "collate_fn": collate}
            yield from DataLoader(SeededDataset(dataset), **options)
            return
        for number, indices in enumerate(batches):
            seed_all(seed(number))
            yield from feed.batches(indices)

    def feed(self, dataset: MapStyle, collate: Callable[[list[Any]], Batch] | None = None) -> Feed:
        """Check a map-style dataset and, where the run file pins no digest, announce its own."""
        feed = Feed(dataset, self._batch_size, collate, peer=self._peer)
        if self._private:
            return feed
        data = self._run.data
        node = self._cycle.node
        check_dataset(dataset, samples=data.samples, digest=data.digest)
        compared = not data.digest and self._run.format.compares_digests and self._share[0] == 0
        if compared and node.has_control and (digest := content_digest(dataset)):
            node.announce_data(digest)
        return feed

    def positions(self, samples: int) -> Sequence[int]:
        """Return this process's sample indices in the open round."""
        start = self._cycle.start
        assert start is not None
        positions = start.positions
        if positions is None or self._private:
            seed = private_seed(self._run, self._peer)
            count = self._cycle.round_batches * self._run.training.batch_size
            positions = own_positions(samples, start.round, count, seed, start.offset)
        return part_of(positions, self._run.training.batch_size, *self._share)

    def _stream(
        self, source: Iterable[Any], collate: Callable[[list[Any]], Batch] | None, workers: int
    ) -> Iterator[Batch]:
        own_size = getattr(source, "batch_size", None) if is_loader(source) else None
        if own_size not in (None, self._batch_size):
            self._notices.once(
                f"the loader's batch_size is {own_size}, but the run file's is {self._batch_size}"
                " per process; this member trains with the loader's"
            )
        if 0 < self._cycle.round < self._run.training.rounds:
            self._notices.once(
                "the position in a loader or stream is not saved, so it starts a new pass; shuffle"
                " it, or skip what was trained before the restart"
            )
        return stream_batches(
            source,
            self._batch_size,
            collate=collate,
            workers=workers,
            share=self._share,
            first_epoch=self._cycle.round,
        )
