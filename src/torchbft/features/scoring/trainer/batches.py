"""Draw a judge's secret batches, without changing what training reads next."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from torchbft.protocols.round.ledger.assignment import Slice, sample_indices
from torchbft.pytorch.data import Batch, Feed
from torchbft.pytorch.extensions.object_graph import ObjectGraph
from torchbft.pytorch.extensions.observed_loop import BatchFunction, JudgedData
from torchbft.pytorch.extensions.saved_objects import SavedObjects
from torchbft.pytorch.judging import judging
from torchbft.pytorch.loading.recent_batches import RecentBatches, copy_batch
from torchbft.pytorch.randomness import seeding
from torchbft.pytorch.sharding.ranks import Ranks

CANDIDATES = 8
"""Samples drawn for each one that is needed, so that enough remain outside the round's own."""


class DrawnBatch(NamedTuple):
    """One rank's share of a batch.

    Attributes:
        weight: That of its loss in the sum over the ranks.
        seed: Seeds the generators whenever its loss is computed.
    """

    samples: Batch
    weight: float
    seed: int


def draw_positions(samples: int, count: int, seed: bytes, trained: Sequence[Slice]) -> list[int]:
    """Draw ``count`` dataset indices, where possible outside those that the round trained on."""
    random = np.random.default_rng(int.from_bytes(seed, "big"))
    drawn = random.choice(samples, min(CANDIDATES * count, samples), replace=False)
    trained = [part for part in trained if part.samples]
    if trained and all(part.count < samples for part in trained):
        is_trained = np.isin(drawn, np.concatenate([sample_indices(part) for part in trained]))
        drawn = drawn[np.argsort(is_trained, kind="stable")]
    positions: list[int] = drawn[:count].tolist()
    return positions


def seed_number(seed: bytes) -> int:
    """Return a seed for torch's generators."""
    return int.from_bytes(seed[:8], "big") >> 1


@dataclass(frozen=True)
class BatchSource:
    """One rank's data. The ranks' datasets may differ in size.

    Attributes:
        share: (index, count) of this process among those that evaluate different samples.
        needs_equal_batches: Leave out a small dataset's last, incomplete batch.
    """

    feed: JudgedData
    ranks: Ranks
    share: tuple[int, int]
    needs_equal_batches: bool

    def draw(self, batches: int, seed: bytes, trained: Sequence[Slice] = ()) -> list[DrawnBatch]:
        """Return so many batches, or fewer if the data has no more. Collective."""
        if isinstance(self.feed, RecentBatches):
            kept = self.feed.draw(min(batches, *self.ranks.gather(len(self.feed))), seed)
            parts = [(samples, 1 / self.ranks.size) for samples in kept]
        elif isinstance(self.feed, BatchFunction):
            parts = self._call(self.feed.function, batches, seed)
        else:
            parts = self._read(self.feed, batches, seed, trained)
        index, count = self.share
        first = seed_number(seed) + index
        return [DrawnBatch(*part, first + at * count) for at, part in enumerate(parts, 1)]

    def forget_earlier(self) -> bool:
        """Draw no batch of an earlier round again. Return whether there was any. Collective."""
        feed = self.feed
        return isinstance(feed, RecentBatches) and self.ranks.any([feed.forget_earlier()])[0]

    def _call(
        self, function: Callable[[], Batch], batches: int, seed: bytes
    ) -> list[tuple[Batch, float]]:
        """The function may keep a position in an object, and may reuse its tensors."""
        graph = ObjectGraph((), [function])
        saved = SavedObjects(graph, ())
        number = seed_number(seed) + self.share[0]
        with self.ranks.together(), judging(), seeding(number, graph.generators):
            try:
                return [(copy_batch(function()), 1 / self.ranks.size) for _ in range(batches)]
            finally:
                saved.restore()

    def _read(
        self, feed: Feed, batches: int, seed: bytes, trained: Sequence[Slice]
    ) -> list[tuple[Batch, float]]:
        index, count = self.share
        size = feed.batch_size * count
        total = min(batches * size, *self.ranks.gather(feed.samples))
        if self.needs_equal_batches and total > size:
            total -= total % size
        parts = []
        generators = ObjectGraph((), feed.parts).generators  # datasets may augment at random
        with self.ranks.together(), judging(), seeding(seed_number(seed) + index, generators):
            positions = draw_positions(feed.samples, total, seed, trained)
            for start in range(0, total, size):
                whole = positions[start : start + size]
                own = whole[index::count]
                weight = len(own) / len(whole) * count / self.ranks.size
                # A rank without samples must still take part in the model's collectives.
                parts.append((next(feed.batches(own or whole[:1])), weight))
        return parts
