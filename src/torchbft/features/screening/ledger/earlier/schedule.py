"""The trials of version 5: in fixed rounds, and in about every twentieth other one."""

from __future__ import annotations

from torchbft.features.screening.ledger.draws import Draws, random_number
from torchbft.features.screening.ledger.history import ScreeningHistory

FINAL_ROUNDS = 2
ROUNDS_PER_DRAW = 20


class FixedSchedule:
    """Its methods are those of ``BudgetedSchedule``."""

    final_rounds = FINAL_ROUNDS

    def is_known(self, history: ScreeningHistory, number: int) -> bool:
        """Return whether this is round 0, 1, 2, 4, 8... or one in which an exclusion ends."""
        is_power_of_two = number & (number - 1) == 0
        return is_power_of_two or any(one.until == number for one in history.exclusions)

    def draw(
        self, history: ScreeningHistory, draws: Draws, number: int, updates: int, beacon: bytes
    ) -> tuple[bool, Draws]:
        """Return whether a trial is due. The beacon never draws the round after a trial."""
        is_drawn = random_number(beacon) % ROUNDS_PER_DRAW == 0 and not history.was_tried
        return is_drawn or self.is_known(history, number), draws
