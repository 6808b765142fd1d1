"""Which rounds have a trial although no judge has raised an alarm.

The last round has one. The beacon draws the others, each round with the chance at which their
passes through the model cost ``screening.trial_share`` of the training. Nobody knows a draw before
the round's updates are committed.

Colluders can bias the beacon by withholding reveals. So draws pause while there have been more than
twice as many as expected, plus ``SPARE_DRAWS``.

With H batches of training and n updates, that chance is min(1, ``trial_share`` · 3H / passes). A
trial takes (min(n, 10) + 2) · ``batches`` forward passes, and training on a batch counts as three.
"""

from __future__ import annotations

from dataclasses import dataclass

from msgspec import UNSET

from torchbft.features.screening.ledger.draws import Draws, random_number
from torchbft.features.screening.ledger.earlier.schedule import FixedSchedule
from torchbft.features.screening.ledger.history import ScreeningHistory
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.screening import trial_models
from torchbft.primitives.wire import Count, Wire

MILLION = 1_000_000
SPARE_DRAWS = 3


class TrialBudget(Wire, frozen=True, tag="trial-budget"):
    """The genesis of a run whose trials have a budget.

    Attributes:
        models: How many models a round's share of the budget pays to measure, in millionths.
    """

    models: Count


@dataclass(frozen=True, slots=True)
class BudgetedSchedule:
    """See the module docstring."""

    budget: TrialBudget
    final_rounds = 1

    def chance(self, updates: int) -> int:
        """Return the chance of a draw in a round of so many updates, in millionths."""
        return min(self.budget.models // trial_models(updates), MILLION)

    def is_known(self, history: ScreeningHistory, number: int) -> bool:
        """Return whether a round is known in advance to have a trial, without being final."""
        return False

    def draw(
        self, history: ScreeningHistory, draws: Draws, number: int, updates: int, beacon: bytes
    ) -> tuple[bool, Draws]:
        """Return whether a trial is due, and the draws that include this round's.

        Args:
            history: As it was before the round.
            draws: Those of the earlier rounds.
            number: The round.
            updates: How many it has accepted.
            beacon: Random bytes that nobody knew before they were committed.
        """
        chance = self.chance(updates)
        expected = draws.expected + chance
        is_paused = (draws.count - SPARE_DRAWS) * MILLION > 2 * expected
        is_drawn = random_number(beacon) % MILLION < chance and not is_paused
        return is_drawn, Draws(draws.count + is_drawn, expected)


TrialSchedule = BudgetedSchedule | FixedSchedule


def schedule_of(budget: TrialBudget | None) -> TrialSchedule:
    """Return the schedule of a run with this budget."""
    return FixedSchedule() if budget is None else BudgetedSchedule(budget)


def budget_of(run: RunSpec) -> TrialBudget | None:
    """Return a run's budget, or None if its version has a fixed schedule."""
    if run.screening is UNSET or not run.format.budgets_trials:
        return None
    batches = run.training.inner_steps * run.training.accumulate
    return TrialBudget(round(MILLION * min(run.screening.affordable_models(batches), MILLION)))
