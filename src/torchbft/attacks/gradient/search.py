"""One-dimensional searches for the attack strength that harms a known rule most.

Shapes: N honest peers, D parameters, S searched coordinates.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache

import torch
from torch import Tensor

from torchbft.attacks.gradient.known import harm_along, subsample
from torchbft.attacks.gradient.view import KnownRule
from torchbft.primitives.errors import PreconditionError

MAX_STRENGTH = 16.0
"""Upper bound of the grid search. Under a plain mean the harm is unbounded."""
GRID_POINTS = 7
"""Size of the grid 16, 8, ..., 0.25, for attacks that are honest at strength 0."""
REFINEMENTS = (6, 4)
"""Intervals in each of the two refinements around the best point, for a resolution of 1/12 of it.
The peak need not be smooth: a rule that rejects updates has a cliff right after it. The counts are
small because a call of the rule costs milliseconds while the other peers wait."""
LINE_STEPS, LINE_DELTA, LINE_RATIO = 20, 10.0, 0.8
"""ByzFL's defaults for the line search."""


def strongest_strength(
    rows_ND: Tensor,
    f: int,
    rule: KnownRule,
    *,
    base_D: Tensor,
    push_D: Tensor,
    search: str,
    signs: tuple[float, ...],
    points: int = GRID_POINTS,
) -> float:
    """Return the strength t that maximizes ‖rule(honest updates, f copies of base + t·push) − μ‖.

    Args:
        rows_ND: The honest updates.
        f: The number of attackers.
        rule: The aggregation rule.
        base_D: The forged update at strength 0.
        push_D: The change of the forged update per unit of strength.
        search: ``"grid"`` searches (0, 16] with ``points`` + 10 calls of the rule per sign.
            ``"line"`` is ByzFL's unbounded search with 20 calls, for the last sign only.
        signs: The signs of t to try.
        points: The size of the initial grid.

    Raises:
        PreconditionError: If ``search`` is unknown.
    """
    base_S, push_S = subsample(torch.stack([base_D, push_D]))
    harm = cache(harm_along(rule, subsample(rows_ND), f, base_S, push_S))
    if search == "line":
        return signs[-1] * line_search(lambda strength: harm(signs[-1] * strength))
    if search != "grid":
        message = f'search must be "grid" or "line", got {search[:40]!r}'
        raise PreconditionError(message, code="invalid-attack-option")
    return max((grid_search(harm, sign, points) for sign in signs), key=harm)


def grid_search(harm: Callable[[float], float], sign: float, points: int = GRID_POINTS) -> float:
    """Return the most harmful strength of one sign, from a doubling grid and two refinements."""
    best = max((sign * MAX_STRENGTH * 0.5**i for i in range(points)), key=harm)
    radius = 0.5
    for parts in REFINEMENTS:
        steps = [1.0 + radius * (2 * i / parts - 1.0) for i in range(parts + 1)]
        candidates = [max(-MAX_STRENGTH, min(MAX_STRENGTH, best * step)) for step in steps]
        best, radius = max([best, *candidates], key=harm), 2.0 * radius / parts
    return best


def line_search(harm: Callable[[float], float]) -> float:
    """Return the strength that ByzFL's optimal attacks find (González et al. 2025).

    Starting from 0, the step doubles while it increases the harm, and then shrinks by a factor of
    0.8 each time, for 20 evaluations in total.
    """
    best, delta, growing = 0.0, LINE_DELTA, True
    for _ in range(LINE_STEPS - 1):
        improves = harm(best + delta) > harm(best)
        growing = growing and improves
        best += delta if improves else 0.0
        delta *= 2.0 if growing else LINE_RATIO
    return best
