"""Skip saves that would take more than a small share of a member's time."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from time import monotonic

SHARE = 0.01
"""Of the time, for each kind of state."""
MIN_SECONDS = 300.0
"""Between two saves. A fast disk would otherwise wear out for little gain."""
MAX_ROUNDS = 16
"""A restart replays at most so many rounds, or loses their optimizer state."""
MIN_BYTES = 16 << 20
"""A smaller state is saved in every round."""


class SavePace:
    """Times the saves of one kind of state. The first is always due."""

    def __init__(self) -> None:
        self._due_at = monotonic()

    def is_due(self, rounds: int) -> bool:
        """Return whether to save now, so many rounds after the latest save."""
        return rounds >= MAX_ROUNDS or monotonic() >= self._due_at

    @contextmanager
    def saving(self, size: int) -> Iterator[None]:
        """Time a save of so many bytes."""
        began = monotonic()
        yield
        if size >= MIN_BYTES:
            self._due_at = began + max((monotonic() - began) / SHARE, MIN_SECONDS)
