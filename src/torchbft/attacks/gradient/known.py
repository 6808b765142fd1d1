"""The swarm's rule in a liar's hands: run on a guess of all updates, or followed along a line.

Shapes: N honest peers, D parameters, S searched coordinates, R references (zero, then history),
T points of the rule (N, the liars, R), K points behind them (N, two vectors of the line, R).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping

import numpy as np
import torch
from torch import Tensor

from torchbft.attacks.gradient.view import KnownRule
from torchbft.tensors.aggregation import Plan, Rule, RuleState, SpanRule
from torchbft.tensors.aggregation.gram import median_of_three, squared_distances
from torchbft.tensors.aggregation.rule import ZERO, GramContext
from torchbft.tensors.exact import Float64s

SEARCH_COORDINATES = 4096
"""Coordinates on which a strength is searched: enough for the distances of a rule, cheap."""
DIGITS = 6
"""Of squared distances, relative to the largest, up to which rows are the same."""
Harm = Callable[[float], float]
"""From a strength t to ‖rule(honest rows, copies of base + t·push) − μ‖, μ the honest mean."""


def searched(rows_ND: Tensor) -> Tensor:
    """At most some SEARCH_COORDINATES of the coordinates, evenly spaced (N, S)."""
    stride = max(1, rows_ND.shape[1] // SEARCH_COORDINATES)
    return rows_ND[:, ::stride].contiguous()


class StatefulRule:
    """A rule with what the swarm tells it: f and its history. A ``KnownRule``."""

    def __init__(self, rule: Rule, f: int, state: RuleState | None = None) -> None:
        self.rule, self.f, self._state = rule, f, state or {}

    def __call__(self, updates_NS: Tensor) -> Tensor:
        """The aggregate of all updates (N, D), or of those coordinates that are searched."""
        return self.rule(updates_NS, self.f, state=self.state(updates_NS.shape[1]), mode="fast")

    def state(self, columns: int) -> RuleState:
        """The history on all coordinates, or on those that are searched."""
        return {
            name: vector_D if len(vector_D) == columns else searched(vector_D[None])[0]
            for name, vector_D in self._state.items()
        }


def harm_along(
    rule: KnownRule, rows_NS: Tensor, liars: int, base_S: Tensor, push_S: Tensor
) -> Harm:
    """How far lies on a line move a rule: from inner products where they are enough."""
    if isinstance(rule, StatefulRule) and isinstance(rule.rule.last, SpanRule):
        return by_products(rule, rows_NS, liars, base_S, push_S)
    return by_running(rule, rows_NS, liars, base_S, push_S)


def by_running(
    rule: KnownRule, rows_NS: Tensor, liars: int, base_S: Tensor, push_S: Tensor
) -> Harm:
    """Run the rule on all updates for every strength."""
    mean_S, updates_NS = rows_NS.mean(dim=0), torch.cat([rows_NS, base_S.expand(liars, -1)])

    def harm(strength: float) -> float:
        updates_NS[len(rows_NS) :] = base_S + strength * push_S
        return _finite(float(torch.linalg.vector_norm(rule(updates_NS) - mean_S)))

    return harm


def by_products(
    known: StatefulRule, rows_NS: Tensor, liars: int, base_S: Tensor, push_S: Tensor
) -> Harm:
    """The same without the vectors, for a rule whose aggregate is a weighted sum of its points.

    Their inner products follow from those of the honest rows and the two vectors of the line. They
    are taken about the centre that the rule takes, since that decides which rows are too long for
    it, and a search often ends there.
    """
    n, mean_S, rule = len(rows_NS), rows_NS.double().mean(dim=0), known.rule
    history = known.state(len(mean_S)).values()
    points_KS = torch.stack([*rows_NS, base_S, push_S, torch.zeros_like(base_S), *history]).double()
    places = [place for place in range(len(points_KS)) if place != n + 1]  # push has none
    points_KS[places] -= mean_S
    gram_KK = (points_KS @ points_KS.t()).cpu().numpy()
    points_TK = np.eye(len(gram_KK))[[*range(n), *([n] * liars), *range(n + 2, len(gram_KK))]]
    assert isinstance(rule.last, SpanRule)
    last = _Remembering(rule.last)
    case = GramContext(n + liars, known.f, rule.stages, (ZERO, *rule.init(1)))
    reads, half = rule.last.reads_gram(rule.stages), min(n, case.n // 2)
    rule.check(n=case.n, f=case.f)

    def harm(strength: float) -> float:
        points_TK[n : n + liars, n + 1] = strength
        lie_S = base_S + strength * push_S
        centre_S = median_of_three(torch.stack([rows_NS[0], [*rows_NS, lie_S][half], lie_S]))
        shift_S = centre_S.double() - mean_S
        crossed_T = points_TK @ (points_KS @ shift_S).cpu().numpy()
        gram_TT = points_TK @ gram_KK @ points_TK.T - (crossed_T[:, None] + crossed_T)
        gram_TT += float(shift_S @ shift_S)
        plan = last.plan(gram_TT if reads else None, case)
        assert plan.mixing_MT is not None
        weights_K = plan.mixing_MT[0] @ points_TK  # of sum 1, so that μ falls out
        return _finite(math.sqrt(max(0.0, float(weights_K @ gram_KK @ weights_K))))

    return harm


class _Remembering(SpanRule):
    """A rule that need not choose twice for the same rows: where stages scale or clip them, lies
    of another length are no others."""

    def __init__(self, rule: SpanRule) -> None:
        self._rule, self._chosen = rule, dict[bytes, Float64s]()

    def plan(self, gram_TT: Float64s | None, case: GramContext) -> Plan:
        return self._rule.plan(None, case) if gram_TT is None else super().plan(gram_TT, case)

    def select(self, gram_PP: Float64s, *, n: int, f: int, refs: Mapping[str, int]) -> Float64s:
        distances_PP = squared_distances(gram_PP)
        key = np.round(distances_PP / distances_PP.max(), DIGITS).tobytes()
        if key not in self._chosen:
            self._chosen[key] = self._rule.select(gram_PP, n=n, f=f, refs=refs)
        return self._chosen[key]


def _finite(distance: float) -> float:
    return distance if math.isfinite(distance) else 0.0
