"""Tune one machine, and find how long it needs for a given loss."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import pairwise

from parts.learning.runs import Trial, train
from support.results import Results

MAX_DOUBLINGS = 4


def losses(results: Results, trials: Sequence[Trial]) -> list[float]:
    """Return each trial's final loss, which is infinite if it diverged."""
    found = results.map(train, [(trial,) for trial in trials])
    return [math.inf if each["loss"] is None else each["loss"] for each in found]


def tuned(results: Results, trial: Trial) -> Trial:
    """Double or halve the learning rate until neither helps."""
    for _ in range(MAX_DOUBLINGS):
        tried = [replace(trial, learning_rate=trial.learning_rate * x) for x in (1, 0.5, 2)]
        found = losses(results, tried)
        best = tried[found.index(min(found))]
        if best == trial:
            break
        trial = best
    return trial


def equivalent_steps(loss: float | None, alone: Mapping[int, float | None]) -> tuple[float, str]:
    """Return the steps that one machine needs for ``loss``, and how they were estimated.

    The loss is taken to be linear in log steps between two runs. A run that is no better than a
    shorter one is ignored.

    Args:
        loss: A final loss, or None after divergence.
        alone: One machine's final loss, by steps. At least two of them must fall.
    """
    if loss is None:
        return 0.0, "diverged"
    points: list[tuple[int, float]] = []
    for steps, reached in sorted(alone.items()):
        if reached is not None and (not points or reached < points[-1][1]):
            points.append((steps, reached))
    for (short, high), (long, low) in pairwise(points):
        if loss >= low:
            estimate = short * (long / short) ** ((high - loss) / (high - low))
            return estimate, "interpolated" if loss <= high else "extrapolated"
    return points[-1][0], "lower bound"
