"""The samples that tuning trains on, and those that tell it when to stop."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from random import Random

from torch.utils.data import Subset

from torchbft.primitives.errors import MisuseError
from torchbft.pytorch.data import Batch, Feed, MapStyle
from torchbft.pytorch.extensions.observed_loop import Collate

HELD_OUT_SHARE = 0.2
MAX_HELD_OUT_BATCHES = 32
MIN_PARTS = 8
"""Held-out samples are measured in at least so many parts, whose spread gives a standard error."""


@dataclass(frozen=True)
class Samples:
    """Some samples of a dataset."""

    dataset: MapStyle
    collate: Collate
    positions: Sequence[int]

    @staticmethod
    def all_of(dataset: MapStyle, collate: Collate) -> Samples:
        """Return all samples of a dataset."""
        return Samples(dataset, collate, range(len(dataset)))

    def split(self) -> tuple[Samples, Samples]:
        """Return those to train on, and those to hold out. A repeated sample stays on one side.

        Raises:
            MisuseError: There are too few.
        """
        originals = self.dataset.indices if isinstance(self.dataset, Subset) else self.positions
        position_of = {int(originals[position]): position for position in self.positions}
        count = min(round(HELD_OUT_SHARE * len(position_of)), len(position_of) - 1)
        if count < 2:
            raise MisuseError(
                f"{len(position_of)} samples are too few to hold some of them out",
                where="tune",
                hint="pass other samples as held_out",
                code="too-few-samples",
            )
        held = set(Random(0).sample(sorted(position_of), count))
        rest = [position for position in self.positions if int(originals[position]) not in held]
        held_out = [position_of[original] for original in sorted(held)]
        return replace(self, positions=rest), replace(self, positions=held_out)

    def endless(self, batch_size: int) -> Iterator[Batch]:
        """Yield full batches, in a new order for each pass."""
        size = min(batch_size, len(self.positions))
        feed = Feed(self.dataset, size, self.collate)
        random = Random(0)
        while True:
            order = random.sample(self.positions, len(self.positions))
            yield from feed.batches(order[: len(order) - len(order) % size])

    def part_size(self, batch_size: int) -> int:
        """Return the size of the batches of ``parts``."""
        return min(batch_size, max(len(self.positions) // MIN_PARTS, 1))

    def parts(self, batch_size: int) -> list[Batch]:
        """Return the samples, or a random choice of them, in batches of one size."""
        size = self.part_size(batch_size)
        count = min(len(self.positions) // size, MAX_HELD_OUT_BATCHES)
        chosen = Random(0).sample(self.positions, count * size)
        if size == 1 < batch_size:  # a script's squeeze() would drop the batch dimension
            size = 2
            chosen = [position for position in chosen for _ in range(size)]
        return [*Feed(self.dataset, size, self.collate).batches(chosen)]
