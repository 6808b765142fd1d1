"""How strong a lie harms a known rule most: searches over one number, with the rule run each time.

Shapes: N honest peers, D parameters, S searched coordinates.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache

import torch
from torch import Tensor

from torchbft.attacks.gradient.known import harm_along, searched
from torchbft.attacks.gradient.view import KnownRule
from torchbft.primitives.errors import PreconditionError

LARGEST = 16.0
"""End of the search: under a plain mean the distance grows without end."""
GRID_POINTS = 7
"""The grid 16, 8, ... 0.25: of lies that are honest at strength 0."""
REFINEMENTS = (6, 4)
"""Points tried around the best so far, twice: to 1/12 of itself. No smooth peak is assumed, since
a rule that refuses rows has a cliff just behind it. A run of a rule costs milliseconds, and the
swarm waits for the liar."""
LINE_STEPS, LINE_DELTA, LINE_RATIO = 20, 10.0, 0.8
"""Of ``line``: ByzFL's defaults."""


def strongest(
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
    """The strength t that maximises ‖rule(honest rows, f copies of base + t·push) − μ‖.

    search: ``"grid"`` looks at ±(0, 16] (``signs``) with ``points`` + 10 runs of the rule a sign;
    ``"line"`` is ByzFL's, of 20 runs, without a bound, of the last sign alone.
    """
    base_S, push_S = searched(torch.stack([base_D, push_D]))
    harm = cache(harm_along(rule, searched(rows_ND), f, base_S, push_S))
    if search == "line":
        return signs[-1] * line(lambda strength: harm(signs[-1] * strength))
    if search != "grid":
        message = f'search must be "grid" or "line", got {search[:40]!r}'
        raise PreconditionError(message, code="invalid-attack-option")
    return max((peak(harm, sign, points) for sign in signs), key=harm)


def peak(harm: Callable[[float], float], sign: float, points: int = GRID_POINTS) -> float:
    """The strength of one sign with the greatest harm on a doubling grid, then on two finer."""
    best = max((sign * LARGEST * 0.5**i for i in range(points)), key=harm)
    reach = 0.5
    for parts in REFINEMENTS:
        steps = [1.0 + reach * (2 * i / parts - 1.0) for i in range(parts + 1)]
        candidates = [max(-LARGEST, min(LARGEST, best * step)) for step in steps]
        best, reach = max([best, *candidates], key=harm), 2.0 * reach / parts
    return best


def line(harm: Callable[[float], float]) -> float:
    """The search of ByzFL's optimal attacks (González et al. 2025): steps up from 0 that double
    while they help, then shrink by 0.8 each, in 20 runs."""
    best, delta, growing = 0.0, LINE_DELTA, True
    for _ in range(LINE_STEPS - 1):
        helps = harm(best + delta) > harm(best)
        growing = growing and helps
        best += delta if helps else 0.0
        delta *= 2.0 if growing else LINE_RATIO
    return best
