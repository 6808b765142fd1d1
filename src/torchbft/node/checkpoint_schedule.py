"""Decide after which rounds a node writes a checkpoint, and which it only records for a replay."""

from __future__ import annotations

from torchbft.primitives.machine import LocalSettings
from torchbft.primitives.runspec import RunSpec
from torchbft.storage import save_pace


class CheckpointSchedule:
    """A fixed interval, or one that follows from the time that checkpoints take.

    Attributes:
        pace: Times them.
    """

    def __init__(self, run: RunSpec, settings: LocalSettings) -> None:
        self._every = settings.save_every_in(run)
        self._is_by_time = settings.saves_by_time_in(run)
        self._budget = run.payload_budget
        self.pace = save_pace.SavePace()

    def wants_image(self, size: int) -> bool:
        """Return whether a state of so many bytes gains from being kept in memory."""
        return self._every > 1 or size >= save_pace.MIN_BYTES

    def is_due(self, saved: int, number: int, round_bytes: int) -> bool:
        """Return whether a state gets a checkpoint.

        Args:
            saved: The rounds before the latest checkpoint.
            number: The rounds before this state.
            round_bytes: The size of a round's payloads.
        """
        if not self._is_by_time:
            return number // self._every > saved // self._every
        # A replay's payloads stay until the round after the next checkpoint.
        held = (number - saved + 2) * round_bytes
        is_over_budget = self._budget is not None and held > self._budget
        return is_over_budget or self.pace.is_due(number - saved)
