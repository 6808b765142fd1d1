"""Forecast how many steps of one machine a member's step is worth.

The form is Amdahl's law. Members share most of the work, but not the part q that each has to repeat
because it hears from the others too seldom:

    speed-up = 1 / (q + (1 − q) / (1 + member_worth · (members − 1)))
    q = half_rounds / (half_rounds + r)

Here r is the number of rounds, discounted for compression, overlap and shortness. The constants are
from ``benchmarks/planner.py``, which fits them for each optimizer and checks them on other models.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

LOW, HIGH = 0.5, 1.4
"""The range of a speed-up, as multiples of its forecast. It comes from the errors on jobs that the
law was not fitted on. See ``docs/benchmarks/pretraining.md``."""


@dataclass(frozen=True)
class LearningLaw:
    """The constants of the formula.

    Attributes:
        member_worth: What each further member adds with any number of rounds. It can exceed 1,
            because the outer momentum speeds learning up by itself.
        half_rounds: With so many rounds, half of the work is shared.
        staleness_cost: A round that is trained wholly on older weights counts as 1 / (1 + this).
        memory_steps: A round of so many steps counts as half, since the inner optimizer's momentum
            takes time to follow the agreed model.
    """

    member_worth: float
    half_rounds: float
    staleness_cost: float = 0.0
    memory_steps: float = 0.0

    def speedup(
        self, members: int, rounds: float, stale_share: float = 0.0, inner_steps: float = math.inf
    ) -> float:
        """Return the speed-up in steps. ``rounds`` is already discounted for the codec.

        Example:
            >>> law = LearningLaw(member_worth=1.0, half_rounds=10.0)
            >>> law.speedup(1, 100), law.speedup(4, 10), round(law.speedup(4, 10_000), 1)
            (1.0, 1.6, 4.0)
        """
        worth = rounds / (1 + self.staleness_cost * stale_share)
        worth /= 1 + self.memory_steps / inner_steps
        repeated = self.half_rounds / (self.half_rounds + worth)
        return 1 / (repeated + (1 - repeated) / (1 + self.member_worth * (members - 1)))
