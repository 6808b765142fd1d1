"""Span rules that choose rows, or weigh them, as a group: by diameter, by spread, by length.

All need 2f < n unless they say otherwise, and read the Gram matrix only.

Shapes: N contributions, P rows and references, S sets of rows, K rows that are left.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from itertools import combinations
from math import comb

import numpy as np

from torchbft.primitives.errors import PreconditionError
from torchbft.tensors.aggregation.gram import squared_distances, squares_from
from torchbft.tensors.aggregation.rule import ZERO
from torchbft.tensors.aggregation.span import SpanRule, distances_to, equal_weights
from torchbft.tensors.aggregation.spectrum import gram_about, least_spread, top_eigenpairs
from torchbft.tensors.aggregation.vertex_cover import cover_fits, first_without_conflict
from torchbft.tensors.exact import Float64s, sqrt, sum_in_order

MOST_SETS = 1 << 16
"""Sets of rows that SMEA looks at: some seconds. n=20, f=5 has 15504."""
MOST_COMPARED = 1 << 12
"""Sets that MinCovariance compares: some milliseconds, since each round of a run waits for them."""


def nearest(distances_N: list[float], count: int) -> list[int]:
    """Return the rows of the ``count`` least distances; ties go to the first row."""
    return sorted(range(len(distances_N)), key=distances_N.__getitem__)[:count]


class MDA(SpanRule):
    """Minimum diameter averaging: the mean of the n − f rows whose largest distance is least.

    S* ∈ argmin over |S| = n − f of max_{i,j∈S} ‖x_i − x_j‖. Of several such sets the one of the
    lowest rows is taken: the paper leaves the choice open. Need 2f < n. Cost O(n²d + 1.47^f).
    A vertex cover finds the exact set without trying all n over f.
    Proven: κ = 8f²/(n − f). Both sets share a row and differ in f at most, so that their means are
    2f/(n−f) diameters apart, and diameter² <= 2(n−f)·variance.
    Source: after El Mhamdi, Guerraoui and Rouault 2018, "The hidden vulnerability of distributed
    learning in Byzantium", section 2.3.1, where it is called Brute, and Rousseeuw 1985.
    """

    name = "mda"

    def kappa(self, n: int, f: int) -> float:
        """8f²/(n − f)."""
        return 8 * f * f / (n - f)

    def select(self, gram_PP: Float64s, *, n: int, f: int, refs: Mapping[str, int]) -> Float64s:
        """Return equal weights for the chosen set."""
        distances_NN = squared_distances(gram_PP[:n, :n])
        levels, everyone = sorted(set(distances_NN.flatten().tolist())), (1 << n) - 1
        low, high = 0, len(levels) - 1
        while low < high:
            middle = (low + high) >> 1
            if cover_fits(_beyond(distances_NN, levels[middle]), everyone, f):
                high = middle
            else:
                low = middle + 1
        chosen = first_without_conflict(_beyond(distances_NN, levels[low]), f)
        return equal_weights(chosen[: n - f], len(gram_PP))


def _beyond(distances_NN: Float64s, level: float) -> list[int]:
    """Return for each row, as bits, the rows that lie farther from it than the level."""
    return [
        sum(1 << column for column in np.flatnonzero(row_N > level).tolist())
        for row_N in distances_NN
    ]


class SMEA(SpanRule):
    """Smallest maximum eigenvalue averaging: the mean of the n − f rows that spread least.

    S* ∈ argmin over |S| = n − f of λ_max(Σ_{i∈S} (x_i − x̄_S)(x_i − x̄_S)ᵀ/|S|);
    ties go to the lowest rows. ByzFL estimates λ_max by one power step and often takes another set.
    Need 2f < n and no more than 2^16 sets (n over f). Cost O(n²d + sets·n³).
    Proven: κ = 4f/(n−2f). Either mean is at most √(f/(n−2f)·λ_max) from the mean of the rows that
    both sets share, since leaving out f rows of n − f moves a mean no farther.
    Source: after Allouah et al. 2023, "On the privacy-robustness-utility trilemma in distributed
    learning", with the equation as ByzFL 0.0.11 states it (``SMEA``, steps 1 to 5).
    """

    name = "smea"
    requirement = f"2f < n and comb(n, f) <= {MOST_SETS}"

    def fits(self, n: int, f: int) -> bool:
        """2f < n, and the sets can be looked at."""
        return 2 * f < n and comb(n, f) <= MOST_SETS

    def kappa(self, n: int, f: int) -> float:
        """4f/(n−2f)."""
        return 4 * f / (n - 2 * f)

    def select(self, gram_PP: Float64s, *, n: int, f: int, refs: Mapping[str, int]) -> Float64s:
        """Return equal weights for the chosen set."""
        sets_SN = _sets(n, f, f)
        best, _ = least_spread(gram_PP[:n, :n], sets_SN)
        return _mean_of(sets_SN[best], len(gram_PP))


class MinCovariance(SpanRule):
    """Minimum covariance: the mean of those rows, n − f or more, that spread least.

    S* ∈ argmin over |S| >= n − f of λ_max of the covariance of S. Unlike ``smea`` it leaves nobody
    out where that would not lessen the spread. Beyond 2^12 sets, from n = 16 on at f = ⌊(n−1)/3⌋,
    they are not all compared: one row after another goes, f times, each time the one without which
    the rest spreads least, and the best of these f + 1 sets counts. Need 2f < n.
    Cost O(n²d + sets·n³), beyond 2^12 sets O(n²d + f·n⁴).
    Proven: κ = 4f/(n−2f) where all sets are compared, none beyond. As for ``smea``: the chosen set
    spreads no more than the honest one, and has n − 2f rows or more in common with it.
    Source: after Allouah et al. 2023, "On the privacy-robustness-utility trilemma in distributed
    learning" (SMEA); sets of more than n − f rows, and what is done beyond 2^12, are ours.
    """

    name = "min_covariance"

    def kappa(self, n: int, f: int) -> float | None:
        """4f/(n−2f) where all sets are compared."""
        return 4 * f / (n - 2 * f) if _compares_all(n, f) else None

    def select(self, gram_PP: Float64s, *, n: int, f: int, refs: Mapping[str, int]) -> Float64s:
        """Return equal weights for the chosen set."""
        gram_NN = gram_PP[:n, :n]
        if not _compares_all(n, f):
            return _mean_of(_one_by_one(gram_NN, f), len(gram_PP))
        sets_SN = _sets(n, 0, f)
        return _mean_of(sets_SN[least_spread(gram_NN, sets_SN)[0]], len(gram_PP))


def _compares_all(n: int, f: int) -> bool:
    return sum(comb(n, left_out) for left_out in range(f + 1)) <= MOST_COMPARED


@lru_cache(maxsize=4)
def _sets(n: int, fewest: int, most: int) -> Float64s:
    """Return every set that leaves out between ``fewest`` and ``most`` of n rows: 1 for a member.
    Largest sets first, and those of the lowest rows."""
    chosen = [
        kept
        for left_out in range(fewest, most + 1)
        for kept in combinations(range(n), n - left_out)
    ]
    sets_SN = np.zeros((len(chosen), n))
    for members_N, kept in zip(sets_SN, chosen, strict=True):
        members_N[list(kept)] = 1.0
    sets_SN.setflags(write=False)
    return sets_SN


def _one_by_one(gram_NN: Float64s, f: int) -> Float64s:
    """Return the best set of those that come of leaving out f rows, the best next one each time."""
    kept_N = best_N = np.ones(len(gram_NN))
    least = least_spread(gram_NN, kept_N[None])[1]
    for _ in range(f):
        without_KN = kept_N - np.eye(len(kept_N))[kept_N > 0.0]
        place, spread = least_spread(gram_NN, without_KN)
        kept_N = without_KN[place]
        if spread < least:
            best_N, least = kept_N, spread
    return best_N


def _mean_of(members_N: Float64s, size: int) -> Float64s:
    return equal_weights(np.flatnonzero(members_N).tolist(), size)


class CGE(SpanRule):
    """Comparative gradient elimination: the mean of the n − f shortest rows.

    Σ_{i∈S} x_i/(n − f), S the n − f rows of the least ‖x_i‖.
    Ties go to the first row. Need 2f < n. Cost O(nd). Not robust in the sense of κ: it guards where
    honest rows almost agree (2f-redundancy) and nowhere else.
    Source: after Liu, Gupta and Vaidya 2021, "Approximate Byzantine fault-tolerance in distributed
    optimization" (PODC), section 4.2, equation 23; the mean instead of the sum.
    """

    name = "cge"
    pairwise = False

    def select(self, gram_PP: Float64s, *, n: int, f: int, refs: Mapping[str, int]) -> Float64s:
        """Return equal weights for the shortest rows."""
        lengths_N = squares_from(gram_PP, refs[ZERO], n)
        return equal_weights(nearest(lengths_N, n - f), len(gram_PP))


class FABA(SpanRule):
    """f times the row farthest from the mean of the rest goes; then their mean.

    From all rows, f times S ← S without argmax_{i∈S} ‖x_i − x̄_S‖; the result is x̄_S.
    Of equally far rows the last one goes. Need 2f < n. Cost O(n²d). No published κ.
    Source: after Xia et al. 2019, "FABA: an algorithm for fast aggregation against Byzantine
    attacks in distributed neural networks", algorithm 1.
    """

    name = "faba"

    def select(self, gram_PP: Float64s, *, n: int, f: int, refs: Mapping[str, int]) -> Float64s:
        """Return equal weights for the rows that stay."""
        left = list(range(n))
        for _ in range(f):
            distances = distances_to(gram_PP, equal_weights(left, len(gram_PP))).tolist()
            left.remove(max(reversed(left), key=distances.__getitem__))
        return equal_weights(left, len(gram_PP))


class NNA(SpanRule):
    """Nearest-neighbour averaging, as in MoNNA: the mean of the n − f rows nearest to one's own.

    Σ_{i∈S} x_i/(n − f), S the n − f rows of the least ‖x_i − own‖.
    The own vector comes with each call: ``rule(updates, f, state={"own": own_D})``; it is one of
    the rows as well if it shall count. Ties go to the first row. Each peer gets another result, so
    a run with one agreed model cannot use it. Need 2f < n. Cost O(nd).
    Source: after Farhadkhani et al. 2023, "Robust collaborative learning with linear gradient
    overhead", with the equation as ByzFL 0.0.11 states it (``MoNNA``).
    """

    name = "nna"
    pairwise = False
    inputs = ("own",)

    def select(self, gram_PP: Float64s, *, n: int, f: int, refs: Mapping[str, int]) -> Float64s:
        """Return equal weights for the nearest rows."""
        distances_N = squares_from(gram_PP, refs["own"], n)
        return equal_weights(nearest(distances_N, n - f), len(gram_PP))


class DnC(SpanRule):
    """Divide and conquer: the ⌈c·f⌉ rows that stand out most along the top direction go.

    score_i = ⟨x_i − x̄, v⟩², v the top right singular vector of the centred rows; the mean of the
    rest. Of equal scores the last go. Need ⌈c·f⌉ < n and 2f < n. Cost O(n²d). No published κ.
    Variant: on all coordinates instead of repeatedly on a random 10,000 of them, which the Gram
    matrix makes as cheap; so one iteration is all, and there is nothing to draw.
    Source: after Shejwalkar and Houmansadr 2021, "Manipulating the Byzantine", algorithm 2.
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
        """Some row stays."""
        return 2 * f < n and self._removed(f) < n

    def _removed(self, f: int) -> int:
        return int(np.ceil(self.c * f))

    def select(self, gram_PP: Float64s, *, n: int, f: int, refs: Mapping[str, int]) -> Float64s:
        """Return equal weights for the rows that stay."""
        centred_NN = gram_about(gram_PP[:n, :n], np.full(n, 1.0 / n))
        scores_N = np.square(top_eigenpairs(centred_NN[None])[1][0])
        return equal_weights(nearest(scores_N.tolist(), n - self._removed(f)), len(gram_PP))


