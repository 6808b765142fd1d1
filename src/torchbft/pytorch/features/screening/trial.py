"""Decide, from a few losses, how much harm each update of a round does.

1. *Rank.* Move the mean of all updates part of the way towards each one, and measure the loss.
   Each update dominates its own point, so colluders cannot hide by cancelling in the mean. The
   updates with the highest loss are the suspects, and the others the core.
2. *Test.* On new batches, compare the core's mean with and without each suspect. An honest update
   averages noise away, and so tends to lower the loss. Draw more batches while a result is close.

A suspect's score is its mean harm in standard errors, which judges with different losses can
compare. The others score 0.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Sequence

from torchbft.protocols.round.features.credit.scores import MAX_SCORE, UNIT

Mixture = Sequence[float]
"""The weight of each update in a mean."""

Measure = Callable[[Sequence[Mixture], int], list[list[float]]]
"""Takes mixtures and a count. Draws that many new batches, and returns each mixture's losses."""

PROBE_WEIGHT = 1 / 3
"""How far the ranking moves towards an update. Much further, the loss is no longer convex, and an
attacker could be harmless there and harmful in the mean."""

TEST_PASSES = (1, 1, 2, 4)
"""The batches of each pass of the test, in multiples of ``screening.batches``."""

CLEARLY_HARMFUL = 3.0
CLEARLY_HARMLESS = -1.0
"""Results, in standard errors, that end a suspect's test."""


def harm_scores(measure: Measure, updates: int, most: int, batches: int) -> tuple[int, ...] | None:
    """Return each update's score, or None if the loss is not finite even without the suspects.

    Args:
        measure: Evaluates mixtures of the updates. A loss that cannot be computed is infinite.
        updates: Their number.
        most: How many of them may be dropped.
        batches: The batches of the first measurement, at least 2.
    """
    ranked = _rank(measure, updates, most, batches)
    core = ranked[: updates - most]
    suspects = ranked[updates - most :]

    # A suspect gets the weight that ``most`` colluders would have together. The cap keeps that
    # low enough for an honest update to reduce the noise of the core's mean.
    weight = min(most / updates, 1.5 / (len(core) + 1))
    harms: dict[int, list[float]] = {index: [] for index in suspects}
    for multiple in TEST_PASSES:
        if not suspects:
            break
        mixtures = [_mixture(updates, core, index, weight) for index in suspects]
        without, *with_each = measure([_mixture(updates, core), *mixtures], multiple * batches)
        if not all(map(math.isfinite, without)):
            return None
        for index, losses in zip(suspects, with_each, strict=True):
            harms[index] += [loss - base for loss, base in zip(losses, without, strict=True)]
        suspects = [
            index
            for index in suspects
            if CLEARLY_HARMLESS < _in_standard_errors(harms[index]) < CLEARLY_HARMFUL
        ]
    found = {index: _in_standard_errors(harm) for index, harm in harms.items()}
    return tuple(_score(found.get(index, 0.0)) for index in range(updates))


def _rank(measure: Measure, updates: int, most: int, batches: int) -> list[int]:
    """Return the updates, the one that leads to the highest loss last."""
    everyone = range(updates)
    # An update can break the loss at every point that it is a part of. Each is then tried alone.
    for weight in (PROBE_WEIGHT, 1.0):
        probes = [_mixture(updates, everyone, index, weight) for index in everyone]
        totals = [_finite(sum(losses)) for losses in measure(probes, batches)]
        if totals.count(math.inf) <= most:
            break
    return sorted(everyone, key=totals.__getitem__)


def _mixture(
    updates: int, group: Sequence[int], extra: int | None = None, weight: float = 0.0
) -> Mixture:
    """Return the mean of a group, moved by ``weight`` towards one more update."""
    mixture = [0.0] * updates
    for index in group:
        mixture[index] = (1 - weight) / len(group)
    if extra is not None:
        mixture[extra] += weight
    return mixture


def _finite(loss: float) -> float:
    return loss if math.isfinite(loss) else math.inf


def _in_standard_errors(harms: Sequence[float]) -> float:
    if not all(map(math.isfinite, harms)):
        return math.inf
    if len(harms) < 2:  # the dataset has only one batch
        return 0.0
    mean = statistics.fmean(harms)
    error = statistics.stdev(harms) / math.sqrt(len(harms))
    if error == 0:
        return math.copysign(math.inf, mean) if mean else 0.0
    return mean / error


def _score(standard_errors: float) -> int:
    return round(max(-MAX_SCORE, min(UNIT * standard_errors, MAX_SCORE)))
