"""Narrow a dispute down to one step, in the tolerance tier from version 3 on.

A dispute is about the steps in ``(low, high]``, at first all of them. The member opens the state
after the *probe*, at first the last step. The auditor names the end of the part that is wrong.

Training can magnify changes within the tolerance, so a cheater can lead the search into a part
without a wrong step. An auditor that finds none, although the round is far from its replay, names
``exhaustive_step``. If a review confirms that distance, the member opens every state.
"""

from __future__ import annotations

PROBE_ROUNDS = 6
"""The rounds that each further opening adds to its member's time: five for a busy member to
compute it, and one for the receipts."""


def narrow(low: int, high: int, probe: int, named: int) -> tuple[int, int]:
    """Return the interval that remains once the auditor has named ``probe`` or ``high``.

    Raises:
        ValueError: If it named another step.

    Example:
        >>> narrow(0, 8, 8, 8), narrow(0, 8, 4, 4), narrow(0, 8, 4, 8)
        ((0, 8), (0, 4), (4, 8))
    """
    if named not in (probe, high):
        raise ValueError(f"the named step must be {probe} or {high}, got {named}")
    return (low, probe) if named == probe else (probe, high)


def exhaustive_step(steps: int) -> int:
    """Return the number that stands for a check of every step, in a round of so many."""
    return steps + 2


def midpoint(low: int, high: int) -> int:
    """Return the next probe of an interval with at least two steps."""
    return (low + high) // 2
