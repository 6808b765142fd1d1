"""Shorten the first view of a leader that keeps taking longer than the others.

A leader that proposes just before the view times out never fails, so ``leaders`` would never skip
it. Each validator therefore times every turn, from when it would have proposed itself until the
block is final. A *slow* turn takes more than twice the median, plus a margin. Its excess spends the
leader's savings, and other turns refill them. A view ends once they are spent, and the leader is
then skipped like one that has failed. This is local, and affects only liveness.
"""

from __future__ import annotations

import math
import statistics
from collections import defaultdict, deque

from torchbft.primitives.ids import PeerId
from torchbft.protocols.pbft.state import PbftConfig

RECENT_TURNS, LEAST_TURNS = 15, 5
MARGIN_SHARE = 0.05
"""The margin as a share of ``view_timeout``. A turn that is not slow saves as much."""


class LeaderTimes:
    """How long recent turns took, and each leader's savings, which start at ``view_timeout``."""

    def __init__(self, config: PbftConfig) -> None:
        self._most = config.view_timeout
        self._margin = MARGIN_SHARE * config.view_timeout
        self._recent = deque[float](maxlen=RECENT_TURNS)
        self._savings = defaultdict[PeerId, float](lambda: config.view_timeout)
        self._slow_from = math.inf

    def limit(self, leader: PeerId) -> float:
        """Return the seconds that this leader's turn may take."""
        return self._slow_from + self._savings[leader]

    def record(self, leader: PeerId, seconds: float) -> None:
        """Note a turn. If its view timed out, it lasted until another leader's block was final."""
        excess = seconds - self._slow_from
        change = -excess if excess > 0 else self._margin
        self._savings[leader] = min(max(self._savings[leader] + change, 0.0), self._most)
        self._recent.append(seconds)
        if len(self._recent) >= LEAST_TURNS:
            self._slow_from = 2 * statistics.median_low(self._recent) + self._margin
