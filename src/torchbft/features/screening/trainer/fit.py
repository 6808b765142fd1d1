"""Compare the agreed model's loss on a member's own data with a blank model's."""

from __future__ import annotations

import math
from collections.abc import Callable

from torchbft.primitives.telemetry import Fit

WORSE = 1.1
"""A model with random weights is about as good as a blank one, and must not count as worse."""
FAR_WORSE = 8.0
"""Wrong labels rarely multiply the loss by this much, and inputs in other units usually do."""


class FitWatch:
    """Measures the blank model only while the agreed one is not known to be better.

    Attributes:
        latest: The fit in the current round, once it is known.
    """

    def __init__(self) -> None:
        self.latest: Fit | None = None
        self._round: int | None = None
        self._blank = -math.inf

    def begin(self, number: int) -> None:
        """Turn to a round."""
        if number != self._round:
            self._round = number
            self.latest = None

    def rate(self, loss: float, measure_blank: Callable[[], float]) -> Fit:
        """Set ``latest`` from a batch's loss. ``measure_blank`` must use the same batch."""
        self.latest = self._compare(loss, measure_blank)
        return self.latest

    def _compare(self, loss: float, measure_blank: Callable[[], float]) -> Fit:
        if loss < self._blank:
            return "better"
        blank = measure_blank()
        if not 0 < blank < math.inf:  # ratios of such a loss mean nothing
            return "unclear"
        self._blank = blank
        if loss > WORSE * blank:
            return "far-worse" if loss > FAR_WORSE * blank else "worse"
        return "better" if loss < blank else "unclear"
