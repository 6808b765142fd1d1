"""How much two models may differ on a site's test set by chance."""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass

from torchbft.primitives.metric_names import fraction_scale, is_rate
from torchbft.report.rehearsal import Curves

MAX_INFERRED_SAMPLES = 20_000
ASSUMED_SAMPLES = 1000
"""The size of a test set that is not known, for a fraction. A loss may average many tokens."""
ROUNDING = 2e-7
"""The error of a rate that was computed in float32."""


@dataclass(frozen=True)
class HeldOutSet:
    """A site's test set.

    Attributes:
        samples: Its size, or 0 if that is unknown.
        spread: The standard deviation of a sample's loss or error, over their mean.
    """

    samples: int = 0
    spread: float = 1.0

    @staticmethod
    def of(curves: Curves, samples: int, loss_spread: float) -> HeldOutSet:
        """If the script gives no size, an accuracy shows it: its values are multiples of 1/size."""
        for name, runs in curves.items():
            values = {value for curve in runs.values() for _, value in curve}
            if not samples and is_rate(name, values):
                scale = fraction_scale(name, values) or 1
                samples = _common_denominator([value / scale for value in values])
        # A model that has memorized its data has a larger spread there than on a test set.
        return HeldOutSet(samples, min(loss_spread or 1.0, 1.0))

    def noise(self, cost: float, *, is_fraction: bool) -> float:
        """Return the standard error of the difference of two such costs, if they were independent.

        Two models mostly err on the same samples, so the true one is about half of that.
        """
        if is_fraction and 0 <= cost <= 1:
            samples = self.samples or ASSUMED_SAMPLES
            share = (cost * samples + 1) / (samples + 2)  # a flawless test proves little
            return math.sqrt(2 * share * (1 - share) / samples)
        return self.spread * abs(cost) * math.sqrt(2 / self.samples) if self.samples else 0.0


def _common_denominator(fractions: Collection[float]) -> int:
    """Return the smallest, or 0. Fewer than three values would fit one by chance."""
    if len(fractions) < 3:
        return 0
    for count in range(1, MAX_INFERRED_SAMPLES + 1):
        if all(abs(x - round(x * count) / count) <= ROUNDING for x in fractions):
            return count
    return 0
