"""The fault bound and quorum size of a set of members. No other module computes them."""

from __future__ import annotations

from dataclasses import dataclass

from torchbft.primitives.errors import PreconditionError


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
