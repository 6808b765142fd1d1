"""Bulyan: select updates with Krum, then filter each coordinate among the selected ones.

Shape suffixes: N updates, P updates and reference vectors, L updates not yet selected.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from torchbft.tensors.aggregation.coordinate import ClosestToMedian
from torchbft.tensors.aggregation.gram import squared_distances
from torchbft.tensors.aggregation.rule import GramContext, Plan, PreAggregation
from torchbft.tensors.aggregation.span import krum_scores
from torchbft.tensors.exact import Float64s


class RepeatedKrum(PreAggregation):
    """The first step of ``Bulyan``, which selects n − 2f updates one at a time by Krum score."""

    name = "repeated_krum"

    def rows_after(self, n: int, f: int) -> int:
        """Return n − 2f."""
        return n - 2 * f

    def select(self, gram_PP: Float64s, *, n: int, f: int, refs: Mapping[str, int]) -> Float64s:
        """Return a one-hot row for each selected update, in input order."""
        distances_NN = squared_distances(gram_PP[:n, :n])
        left = list(range(n))
        while len(left) > 2 * f:
            among_LL = distances_NN[np.ix_(left, left)]
            scores = krum_scores(among_LL, max(1, len(left) - f - 2))
            totals = krum_scores(among_LL, len(left))
            left.pop(min(range(len(left)), key=lambda place: (scores[place], totals[place])))
        picked = sorted(set(range(n)) - set(left))
        return np.eye(len(gram_PP))[picked]


class Bulyan(ClosestToMedian):
    """Select n − 2f updates with Krum, then average the n − 4f values nearest to each median.

    F_k = Σ_{i∈S_k} x_ik/(n − 4f), where S_k holds the selected updates with the smallest
    |x_ik − median_k|.

    Krum selects one update at a time, scoring each of the r remaining ones by its max(1, r − f − 2)
    nearest neighbours. Mutual neighbours have equal scores. Such ties go to the smaller sum of
    squared distances to all r updates, and then to the lower index. No κ has been published.

    * Requires: n ≥ 4f + 3.
    * Cost: O(n²d + n log² n · d).
    * Source: El Mhamdi, Guerraoui and Rouault 2018, "The hidden vulnerability of distributed
      learning in Byzantium", section 4, with Krum as the base rule, θ = n − 2f and β = θ − 2f.
    """

    name = "bulyan"
    requirement = "n >= 4f + 3"

    def fits(self, n: int, f: int) -> bool:
        """Return whether n >= 4f + 3."""
        return n >= 4 * f + 3

    def count(self, m: int, f: int) -> int:
        """Return β = θ − 2f for θ = m selected updates."""
        return m - 2 * f

    def reads_gram(self, stages: tuple[PreAggregation, ...]) -> bool:
        """Return True: Krum needs the pairwise distances."""
        return True

    def plan(self, gram_TT: Float64s | None, case: GramContext) -> Plan:
        """Plan with the Krum selection as an extra pre-aggregation."""
        return super().plan(gram_TT, case._replace(stages=(*case.stages, RepeatedKrum())))
