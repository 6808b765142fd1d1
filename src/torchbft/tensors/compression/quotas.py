"""Choose the blocks of an update that fit into a payload. The others wait for a later round.

Only the largest tensors are cut, all to the same number of blocks. Each sends a window of its
blocks that moves on with every round, so that no block waits for long. Where it begins does not
depend on the limit, which other members can influence.

Shape suffix: S blocks that would be sent.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Mapping

import numpy as np

from torchbft.tensors.exact import Array

_STRIDE = (5**0.5 - 1) / 2
"""Multiples of the golden ratio spread most evenly, however many there are."""


class BlockQuotas:
    """Selects at most ``room`` blocks.

    Args:
        counts: How many blocks each tensor would send.
        room: How many fit.
        turn: The number of earlier rounds that counted.

    Example:
        >>> quotas = BlockQuotas({"bias": 1, "table": 4}, room=3, turn=1)
        >>> quotas.take("bias", 1).tolist(), quotas.take("table", 4).tolist()
        ([True], [False, False, True, True])
    """

    def __init__(self, counts: Mapping[str, int], room: int, turn: int) -> None:
        def total(quota: int) -> int:
            return sum(min(count, quota) for count in counts.values())

        self._counts = counts
        self._quota = bisect_right(range(room + 1), room, key=total) - 1
        self._start = turn * _STRIDE % 1
        self._taken = Counter[str]()

    def take(self, name: str, count: int) -> Array:
        """Return whether each of a tensor's next blocks fits."""
        places_S = self._taken[name] + np.arange(count)
        self._taken[name] += count
        total = max(self._counts[name], 1)
        fits_S: Array = (places_S - int(self._start * total)) % total < self._quota
        return fits_S
