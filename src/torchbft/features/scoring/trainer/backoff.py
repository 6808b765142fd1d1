"""Decide when to repeat a test that has failed."""

from __future__ import annotations

from collections.abc import Callable

GROWTH = 4


class Backoff:
    """Waits 1, 4, 16... rounds after successive failures.

    Args:
        current_round: Returns the round in progress.
    """

    def __init__(self, current_round: Callable[[], int]) -> None:
        self._current_round = current_round
        self._failures = 0
        self._due_round = 0

    @property
    def is_due(self) -> bool:
        """Whether the wait is over, or there is none."""
        return self._current_round() >= self._due_round

    def note_failure(self) -> None:
        """Begin a wait."""
        self._due_round = self._current_round() + GROWTH**self._failures
        self._failures += 1

    def reset(self) -> None:
        """Forget the failures."""
        self._failures = 0
        self._due_round = 0
