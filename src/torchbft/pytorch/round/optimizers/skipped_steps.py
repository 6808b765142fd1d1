"""Work out how often a scheduler would have stepped during the steps that a slow member skipped.

One that follows the optimizer's steps, each of them or each epoch's, has to make up for those. One
that steps once in a round has lost nothing.
"""

from __future__ import annotations


class SkippedSteps:
    """Watches one scheduler. A *tick* is a call of its ``step`` by the script.

    Example:
        >>> skipped = SkippedSteps()
        >>> for ticks in (0, 0, 1, 1):  # after every third step
        ...     skipped.note_step(ticks)
        >>> skipped.end_round(10, is_per_step=False)
        2
    """

    def __init__(self) -> None:
        self._round: list[int] = []
        """The round's ticks so far, after each of its steps."""
        self._follows_steps = False
        self._steps = 0
        self._ticks = 0
        self._rate = 0.0
        """Ticks per step, up to the latest tick."""
        self._skipped = 0
        self._made_up = 0

    def begin_round(self) -> None:
        """Forget the steps of a round that has not ended."""
        self._round = []

    def note_step(self, ticks: int) -> None:
        """Count a step, with the ticks since its round began."""
        new = ticks - (self._round[-1] if self._round else 0)
        self._round.append(ticks)
        self._steps += 1
        if new > 0:
            self._ticks += new
            self._rate = self._ticks / self._steps

    def end_round(self, full_steps: int, *, is_per_step: bool) -> int:
        """Return the ticks that are due now.

        Args:
            full_steps: The steps of a whole round.
            is_per_step: The guess for a round of a single step, which cannot show that.
        """
        seen = self._round
        if not seen:
            return 0
        # One that steps once in a round does so at its first or its last step.
        has_inner_tick = len(seen) > 2 and seen[-2] > seen[0]
        self._follows_steps |= has_inner_tick or seen[-1] > 1 or (seen == [1] and is_per_step)
        self._skipped += max(full_steps - len(seen), 0)
        if not self._follows_steps:
            return 0
        due = max(round(self._skipped * self._rate) - self._made_up, 0)
        self._made_up += due
        return due
