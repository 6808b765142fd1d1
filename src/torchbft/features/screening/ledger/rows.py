"""A judge's answer to a check or a trial. On the ledger, each is a row of integers.

A flag is set if its integer is positive.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class CheckScores:
    """Whether the judge raises an alarm, and its suspicion of each accepted update."""

    has_alarm: bool
    suspicions: Sequence[int]

    @staticmethod
    def from_row(row: Sequence[int]) -> CheckScores:
        """Parse a row."""
        return CheckScores(row[0] > 0, row[1:])

    @staticmethod
    def row_length(updates: int) -> int:
        """Return the length of a row for so many updates."""
        return 1 + updates

    def to_row(self) -> tuple[int, ...]:
        """Return the row."""
        return int(self.has_alarm), *self.suspicions


@dataclass(frozen=True, slots=True)
class TrialScores:
    """A judge's verdict on a candidate and its alternatives.

    Attributes:
        is_rejected: The candidate is much worse than the old model.
        is_clear: Its harm exceeds the usual differences between members.
        regret: The candidate's loss above the trial's best, on a logarithmic scale.
        regrets: The same for each alternative.
        rejections: Whether each alternative is rejected.
    """

    is_rejected: bool
    is_clear: bool
    regret: int
    regrets: Sequence[int]
    rejections: Sequence[bool]

    @staticmethod
    def from_row(row: Sequence[int]) -> TrialScores:
        """Parse a row."""
        rejected, clear, regret, *rest = row
        count = len(rest) // 2
        rejections = [flag > 0 for flag in rest[count:]]
        return TrialScores(rejected > 0, clear > 0, regret, rest[:count], rejections)

    @staticmethod
    def row_length(alternatives: int) -> int:
        """Return the length of a row for so many alternatives."""
        return 3 + 2 * alternatives

    def to_row(self) -> tuple[int, ...]:
        """Return the row."""
        candidate = int(self.is_rejected), int(self.is_clear), self.regret
        return *candidate, *self.regrets, *map(int, self.rejections)
