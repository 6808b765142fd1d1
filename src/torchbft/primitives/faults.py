"""The fault bound and quorum size of a set of members. No other module computes them."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from itertools import accumulate

from torchbft.primitives.errors import PreconditionError
from torchbft.primitives.wire import Count


@dataclass(frozen=True, slots=True)
class FaultModel:
    """A set of n members, or n units of voting power, of which at most f are Byzantine.

    Args:
        n: The number of members or the total voting power, at least 1.
        f: The faults to tolerate. The default is the maximum, ⌊(n−1)/3⌋ (Pease, Shostak and
            Lamport, 1980).

    Raises:
        PreconditionError: If n < 1 or n <= 3f.

    Example:
        >>> model = FaultModel(7)
        >>> model.f, model.quorum, model.one_honest
        (2, 5, 3)
    """

    n: int
    f: int = -1

    def __post_init__(self) -> None:
        if self.n < 1:
            raise PreconditionError(f"n must be at least 1, got {self.n}", code="fault-bound")
        most = (self.n - 1) // 3
        if self.f == -1:
            object.__setattr__(self, "f", most)
        if not 0 <= self.f <= most:
            raise PreconditionError(
                f"f={self.f} Byzantine members need n > 3f, but n={self.n}",
                hint=f"with n={self.n} at most f={most} can be tolerated",
                code="fault-bound",
            )

    @property
    def quorum(self) -> int:
        """The votes, or voting power, that a decision needs: n − f."""
        return self.n - self.f

    @property
    def one_honest(self) -> int:
        """The smallest number of members that must include an honest one: f + 1."""
        return self.f + 1


@dataclass(frozen=True, slots=True)
class Threshold:
    """How many faulty members a run tolerates: the weaker of its two bounds.

    Attributes:
        validators: The number of validators.
        power: Their total voting power.
        validator_f: How many of them consensus tolerates, whichever they are.
        contributors: The number of contributors that count.
        contributor_f: How many of them the aggregation rule tolerates.

    Example:
        >>> print(Threshold.of([1, 1, 1], FaultModel(4)))
        f = 0 (0 of 3 validators, 1 of 4 contributors)
    """

    validators: Count
    power: Count
    validator_f: Count
    contributors: Count
    contributor_f: Count

    @classmethod
    def of(cls, powers: Iterable[int], contributors: FaultModel) -> Threshold:
        """Return the threshold of validators with these voting powers, and these contributors."""
        heaviest = list(accumulate(sorted(powers, reverse=True)))
        voting = FaultModel(max(heaviest, default=1))
        tolerated = sum(power <= voting.f for power in heaviest)
        return cls(len(heaviest), voting.n, tolerated, contributors.n, contributors.f)

    @property
    def f(self) -> int:
        """How many members may be Byzantine or down, whichever they are."""
        return min(self.validator_f, self.contributor_f)

    @property
    def is_possible(self) -> bool:
        """Whether both bounds satisfy n > 3f. Those in an unsigned trace may not."""
        is_voting_possible = 3 * self.validator_f < self.validators <= self.power
        return is_voting_possible and 3 * self.contributor_f < self.contributors

    @property
    def contributor_faults(self) -> FaultModel:
        """The fault model of the contributors."""
        return FaultModel(self.contributors, self.contributor_f)

    def __str__(self) -> str:
        if (self.validators, self.validator_f) == (self.contributors, self.contributor_f):
            return f"f = {self.f}"
        return (
            f"f = {self.f} ({self.validator_f} of {self.validators} validators,"
            f" {self.contributor_f} of {self.contributors} contributors)"
        )
