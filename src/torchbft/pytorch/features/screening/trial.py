"""Decide, from a few losses, how much harm each update of a round does.

1. *Rank.* Move the mean of all updates part of the way towards each one, and measure the loss.
   Each update dominates its own point, so colluders cannot hide by cancelling in the mean. The
   updates with the highest loss are the suspects, and the others the core.
2. *Test.* On new batches, compare the core's mean with and without each suspect. An honest update
   averages noise away, and so tends to lower the loss. Draw more batches while a result is close.

A suspect's score is its mean harm in standard errors, which judges with different losses can
compare. The others score 0.

The number of losses is bounded whatever the number of updates. Of many, only a secret sample is
ranked by its loss, and the suspects are tested in groups. One update of many has little weight, so
attackers must push the same way to do harm, and then they resemble those of them in the sample.

Shape suffixes: N updates, S sampled updates.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Generator, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np

from torchbft.protocols.round.features.credit.scores import MAX_SCORE, UNIT

Mixture = Sequence[float]
"""The weight of each update in a mean."""

Measure = Callable[[Sequence[Mixture], int], Generator[None, None, list[list[float]]]]
"""Takes mixtures and a count. Draws that many new batches, and returns each mixture's losses. It
yields wherever the work may pause."""

_Group = tuple[int, ...]

PROBE_WEIGHT = 1 / 3
"""How far the ranking moves towards an update. Much further, the loss is no longer convex, and an
attacker could be harmless there and harmful in the mean."""

MAX_RANKED = 32
"""With more updates, one that resembles no other can escape the sample, but has little weight."""

MAX_GROUPS = 5
"""Each suspect is tested alone in runs of up to 18 members."""

JOINT_TEST_FROM = 4
"""So many suspects are also tested together, since each may do too little harm to show."""

TEST_PASSES = (1, 1, 2, 4)
"""The batches of each pass of the test, in multiples of ``screening.batches``."""

CLEARLY_HARMFUL = 3.0
CLEARLY_HARMLESS = -1.0
"""Results, in standard errors, that end a suspect's test."""


class UpdateSample(NamedTuple):
    """The updates that are ranked by their loss, if there are more than ``MAX_RANKED``.

    Attributes:
        cosines_NS: Between the updates' deviations from the mean of all.
    """

    indices: Sequence[int]
    cosines_NS: Sequence[Sequence[float]]


def harm_scores(
    measure: Measure,
    updates: int,
    max_dropped: int,
    batches: int,
    sample: UpdateSample | None = None,
    excess_N: Sequence[float] | None = None,
) -> Generator[None, None, tuple[int, ...] | None]:
    """Return each update's score, or None if the loss is constant, or not finite for the core.

    Args:
        measure: Evaluates mixtures of the updates. A loss that cannot be computed is infinite.
        updates: Their number.
        max_dropped: How many of them may be dropped.
        batches: The batches of the first measurement, at least 2.
        sample: The updates to rank by their loss. None means all.
        excess_N: The factor on each update where it is the one under test. None means 1.
    """
    mix = partial(_mixture, excess_N or [1.0] * updates)
    probed = sample.indices if sample else range(updates)
    losses = yield from _probe(measure, partial(mix, range(updates)), probed, max_dropped, batches)
    if len(set(losses)) == 1:  # its scores of 0 would acquit every update
        return None
    expected = _harm_by_likeness(losses, sample) if sample else losses
    ranked = sorted(range(updates), key=expected.__getitem__)
    core = ranked[: updates - max_dropped]
    parts = np.array_split(ranked[len(core) :], MAX_GROUPS)
    suspects = [tuple(part.tolist()) for part in parts if len(part)]
    if max_dropped >= JOINT_TEST_FROM:
        suspects.append(tuple(ranked[len(core) :]))

    def with_group(group: _Group) -> Mixture:
        # A suspect gets the weight that all colluders would have together. The cap keeps that low
        # enough for an honest update to reduce the noise of the core's mean.
        weight = min(max_dropped / updates, 1.5 * len(group) / (len(core) + len(group)))
        return mix(core, group, weight)

    harms: dict[_Group, list[float]] = {group: [] for group in suspects}
    for multiple in TEST_PASSES:
        if not suspects:
            break
        mixtures = [mix(core), *map(with_group, suspects)]
        without, *with_each = yield from measure(mixtures, multiple * batches)
        if not all(map(math.isfinite, without)):
            return None
        for group, found in zip(suspects, with_each, strict=True):
            harms[group] += [loss - base for loss, base in zip(found, without, strict=True)]
        suspects = [
            group
            for group in suspects
            if CLEARLY_HARMLESS < _in_standard_errors(harms[group]) < CLEARLY_HARMFUL
        ]
    results = {group: _in_standard_errors(found) for group, found in harms.items()}
    return tuple(
        _score(max((result for group, result in results.items() if index in group), default=0.0))
        for index in range(updates)
    )


def _probe(
    measure: Measure,
    towards: Callable[[Sequence[int], float], Mixture],
    probed: Sequence[int],
    max_dropped: int,
    batches: int,
) -> Generator[None, None, list[float]]:
    """Return the loss that each of the probed updates leads to."""
    # An update can break the loss at every point that it is a part of. Each is then tried alone.
    for weight in (PROBE_WEIGHT, 1.0):
        mixtures = [towards([index], weight) for index in probed]
        found = yield from measure(mixtures, batches)
        totals = [_finite(sum(losses)) for losses in found]
        if totals.count(math.inf) <= min(max_dropped, len(probed) - 1):
            break
    return totals


def _harm_by_likeness(losses_S: Sequence[float], sample: UpdateSample) -> list[float]:
    """Return how much each update resembles the sampled ones with a high loss, and not the others.

    Ranks replace the losses, so that one extreme update cannot outweigh the other evidence.
    """
    ranks_S = np.argsort(np.argsort(losses_S))
    weights_NS = np.maximum(sample.cosines_NS, 0.0) ** 2
    # An update counts for itself as its nearest neighbour does, or the sample would fill the top.
    own = (sample.indices, range(len(ranks_S)))
    weights_NS[own] = 0.0
    weights_NS[own] = weights_NS.max(0)
    harms_N: list[float] = (weights_NS @ (ranks_S - ranks_S.mean())).tolist()
    return harms_N


def _mixture(
    excess_N: Sequence[float], group: Sequence[int], extra: Sequence[int] = (), weight: float = 0.0
) -> Mixture:
    """Return the mean of a group, moved by ``weight`` towards the mean of ``extra``."""
    mixture = [0.0] * len(excess_N)
    for index in group:
        mixture[index] = (1 - weight) / len(group)
    for index in extra:
        mixture[index] += excess_N[index] * weight / len(extra)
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
