"""Scores, their Byzantine-robust tally, and reputation. Integer arithmetic, and no I/O.

A score says how much an update lowered the loss on one scorer's batch, in thousandths of what a
typical update of that round changed it by. The unit makes scorers with different data comparable.
The highest reputation is one unit too.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from torchbft.features.credit.ledger.records import CreditStanding
from torchbft.features.scoring.ledger import MAX_SCORE, UNIT

MIN_CREDIT, MAX_CREDIT = UNIT // 10, 2 * UNIT
"""A lower median earns nothing, since random noise reaches it. A higher one earns no more."""
USEFUL = UNIT // 5
"""The support at which an update counts as useful."""
DISPUTED = UNIT // 2
"""An update that is not useful is not held against its author if support + spread reaches this."""

AVERAGED_ROUNDS = 4
"""Each observation moves a reputation by this fraction of the distance."""
FOUNDER_REPUTATION = UNIT // 2
LOSES_PLACE = UNIT // 10
"""A founder falls below this after six useless updates in a row."""
REGAINS_PLACE = 2 * UNIT // 5
SHORT_UPDATE_SCORE = UNIT // 2
"""Enough to complete a probation, and too little to make few steps pay."""


def normalize_gains(
    gains: Sequence[float], reference: Sequence[float] = ()
) -> tuple[int, ...] | None:
    """Turn a scorer's loss reductions into scores, or return None if most are zero or not finite.

    The typical reduction is the median among ``reference``, or without one among ``gains``.

    Example:
        >>> normalize_gains([0.02, 0.04, -0.02, 0.0, math.nan])
        (1000, 2000, -1000, 0, -4000)
    """
    gains = [gain if math.isfinite(gain) else -math.inf for gain in gains]
    sizes = (abs(gain) if math.isfinite(gain) else math.inf for gain in reference or gains)
    typical = statistics.median_high(sizes)
    if not 0.0 < typical < math.inf:
        return None
    return tuple(round(max(-MAX_SCORE, min(UNIT * gain / typical, MAX_SCORE))) for gain in gains)


def lift_short_updates(scores: Sequence[int], steps: Sequence[int]) -> tuple[int, ...]:
    """Score each update of fewer steps than a typical one per step, up to ``SHORT_UPDATE_SCORE``.

    A slow member would otherwise never count as useful. An update of at most half the typical steps
    has a very noisy score, so it counts as ``USEFUL`` unless it clearly does harm. Both rules are
    only for runs in which audits check that the steps were taken.

    Example:
        >>> lift_short_updates([1000, 900, 700, 950, 20, -50, -900], steps=[20] * 4 + [1] * 3)
        (1000, 900, 700, 950, 400, 200, -900)
    """
    typical = statistics.median_high(steps)

    def lift(score: int, own: int) -> int:
        if score > 0:
            score = max(score, min(score * typical // own, SHORT_UPDATE_SCORE))
        is_noise = 2 * own <= typical and score > -SHORT_UPDATE_SCORE
        return max(score, USEFUL) if is_noise else score

    return tuple(lift(score, own) for score, own in zip(scores, steps, strict=True))


@dataclass(frozen=True, slots=True)
class Rating:
    """Order statistics of one update's scores. Each lies within the range of the honest scores.

    Attributes:
        median: The median score.
        support: The (f + 1)-th highest score, so at least one honest scorer gained this much.
        spread: The distance from the (f + 1)-th lowest score to ``support``.
    """

    median: int
    support: int
    spread: int

    @property
    def credit(self) -> int:
        """The update's weight in the round's reward."""
        return min(self.median, MAX_CREDIT) if self.median >= MIN_CREDIT else 0

    @property
    def observation(self) -> int | None:
        """What enters the author's reputation, or None if the scorers disagree too much.

        An honest update from unusual data helps some scorers and hurts others, whereas noise helps
        none. This is why reputation does not use the median.
        """
        if self.support >= USEFUL:
            return min(self.support, UNIT)
        return None if self.support + self.spread >= DISPUTED else 0


def rate_updates(rows: Sequence[Sequence[int]], f: int) -> list[Rating]:
    """Rate each update from the scores of at least 2f + 1 scorers, one row per scorer.

    Example:
        >>> rate_updates([[900, 0], [1100, 30], [-4000, 4000]], f=1)[0]
        Rating(median=900, support=900, spread=0)
    """
    assert len(rows) > 2 * f, "too few scorers"
    ratings = []
    for column in map(sorted, zip(*rows, strict=True)):
        middle = len(column) // 2
        median = (column[middle] + column[-middle - 1]) // 2
        ratings.append(Rating(median, column[-f - 1], column[-f - 1] - column[f]))
    return ratings


def is_informative(ratings: Sequence[Rating]) -> bool:
    """Return whether most updates were useful. Otherwise a low score says nothing about one."""
    return 2 * sum(rating.support >= USEFUL for rating in ratings) >= len(ratings)


def observe(standing: CreditStanding, observation: int) -> CreditStanding:
    """Move a reputation towards an observation. If it gets too low, start a probation."""
    reputation = ((AVERAGED_ROUNDS - 1) * standing.reputation + observation) // AVERAGED_ROUNDS
    if reputation < LOSES_PLACE and not standing.on_probation:
        return replace(standing, reputation=reputation, on_probation=True, probation_rounds=0)
    return replace(standing, reputation=reputation)


def after_rating(
    standing: CreditStanding, rating: Rating, informative: bool, probation: int
) -> CreditStanding:
    """Return a member's standing after one of its updates was rated.

    Args:
        standing: Its standing before.
        rating: The update's rating.
        informative: The result of ``is_informative`` for the round.
        probation: The fewest scored rounds of a probation.
    """
    standing = replace(
        standing,
        credit=standing.credit + rating.credit,
        probation_rounds=standing.probation_rounds + standing.on_probation,
    )
    if rating.observation or (rating.observation == 0 and informative):
        standing = observe(standing, rating.observation)
    if standing.probation_rounds >= probation and standing.reputation >= REGAINS_PLACE:
        return replace(standing, on_probation=False, probation_rounds=0)
    return standing
