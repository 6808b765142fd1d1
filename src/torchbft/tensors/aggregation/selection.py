"""Span rules that select or weight a subset of the updates by diameter, covariance or norm.

Shape suffixes: N updates, P updates and reference vectors, S subsets, K remaining updates.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from itertools import combinations
from math import comb

import numpy as np

from torchbft.primitives.errors import PreconditionError
from torchbft.tensors.aggregation.gram import squared_distances, squared_distances_from
from torchbft.tensors.aggregation.rule import ZERO
from torchbft.tensors.aggregation.span import SpanRule, distances_to, equal_weights
from torchbft.tensors.aggregation.spectrum import gram_about, min_spread_subset, top_eigenpairs
from torchbft.tensors.aggregation.vertex_cover import first_independent_set, has_cover
from torchbft.tensors.exact import Float64s, sqrt, sum_in_order

MAX_SMEA_SETS = 1 << 16
"""Most subsets that SMEA searches, which takes a few seconds. n = 20, f = 5 has 15,504."""
MAX_EXHAUSTIVE_SETS = 1 << 12
"""Most subsets that MinCovariance searches. Every round waits for it, so it takes milliseconds."""


def nearest(distances_N: list[float], count: int) -> list[int]:
    """Return the indices of the ``count`` smallest distances. Ties go to the lower index."""
    return sorted(range(len(distances_N)), key=distances_N.__getitem__)[:count]


class MDA(SpanRule):
    """Minimum diameter averaging: the mean of the n − f updates with the smallest diameter.

    S* ∈ argmin over |S| = n − f of max_{i,j∈S} ‖x_i − x_j‖. The paper leaves ties open; here they
    go to the subset with the lowest indices. A vertex-cover search finds the exact subset without
    enumerating all of them.

    * Requires: 2f < n.
    * Cost: O(n²d + 1.47^f).
    * Guarantee: κ = 8f²/(n − f).
    * Source: El Mhamdi, Guerraoui and Rouault 2018, "The hidden vulnerability of distributed
      learning in Byzantium", section 2.3.1, where it is called Brute, and Rousseeuw 1985.
    """

    name = "mda"

    def kappa(self, n: int, f: int) -> float:
        """Return 8f²/(n − f).

        The selected and the honest subset overlap and differ in at most f updates, so their means
        are at most 2f/(n − f) diameters apart, and diameter² ≤ 2(n − f)·variance.
        """
        return 8 * f * f / (n - f)

    def select(self, gram_PP: Float64s, *, n: int, f: int, refs: Mapping[str, int]) -> Float64s:
        """Give equal weights to the subset with the smallest diameter."""
        distances_NN = squared_distances(gram_PP[:n, :n])
        levels = sorted(set(distances_NN.flatten().tolist()))
        everyone = (1 << n) - 1
        low = 0
        high = len(levels) - 1
        while low < high:
            middle = (low + high) >> 1
            if has_cover(_conflict_graph(distances_NN, levels[middle]), everyone, f):
                high = middle
            else:
                low = middle + 1
        chosen = first_independent_set(_conflict_graph(distances_NN, levels[low]), f)
        return equal_weights(chosen[: n - f], len(gram_PP))


def _conflict_graph(distances_NN: Float64s, level: float) -> list[int]:
    """Return, for each update, a bitmask of the updates that are farther away than ``level``."""
    return [
        sum(1 << column for column in np.flatnonzero(row_N > level).tolist())
        for row_N in distances_NN
    ]


class SMEA(SpanRule):
    """Smallest maximum eigenvalue averaging: the mean of the n − f updates that vary least.

    S* ∈ argmin over |S| = n − f of λ_max(Σ_{i∈S} (x_i − x̄_S)(x_i − x̄_S)ᵀ/|S|). Ties go to the
    lowest indices. ByzFL estimates λ_max with a single power iteration, and so often selects a
    different subset.

    * Requires: 2f < n and C(n, f) ≤ 2^16 subsets.
    * Cost: O(n²d + subsets·n³).
    * Guarantee: κ = 4f/(n − 2f).
    * Source: Allouah et al. 2023, "On the privacy-robustness-utility trilemma in distributed
      learning", with the equation as stated in ByzFL 0.0.11 (``SMEA``, steps 1 to 5).
    """

    name = "smea"
    requirement = f"2f < n and comb(n, f) <= {MAX_SMEA_SETS}"

    def fits(self, n: int, f: int) -> bool:
        """Return whether 2f < n and there are few enough subsets to search."""
        return 2 * f < n and comb(n, f) <= MAX_SMEA_SETS

    def kappa(self, n: int, f: int) -> float:
        """Return 4f/(n − 2f).

        Dropping f of n − f updates moves their mean by at most √(f/(n − 2f)·λ_max). So the selected
        mean and the honest mean are both within that distance of the mean of their common updates.
        """
        return 4 * f / (n - 2 * f)

    def select(self, gram_PP: Float64s, *, n: int, f: int, refs: Mapping[str, int]) -> Float64s:
        """Give equal weights to the subset whose covariance has the smallest top eigenvalue."""
        sets_SN = _subsets(n, f, f)
        best, _ = min_spread_subset(gram_PP[:n, :n], sets_SN)
        return _mean_of(sets_SN[best], len(gram_PP))


class MinCovariance(SpanRule):
    """Minimum covariance: the mean of the subset of at least n − f updates that varies least.

    S* ∈ argmin over |S| ≥ n − f of λ_max of the covariance of S. Unlike ``SMEA``, it drops no
    update unless that reduces λ_max.

    With more than 2^12 subsets (from n = 16 at f = ⌊(n − 1)/3⌋) the search is greedy. It drops f
    updates one at a time, each time the one that reduces λ_max most, and takes the best of the
    resulting f + 1 subsets.

    * Requires: 2f < n.
    * Cost: O(n²d + subsets·n³), or O(n²d + f·n⁴) above 2^12 subsets.
    * Guarantee: κ = 4f/(n − 2f) up to 2^12 subsets, none above.
    * Source: Allouah et al. 2023, "On the privacy-robustness-utility trilemma in distributed
      learning" (SMEA). Larger subsets and the greedy search are specific to torchbft.
    """

    name = "min_covariance"

    def kappa(self, n: int, f: int) -> float | None:
        """Return 4f/(n − 2f) if the search is exhaustive, and None otherwise.

        The proof for ``SMEA`` applies: the selected subset varies no more than the honest one, and
        shares at least n − 2f updates with it.
        """
        return 4 * f / (n - 2 * f) if _is_exhaustive(n, f) else None

    def select(self, gram_PP: Float64s, *, n: int, f: int, refs: Mapping[str, int]) -> Float64s:
        """Give equal weights to the subset whose covariance has the smallest top eigenvalue."""
        gram_NN = gram_PP[:n, :n]
        if not _is_exhaustive(n, f):
            return _mean_of(_greedy_subset(gram_NN, f), len(gram_PP))
        sets_SN = _subsets(n, 0, f)
        return _mean_of(sets_SN[min_spread_subset(gram_NN, sets_SN)[0]], len(gram_PP))


def _is_exhaustive(n: int, f: int) -> bool:
    return sum(comb(n, dropped) for dropped in range(f + 1)) <= MAX_EXHAUSTIVE_SETS


@lru_cache(maxsize=4)
def _subsets(n: int, min_dropped: int, max_dropped: int) -> Float64s:
    """Return a 0/1 row for each subset in the size range: largest first, then by lowest indices."""
    chosen = [
        kept
        for dropped in range(min_dropped, max_dropped + 1)
        for kept in combinations(range(n), n - dropped)
    ]
    sets_SN = np.zeros((len(chosen), n))
    for members_N, kept in zip(sets_SN, chosen, strict=True):
        members_N[list(kept)] = 1.0
    sets_SN.setflags(write=False)
    return sets_SN


def _greedy_subset(gram_NN: Float64s, f: int) -> Float64s:
    """Drop f updates greedily, and return the 0/1 row of the best subset on the way."""
    kept_N = best_N = np.ones(len(gram_NN))
    least = min_spread_subset(gram_NN, kept_N[None])[1]
    for _ in range(f):
        without_KN = kept_N - np.eye(len(kept_N))[kept_N > 0.0]
        index, spread = min_spread_subset(gram_NN, without_KN)
        kept_N = without_KN[index]
        if spread < least:
            best_N = kept_N
            least = spread
    return best_N


def _mean_of(members_N: Float64s, size: int) -> Float64s:
    return equal_weights(np.flatnonzero(members_N).tolist(), size)


class CGE(SpanRule):
    """Comparative gradient elimination: the mean of the n − f updates with the smallest norms.

    Ties go to the lower index. It has no κ: it protects only if the honest updates nearly agree
    (2f-redundancy).

    * Requires: 2f < n.
    * Cost: O(nd).
    * Source: Liu, Gupta and Vaidya 2021, "Approximate Byzantine fault-tolerance in distributed
      optimization" (PODC), section 4.2, equation 23, with the mean instead of the sum.
    """

    name = "cge"
    pairwise = False

    def select(self, gram_PP: Float64s, *, n: int, f: int, refs: Mapping[str, int]) -> Float64s:
        """Give equal weights to the n − f updates with the smallest norms."""
        lengths_N = squared_distances_from(gram_PP, refs[ZERO], n)
        return equal_weights(nearest(lengths_N, n - f), len(gram_PP))


class FABA(SpanRule):
    """Drop the update farthest from the current mean, f times, and average the rest.

    Each step removes argmax_{i∈S} ‖x_i − x̄_S‖ from S. In a tie, the higher index is dropped. No κ
    has been published.

    * Requires: 2f < n.
    * Cost: O(n²d).
    * Source: Xia et al. 2019, "FABA: an algorithm for fast aggregation against Byzantine attacks in
      distributed neural networks", algorithm 1.
    """

    name = "faba"

    def select(self, gram_PP: Float64s, *, n: int, f: int, refs: Mapping[str, int]) -> Float64s:
        """Give equal weights to the updates that remain."""
        left = list(range(n))
        for _ in range(f):
            distances = distances_to(gram_PP, equal_weights(left, len(gram_PP))).tolist()
            left.remove(max(reversed(left), key=distances.__getitem__))
        return equal_weights(left, len(gram_PP))


class NNA(SpanRule):
    """Nearest-neighbour averaging (MoNNA): the mean of the n − f updates nearest to the caller's.

    Pass the caller's own vector with each call: ``rule(updates, f, state={"own": own_D})``. To have
    it averaged in, include it in the updates too. Ties go to the lower index. Each peer gets a
    different result, so a run with one agreed model cannot use this rule.

    * Requires: 2f < n.
    * Cost: O(nd).
    * Source: Farhadkhani et al. 2023, "Robust collaborative learning with linear gradient
      overhead", with the equation as stated in ByzFL 0.0.11 (``MoNNA``).
    """

    name = "nna"
    pairwise = False
    inputs = ("own",)

    def select(self, gram_PP: Float64s, *, n: int, f: int, refs: Mapping[str, int]) -> Float64s:
        """Give equal weights to the n − f updates nearest to ``own``."""
        distances_N = squared_distances_from(gram_PP, refs["own"], n)
        return equal_weights(nearest(distances_N, n - f), len(gram_PP))


class DnC(SpanRule):
    """Divide and conquer: drop the ⌈c·f⌉ updates that stand out most along the top direction.

    score_i = ⟨x_i − x̄, v⟩², where v is the top right singular vector of the centred updates. The
    result is the mean of the remaining updates. In a tie, the higher index is dropped. No κ has
    been published.

    The paper repeats this on random samples of 10,000 coordinates. With the Gram matrix it is just
    as cheap to use all coordinates, so there is one iteration and no sampling.

    * Requires: 2f < n and ⌈c·f⌉ < n.
    * Cost: O(n²d).
    * Source: Shejwalkar and Houmansadr 2021, "Manipulating the Byzantine", algorithm 2.

    Args:
        c: How many updates to drop per attacker, in (0, 2].

    Raises:
        PreconditionError: ``c`` is out of range.
    """

    name = "dnc"
    requirement = "2f < n and ⌈c·f⌉ < n"

    def __init__(self, c: float = 1.0) -> None:
        if not 0.0 < c <= 2.0:
            raise PreconditionError(
                f"dnc requires 0 < c <= 2, got {c}", code="invalid-rule-parameter"
            )
        self.c = c

    def fits(self, n: int, f: int) -> bool:
        """Return whether 2f < n and at least one update remains."""
        return 2 * f < n and self._removed(f) < n

    def _removed(self, f: int) -> int:
        return int(np.ceil(self.c * f))

    def select(self, gram_PP: Float64s, *, n: int, f: int, refs: Mapping[str, int]) -> Float64s:
        """Give equal weights to the updates that remain."""
        centred_NN = gram_about(gram_PP[:n, :n], np.full(n, 1.0 / n))
        scores_N = np.square(top_eigenpairs(centred_NN[None])[1][0])
        return equal_weights(nearest(scores_N.tolist(), n - self._removed(f)), len(gram_PP))


class CAF(SpanRule):
    """Covariance bound-agnostic filter: down-weight outliers along the top direction.

    Start with weights c_i = 1. Let μ be the weighted mean, v the top eigenvector of the weighted
    covariance, and τ_i = ⟨v, x_i − μ⟩². While Σ c_i > n − 2f, set c_i ← c_i·(1 − τ_i/max τ), taking
    the maximum over the updates with c_i > 0. The result is the μ whose covariance had the smallest
    top eigenvalue. With f = 0 it is the mean.

    * Requires: 2f < n.
    * Cost: O(n²d + f·n³).
    * Guarantee: κ = O(f/n) with respect to the spectral norm, for n ≥ (2 + η)f.
    * Source: Allouah et al. 2025, "Towards trustworthy federated learning with untrusted
      participants", algorithm 2.
    """

    name = "caf"

    def select(self, gram_PP: Float64s, *, n: int, f: int, refs: Mapping[str, int]) -> Float64s:
        """Return the normalised weights of the best iteration."""
        best_N = counts_N = np.ones(n)
        least = np.inf
        # each iteration zeroes at least one weight
        while float(sum_in_order(counts_N)) > n - 2 * f:
            weights_N = counts_N / sum_in_order(counts_N)
            centred_NN = gram_about(gram_PP[:n, :n], weights_N)
            roots_N = sqrt(weights_N)
            scaled_NN = centred_NN * (roots_N[:, None] * roots_N)
            (value,), (vector_N,) = top_eigenpairs(scaled_NN[None])
            if value < least:
                best_N = counts_N
                least = value
            squares_N = np.square(sum_in_order(centred_NN * (roots_N * vector_N)))
            squares_N[counts_N == 0.0] = 0.0
            if float(squares_N.max()) == 0.0:
                break
            counts_N = counts_N * (1.0 - squares_N / squares_N.max())
        weights_P = np.zeros(len(gram_PP))
        weights_P[:n] = best_N / sum_in_order(best_N)
        return weights_P
