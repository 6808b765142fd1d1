"""Evaluate an aggregation rule on candidate forged updates, as an adaptive attacker does.

The candidates lie on a line, base + t·push. The *harm* of a strength t is the distance of the
resulting aggregate from the honest mean.

Shapes: N honest peers, D parameters, S searched coordinates, R reference vectors (zero, then the
rule's history), T points that the rule sees (N, the attackers, R), K vectors that span those points
(N, base, push, R).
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
"""Coordinates used to search for a strength: cheap, yet enough for a rule's distances."""
DIGITS = 6
"""Two inputs count as equal if their normalized squared distances agree to this many digits."""
Harm = Callable[[float], float]
"""Maps a strength t to ‖rule(honest updates, copies of base + t·push) − μ‖, μ the honest mean."""


def subsample(rows_ND: Tensor) -> Tensor:
    """Return about ``SEARCH_COORDINATES`` evenly spaced coordinates of the updates (N, S)."""
    stride = max(1, rows_ND.shape[1] // SEARCH_COORDINATES)
    return rows_ND[:, ::stride].contiguous()


class StatefulRule:
    """A ``KnownRule`` that binds an aggregation rule to the run's f and to the rule's state."""

    def __init__(self, rule: Rule, f: int, state: RuleState | None = None) -> None:
        self.rule, self.f, self._state = rule, f, state or {}

    def __call__(self, updates_NS: Tensor) -> Tensor:
        """Aggregate updates, given either all coordinates or only the searched ones."""
        return self.rule(updates_NS, self.f, state=self.state(updates_NS.shape[1]), mode="fast")

    def state(self, columns: int) -> RuleState:
        """Return the rule's state, subsampled unless it already has ``columns`` coordinates."""
        return {
            name: vector_D if len(vector_D) == columns else subsample(vector_D[None])[0]
            for name, vector_D in self._state.items()
        }


def harm_along(
    rule: KnownRule, rows_NS: Tensor, attackers: int, base_S: Tensor, push_S: Tensor
) -> Harm:
    """Return the harm function of a line, computed from inner products if the rule allows it."""
    if isinstance(rule, StatefulRule) and isinstance(rule.rule.last, SpanRule):
        return harm_by_products(rule, rows_NS, attackers, base_S, push_S)
    return harm_by_running(rule, rows_NS, attackers, base_S, push_S)


def harm_by_running(
    rule: KnownRule, rows_NS: Tensor, attackers: int, base_S: Tensor, push_S: Tensor
) -> Harm:
    """Return a harm function that calls the rule on all updates for every strength."""
    mean_S, updates_NS = rows_NS.mean(dim=0), torch.cat([rows_NS, base_S.expand(attackers, -1)])

    def harm(strength: float) -> float:
        updates_NS[len(rows_NS) :] = base_S + strength * push_S
        return _finite(float(torch.linalg.vector_norm(rule(updates_NS) - mean_S)))

    return harm


def harm_by_products(
    known: StatefulRule, rows_NS: Tensor, attackers: int, base_S: Tensor, push_S: Tensor
) -> Harm:
    """Return a harm function that uses only inner products, for a ``SpanRule``.

    The aggregate of such a rule is a weighted sum of its inputs, whose inner products follow from
    those of the honest updates, base and push. They are centred where the rule would centre them,
    because that decides which updates it rejects as too large, and a search often ends at that
    boundary.
    """
    n, mean_S, rule = len(rows_NS), rows_NS.double().mean(dim=0), known.rule
    history = known.state(len(mean_S)).values()
    points_KS = torch.stack([*rows_NS, base_S, push_S, torch.zeros_like(base_S), *history]).double()
    centred = [index for index in range(len(points_KS)) if index != n + 1]  # not push
    points_KS[centred] -= mean_S
    gram_KK = (points_KS @ points_KS.t()).cpu().numpy()
    points_TK = np.eye(len(gram_KK))[[*range(n), *([n] * attackers), *range(n + 2, len(gram_KK))]]
    assert isinstance(rule.last, SpanRule)
    last = _CachedSpanRule(rule.last)
    case = GramContext(n + attackers, known.f, rule.stages, (ZERO, *rule.init(1)))
    reads_gram, half = rule.last.reads_gram(rule.stages), min(n, case.n // 2)
    rule.check(n=case.n, f=case.f)

    def harm(strength: float) -> float:
        points_TK[n : n + attackers, n + 1] = strength
        forged_S = base_S + strength * push_S
        centre_S = median_of_three(torch.stack([rows_NS[0], [*rows_NS, forged_S][half], forged_S]))
        shift_S = centre_S.double() - mean_S
        crossed_T = points_TK @ (points_KS @ shift_S).cpu().numpy()
        gram_TT = points_TK @ gram_KK @ points_TK.T - (crossed_T[:, None] + crossed_T)
        gram_TT += float(shift_S @ shift_S)
        plan = last.plan(gram_TT if reads_gram else None, case)
        assert plan.mixing_MT is not None
        weights_K = plan.mixing_MT[0] @ points_TK  # the weights sum to 1, so μ cancels
        return _finite(math.sqrt(max(0.0, float(weights_K @ gram_KK @ weights_K))))

    return harm


class _CachedSpanRule(SpanRule):
    """Caches a rule's selection by pairwise distances.

    When a pre-aggregation stage scales or clips updates, many strengths lead to the same input.
    """

    def __init__(self, rule: SpanRule) -> None:
        self._rule, self._selections = rule, dict[bytes, Float64s]()

    def plan(self, gram_TT: Float64s | None, case: GramContext) -> Plan:
        """Return the wrapped rule's plan, using the cached selection where possible."""
        return self._rule.plan(None, case) if gram_TT is None else super().plan(gram_TT, case)

    def select(self, gram_PP: Float64s, *, n: int, f: int, refs: Mapping[str, int]) -> Float64s:
        """Return the wrapped rule's selection, computing it once per distinct input."""
        distances_PP = squared_distances(gram_PP)
        key = np.round(distances_PP / distances_PP.max(), DIGITS).tobytes()
        if key not in self._selections:
            self._selections[key] = self._rule.select(gram_PP, n=n, f=f, refs=refs)
        return self._selections[key]


def _finite(distance: float) -> float:
    return distance if math.isfinite(distance) else 0.0
