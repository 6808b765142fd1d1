"""Exponential back-off for work that failed on this peer, such as on a full disk."""

from __future__ import annotations

from dataclasses import dataclass

from torchbft.protocols.round.roles.context import RoundContext

FIRST_RETRY, MAX_RETRY = 1.0, 300.0
"""Seconds until the first retry, and the most between two."""


@dataclass(slots=True)
class Backoff:
    """The schedule of one task's retries."""

    _delay: float = FIRST_RETRY
    _due: float | None = None

    def is_due(self, ctx: RoundContext, now: float) -> bool:
        """Return whether to run the task again. Call it for as long as its last run has failed."""
        self._due = now + self._delay if self._due is None else self._due
        if ctx.wait_until(self._due, now):
            return False
        self._delay, self._due = min(2 * self._delay, MAX_RETRY), None
        return True
