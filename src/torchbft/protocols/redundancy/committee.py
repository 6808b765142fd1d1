"""Who is asked, how many must agree, and what remains to be feared. Pure functions."""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass

from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import PreconditionError
from torchbft.primitives.ids import PeerId

MAX_WORKERS = 64
"""As many as a run has members; the answers are compared pair by pair."""


@dataclass(frozen=True, slots=True)
class Committee:
    """``k`` of the workers answer a request, if f of *all* workers may lie.

    f: at most (n−1)/2, the default: more honest workers than liars. That is more than agreement
    among the workers bears, since here one side, who asks, trusts itself. k: 2f+1 by default, which
    leaves no risk; fewer cost less, and leave ``risk``.
    """

    workers: tuple[PeerId, ...]
    f: int = -1
    k: int = -1

    def __post_init__(self) -> None:
        n = len(self.workers)
        if not 1 <= n <= MAX_WORKERS or len({*self.workers}) < n:
            raise PreconditionError(f"1 to {MAX_WORKERS} workers with names of their own, not {n}")
        most = (n - 1) // 2
        if self.f == -1:
            object.__setattr__(self, "f", most)
        if not 0 <= self.f <= most:
            raise PreconditionError(
                f"f={self.f} liars need n ≥ 2f+1 workers, but n={n}",
                hint=f"with {n} workers at most f={most} can be tolerated",
            )
        if self.k == -1:
            object.__setattr__(self, "k", self.whole)
        if not 1 <= self.k <= self.whole:
            raise PreconditionError(f"k={self.k} is not between 1 and 2f+1={self.whole}")

    @property
    def one_honest(self) -> int:
        """f+1: the least number of equal answers that contains an honest one for sure."""
        return self.f + 1

    @property
    def whole(self) -> int:
        """2f+1: the least number of workers whose honest ones are f+1."""
        return 2 * self.f + 1

    @property
    def first(self) -> int:
        """A majority of k: how many are asked first, and must agree if nobody disagrees."""
        return self.k // 2 + 1

    def drawn(self, beacon: bytes, last: Collection[PeerId] = ()) -> tuple[PeerId, ...]:
        """All workers in the order in which they are asked, uniform if the beacon is; those in
        ``last`` come at the end."""

        def place(name: PeerId) -> tuple[bool, bytes]:
            return name in last, sha256("voting/draw", beacon, name.encode())

        return tuple(sorted(self.workers, key=place))

    def risk(self, agreeing: int, asked: int, last: int = 0) -> float:
        """The probability that so many liars are drawn that ``agreeing`` equal answers of ``asked``
        workers can all be theirs: the upper tail of the hypergeometric distribution. ``last``:
        workers that were not in the draw."""
        if agreeing >= self.one_honest:
            return 0.0
        n = max(len(self.workers) - last, asked)
        f = min(self.f, n)
        lying = range(agreeing, min(f, asked) + 1)
        ways = sum(math.comb(f, i) * math.comb(n - f, asked - i) for i in lying)
        return ways / math.comb(n, asked)