class CAF(SpanRule):
    """Covariance bound-agnostic filter: weights fall along the top direction until 2f are gone.

    From c = 1: with μ, Σ the c-weighted mean and covariance, v its top eigenvector and
    τ_i = ⟨v, x_i − μ⟩², c_i ← c_i·(1 − τ_i/max τ), while Σ c_i > n − 2f. The result is the μ whose
    covariance had the least top eigenvalue; max τ is over the rows with c_i > 0.
    At f = 0 the mean. Need 2f < n. Cost O(n²d + f·n³).
    Proven: κ = O(f/n) with respect to the spectral norm, for n >= (2 + η)f.
    Source: after Allouah et al. 2025, "Towards trustworthy federated learning with untrusted
    participants", algorithm 2.
    """

    name = "caf"

    def select(self, gram_PP: Float64s, *, n: int, f: int, refs: Mapping[str, int]) -> Float64s:
        """Return the normalised weights of the best step."""
        best_N = counts_N = np.ones(n)
        least = np.inf
        while float(sum_in_order(counts_N)) > n - 2 * f:  # at least one count falls to 0 each time
            weights_N = counts_N / sum_in_order(counts_N)
            centred_NN, roots_N = gram_about(gram_PP[:n, :n], weights_N), sqrt(weights_N)
            scaled_NN = centred_NN * (roots_N[:, None] * roots_N)
            (value,), (vector_N,) = top_eigenpairs(scaled_NN[None])
            if value < least:
                best_N, least = counts_N, value
            squares_N = np.square(sum_in_order(centred_NN * (roots_N * vector_N)))
            squares_N[counts_N == 0.0] = 0.0
            if float(squares_N.max()) == 0.0:
                break
            counts_N = counts_N * (1.0 - squares_N / squares_N.max())
        weights_P = np.zeros(len(gram_PP))
        weights_P[:n] = best_N / sum_in_order(best_N)
        return weights_P
