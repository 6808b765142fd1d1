"""Keep the worker processes of a local server running."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from typing import Any

FIRST_DELAY_SECONDS, LONGEST_DELAY_SECONDS = 1.0, 60.0
"""The least time between two starts of a rank. It doubles while the rank keeps exiting."""

_log = logging.getLogger(__name__)


class RankSupervisor:
    """Starts ranks, and restarts any that has exited, whatever its exit code.

    Args:
        create: Returns a rank's ``multiprocessing`` process, not yet started.
        ranks: The ranks to run.
    """

    def __init__(self, create: Callable[[int], Any], ranks: Iterable[int]) -> None:
        self._create, self._processes = create, dict[int, Any]()
        self._starts = dict.fromkeys(ranks, (-float("inf"), 0.0))

    def poll(self, now: float) -> None:
        """Start the ranks that are not running and are due."""
        for rank, (started, delay) in self._starts.items():
            if rank in self._processes and (code := self._processes[rank].exitcode) is not None:
                if code:
                    _log.warning("rank %d exited with code %d, and will be restarted", rank, code)
                self._processes.pop(rank).close()
            if rank in self._processes or now < started + delay:
                continue
            was_stable = now > started + 2 * LONGEST_DELAY_SECONDS
            delay = FIRST_DELAY_SECONDS if was_stable else min(2 * delay, LONGEST_DELAY_SECONDS)
            self._starts[rank] = now, delay
            try:
                (process := self._create(rank)).start()
                self._processes[rank] = process
            except (OSError, EOFError) as error:
                _log.warning("cannot start rank %d: %s", rank, error)

    def close(self) -> None:
        """Kill all ranks. They keep no state."""
        for process in self._processes.values():
            process.kill()
            process.join()
