"""A virtual clock that jumps from event to event, like trio's autojump clock."""

from __future__ import annotations

import heapq
from collections.abc import Callable

from torchbft.primitives.errors import MisuseError


class Clock:
    """A queue of actions in order of time. Actions due at the same time run in scheduling order.

    Example:
        >>> clock = Clock()
        >>> clock.after(3600.0, lambda: print(clock.now))
        >>> stopped = clock.run(until=7200.0)
        3600.0
    """

    def __init__(self) -> None:
        self.now = 0.0
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._scheduled = 0

    def at(self, time: float, action: Callable[[], None]) -> None:
        """Schedule an action for ``time``, or for now if that time has passed."""
        self._scheduled += 1
        heapq.heappush(self._queue, (max(time, self.now), self._scheduled, action))

    def after(self, seconds: float, action: Callable[[], None]) -> None:
        """Schedule an action after a non-negative delay."""
        if seconds < 0:
            raise MisuseError(f"the delay must not be negative, got {seconds} s")
        self.at(self.now + seconds, action)

    def run(self, until: float, stop: Callable[[], bool] = lambda: False) -> bool:
        """Run actions up to the time ``until``. Return True early if ``stop()`` becomes true."""
        while self._queue and self._queue[0][0] <= until:
            self.now, _, action = heapq.heappop(self._queue)
            action()
            if stop():
                return True
        self.now = max(self.now, until)
        return False
