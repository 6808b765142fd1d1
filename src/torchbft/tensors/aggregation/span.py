"""Span rules, whose result is a weighted sum of the updates, with weights from the Gram matrix.

Shape suffixes: N updates, M mixed rows, R reference vectors, P = M + R, T = N + R, D coordinates.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Mapping, Sequence

import numpy as np
import torch
from torch import Tensor

from torchbft.primitives.errors import PreconditionError
from torchbft.tensors.aggregation.gram import kth_smallest, squared_distances
from torchbft.tensors.aggregation.mixture import MixedUpdates, normalise_weights
from torchbft.tensors.aggregation.rule import (
    MODES,
    NO_INFO,
    AggregationCall,
    AggregationInfo,
    GramContext,
    Plan,
    PreAggregation,
    Rule,
    RuleState,
    Updates,
)
from torchbft.tensors.exact import (
    Float64s,
    float32_blocks,
    refuse_flushed_subnormals,
    row_norms,
    sqrt,
    sum_in_order,
    weighted_sum,
)
from torchbft.tensors.kernels import RowPointers, active, kernels_for

WEISZFELD_STEPS = 100
"""Base iteration limit. Weiszfeld's algorithm converges linearly; papers use 3 to 10 steps."""
WEISZFELD_TOLERANCE = 2.0**-40
"""Stop once no weight changes by this much, which is below float32 resolution."""
WEISZFELD_SMOOTHING = 2.0**-20
"""ν relative to the (n−f)-th smallest distance to the mean. Smaller distances are clamped to ν."""


class SpanRule(Rule):
    """Base class of rules that return a weighted sum of the updates and the reference vectors.

    A subclass implements ``select``.

    Example:
        >>> class Medoid(SpanRule):
        ...     name = "medoid"
        ...
        ...     def select(self, gram_PP, *, n, f, refs):
        ...         squares = gram_PP.diagonal()[:n]
        ...         distances = np.sqrt(abs(squares[:, None] + squares - 2 * gram_PP[:n, :n]))
        ...         return np.eye(len(gram_PP))[distances.sum(1).argmin()]
        >>> Medoid()(torch.tensor([[1.0], [2.0], [9.0]]), f=1)
        tensor([2.])
    """

    @abstractmethod
    def select(self, gram_PP: Float64s, *, n: int, f: int, refs: Mapping[str, int]) -> Float64s:
        """Compute the weights.

        Args:
            gram_PP: The inner products of the n rows and the reference vectors. They are centred,
                so the diagonal does not hold the norms: a row's norm is its distance to the point
                ``refs["zero"]``.
            n: The number of rows, after any pre-aggregations.
            f: How many of them may be Byzantine.
            refs: The index of each reference vector in ``gram_PP``.

        Returns:
            An array (P,) of weights that sum to 1.
        """

    def plan(self, gram_TT: Float64s | None, case: GramContext) -> Plan:
        """Apply the pre-aggregations and ``select``, and fold both into one weight per update."""
        assert gram_TT is not None
        mixture = MixedUpdates(gram_TT, case)
        gram_PP = mixture.gram_PP
        weights_P = self.select(gram_PP, n=mixture.m, f=mixture.f, refs=mixture.refs)
        self.check_result(weights_P, (len(gram_PP),), "a weight for each update and each reference")
        weights_T = mixture.compose(weights_P[None, :])
        return Plan(weights_T, mixture.f, mixture.refused, mixture.norms_N)

    def carry_out(self, work: AggregationCall, plan: Plan) -> AggregationInfo:
        """Write the weighted sum to ``work.out_D``."""
        return combine_rows(work, plan)


def combine_rows(work: AggregationCall, plan: Plan) -> AggregationInfo:
    """Write the plan's weighted sum of the updates and the rule state to ``work.out_D``."""
    assert plan.mixing_MT is not None
    rows_ND = work.rows_ND
    out_D = work.out_D
    n = work.rows_ND.shape[0]
    weights_T = plan.mixing_MT[0]
    weighted_sum(weights_T[:n], rows_ND, out_D, exact=work.exact)
    for place, vector_D in enumerate(work.state.values(), n + 1):
        if weight := weights_T.item(place):
            _add_(out_D, weight, vector_D)
    if not work.info:
        return NO_INFO
    return AggregationInfo(
        normalise_weights(weights_T[:n]), plan.refused, plan.norms_N or row_norms(rows_ND)
    )


def _add_(out_D: Tensor, weight: float, vector_D: Tensor) -> None:
    """Add ``weight * vector_D`` to ``out_D`` in float64. The C kernel does it without copies."""
    kernels = kernels_for(vector_D) and kernels_for(out_D)
    if kernels is None:
        out_D.copy_(out_D.double() + 0.0 + vector_D.double() * weight)
        return
    rows = RowPointers.of_vectors([out_D, vector_D.float().contiguous()])
    kernels.weighted(rows, np.array([1.0, weight]), out_D, slice(0, len(out_D)), exact=True)


class Mean(SpanRule):
    """The arithmetic mean. It tolerates no Byzantine update.

    * Requires: f = 0.
    * Cost: O(nd).
    """

    name = "mean"
    requirement = "f = 0"
    pairwise = False

    def fits(self, n: int, f: int) -> bool:
        """Return whether f = 0."""
        return f == 0

    def kappa(self, n: int, f: int) -> float | None:
        """Return 0: without attackers, the result is the honest mean."""
        return 0.0

    def weights(self, n: int) -> Float64s:
        """Return the weights of n updates, which sum to 1."""
        return equal_weights(range(n), n)

    def select(self, gram_PP: Float64s, *, n: int, f: int, refs: Mapping[str, int]) -> Float64s:
        """Give the updates their ``weights``, and the reference vectors none."""
        weights_P = np.zeros(len(gram_PP))
        weights_P[:n] = self.weights(n)
        return weights_P

    def reads_gram(self, stages: tuple[PreAggregation, ...]) -> bool:
        """Return whether there are pre-aggregations. A plain mean drops no norm outliers."""
        return bool(stages)

    def _fast_path(self, updates: Updates, f: int, mode: str, out: Tensor | None) -> Tensor | None:
        """Call the C kernel directly. For short updates the pipeline would dominate the time."""
        usual = type(self) is Mean and type(f) is int and f == 0 and mode in MODES
        if usual and type(updates) is Tensor and (kernels := active()) is not None:
            if exact := mode == "deterministic":
                refuse_flushed_subnormals(self.name)
            return kernels.mean(updates, out, exact=exact)
        return None

    def in_one_pass(self, work: AggregationCall) -> bool:
        """Validate through the sum itself, in which NaN and Inf show up if no weight is zero."""
        kernels = kernels_for(work.rows_ND)
        weights_N = self.weights(work.rows_ND.shape[0])
        if kernels is None or 0.0 in weights_N.tolist():
            return False
        return all(
            kernels.weighted(rows, weights_N, work.out_D, span, exact=work.exact, guarded=True)
            for span, rows in float32_blocks(work.rows_ND)
        )

    def plan(self, gram_TT: Float64s | None, case: GramContext) -> Plan:
        """Return the weights, folded with any pre-aggregations."""
        if gram_TT is not None:
            return super().plan(gram_TT, case)
        return Plan(np.append(self.weights(case.n), np.zeros(len(case.names)))[None], case.f)


def equal_weights(chosen: range | list[int], size: int) -> Float64s:
    """Return ``size`` weights that sum to 1: equal at the chosen indices, and zero elsewhere."""
    weights = np.zeros(size)
    share = 1.0 / len(chosen)
    for row in chosen:
        weights[row] = share
    return weights


class WeightedMean(Mean):
    """The weighted mean Σ w_i·x_i / Σ w_i with fixed weights. It tolerates no Byzantine update.

    A weight that is too large is rejected, not clamped, so that a few members cannot dominate the
    average by claiming, for example, 10^9 samples.

    * Requires: f = 0 and one weight per update.
    * Cost: O(nd).
    * Source: McMahan et al. 2017, "Communication-efficient learning of deep networks from
      decentralized data", algorithm 1, which weights by sample count. The limit on the weights is
      specific to torchbft.

    Args:
        weights: One positive, finite weight per update, in input order. None gives the plain mean.
            A rule's name cannot set them.
        most: No weight may exceed this many times the mean, or the median, of the other weights.

    Raises:
        PreconditionError: A weight is out of range.
    """

    name = "weighted_mean"
    requirement = "f = 0 and one weight per update"

    def __init__(self, weights: Sequence[float] | None = None, most: float = 4.0) -> None:
        self.given = None if weights is None else [float(weight) for weight in weights]
        if self.given is None:
            return
        for row, weight in enumerate(self.given):
            others = [w for at, w in enumerate(self.given) if at != row and 0.0 < w < math.inf]
            others = others or [weight]
            usual = min(math.fsum(others) / len(others), kth_smallest(others, len(others) // 2 + 1))
            if not 0.0 < weight <= most * usual < math.inf:
                raise PreconditionError(
                    f"weighted_mean rejects the weight {weight} of update {row}",
                    code="invalid-rule-parameter",
                    hint=f"use weights in (0, {most} times the mean and median of the others]",
                )

    def fits(self, n: int, f: int) -> bool:
        """Return whether f = 0 and there is one weight per update."""
        return f == 0 and (self.given is None or len(self.given) == n)

    def kappa(self, n: int, f: int) -> float | None:
        """Return 0 without weights. With weights there is no bound relative to the plain mean."""
        return super().kappa(n, f) if self.given is None else None

    def weights(self, n: int) -> Float64s:
        """Return the given weights, normalised to sum to 1."""
        if self.given is None:
            return super().weights(n)
        total = math.fsum(self.given)
        return np.array([weight / total for weight in self.given])


_KRUM_EXCLUDED = {"blanchard": 2, "allouah": 1}
"""By variant: a Krum score sums over n − f minus this many neighbours."""


def krum_scores(distances_NN: Float64s, count: int) -> list[float]:
    """Return each update's sum of squared distances to its ``count`` nearest neighbours."""
    scores: list[float] = sum_in_order(np.sort(distances_NN, axis=1)[:, 1 : count + 1]).tolist()
    return scores


class MultiKrum(SpanRule):
    """The mean of the m updates with the lowest Krum scores.

    An update's score is the sum of its squared distances to its nearest neighbours. Ties go to the
    lower index.

    * Requires: n ≥ 2f + 3 and 1 ≤ m ≤ n − f − 2; for ``variant="allouah"``, 2f < n and
      1 ≤ m ≤ n − f.
    * Cost: O(n²d).
    * Source: Blanchard et al. 2017, "Machine learning with adversaries", section 6. The default m
      follows Damaskinos et al. 2019 (AggregaThor), and the variant follows ByzFL (González et al.
      2025).

    Args:
        m: The number of updates to average. Defaults to the largest allowed.
        variant: The number of neighbours in a score: n − f − 2 for ``"blanchard"``, or n − f − 1
            for ``"allouah"``.

    Raises:
        PreconditionError: ``variant`` is unknown.
    """

    name = "multi_krum"

    def __init__(self, *, m: int | None = None, variant: str = "blanchard") -> None:
        if variant not in _KRUM_EXCLUDED:
            raise PreconditionError(
                f"{self.name} has no variant {variant[:40]!r}; use one of"
                f" {', '.join(_KRUM_EXCLUDED)}",
                code="invalid-rule-parameter",
            )
        self.m = m
        self.variant = variant

    def _max_m(self, n: int, f: int) -> int:
        return n - f - 2 if self.variant == "blanchard" else n - f

    def check(self, *, n: int, f: int) -> None:
        """Raise ``PreconditionError`` unless n, f and m satisfy the variant's precondition."""
        if self.variant == "blanchard":
            self.require(n >= 2 * f + 3, "n >= 2f + 3", n=n, f=f)
        super().check(n=n, f=f)
        if self.m is not None:
            most = "n - f - 2" if self.variant == "blanchard" else "n - f"
            self.require(
                1 <= self.m <= self._max_m(n, f), f"1 <= m <= {most} (m={self.m})", n=n, f=f
            )

    def select(self, gram_PP: Float64s, *, n: int, f: int, refs: Mapping[str, int]) -> Float64s:
        """Give equal weights to the m updates with the lowest scores."""
        count = n - f - _KRUM_EXCLUDED[self.variant]
        scores = krum_scores(squared_distances(gram_PP[:n, :n]), count)
        best = sorted(range(n), key=scores.__getitem__)
        return equal_weights(best[: self.m or self._max_m(n, f)], len(gram_PP))


class Krum(MultiKrum):
    """The single update with the lowest Krum score, which is ``MultiKrum`` with m = 1.

    * Requires: n ≥ 2f + 3; for ``variant="allouah"``, 2f < n.
    * Cost: O(n²d).
    * Guarantee: κ = 6(1 + f/(n − 2f)) for ``variant="allouah"``.
    * Source: Blanchard et al. 2017, "Machine learning with adversaries", section 4.

    Args:
        variant: ``"blanchard"`` or ``"allouah"``, as for ``MultiKrum``.

    Raises:
        PreconditionError: ``variant`` is unknown.

    Example:
        >>> Krum()(torch.tensor([[0.0], [2.0], [3.0], [4.0], [99.0]]), f=1)
        tensor([3.])
    """

    name = "krum"

    def __init__(self, *, variant: str = "blanchard") -> None:
        super().__init__(m=1, variant=variant)

    def kappa(self, n: int, f: int) -> float | None:
        """Return 6(1 + f/(n − 2f)) for ``allouah`` (Guerraoui, Gupta and Pinot 2024, table 5.1)."""
        return 6 * (1 + f / (n - 2 * f)) if self.variant == "allouah" else None


class GeometricMedian(SpanRule):
    """The point z that minimises Σ ‖z − x_i‖, found by the smoothed Weiszfeld algorithm.

    Starting from the mean, it iterates z ← Σ w_i·x_i / Σ w_i with w_i = 1/max(ν, ‖z − x_i‖), using
    only the Gram matrix. ν is 2^-20 times the (n − f)-th smallest distance to the mean, which makes
    the rule scale-equivariant. It stops when no normalised weight changes by 2^-40, or after 100·(1
    + ⌊f/(n − 2f)⌋) steps.

    * Requires: 2f < n.
    * Cost: O(n²d).
    * Guarantee: κ = 4(1 + f/(n − 2f))².
    * Source: Pillutla, Kakade and Harchaoui 2022, "Robust aggregation for federated learning",
      algorithm 2, with equal weights.
    """

    name = "geometric_median"

    def kappa(self, n: int, f: int) -> float:
        """Return 4(1 + f/(n − 2f))² (Guerraoui, Gupta and Pinot 2024, table 5.1)."""
        return 4 * (1 + f / (n - 2 * f)) ** 2

    def select(self, gram_PP: Float64s, *, n: int, f: int, refs: Mapping[str, int]) -> Float64s:
        """Run Weiszfeld's algorithm and return its final weights."""
        weights_P = equal_weights(range(n), len(gram_PP))
        distances_N = distances_to(gram_PP, weights_P)[:n]
        smoothing = WEISZFELD_SMOOTHING * kth_smallest(distances_N, n - f)
        if smoothing == 0.0:  # n − f updates equal the mean, so it is the median
            return weights_P
        # Convergence is slow if f is near n/2 and the attackers cluster at the starting point.
        for _ in range(WEISZFELD_STEPS * (1 + f // (n - 2 * f))):
            before_P = weights_P
            weights_P = np.zeros_like(weights_P)
            inverse_N = 1.0 / np.maximum(distances_N, smoothing)
            weights_P[:n] = inverse_N / sum_in_order(inverse_N)
            if float(np.abs(weights_P - before_P).max()) < WEISZFELD_TOLERANCE:
                break
            distances_N = distances_to(gram_PP, weights_P)[:n]
        return weights_P


def distances_to(gram_PP: Float64s, weights_P: Float64s) -> Float64s:
    """Return the distance of each point to Σ w_p·x_p, for weights of sum 1."""
    product_P = sum_in_order(gram_PP * weights_P)
    square = sum_in_order(product_P * weights_P)
    distances_P: Float64s = sqrt(np.maximum(gram_PP.diagonal() - 2.0 * product_P + square, 0.0))
    return distances_P


class CentredClipping(SpanRule):
    """Move a centre towards the updates, clipping each update's pull to a radius τ.

    Each iteration computes v ← v + (1/n)·Σ (x_i − v)·min(1, τ/‖x_i − v‖). By default v starts at
    the previous round's result, which is the state ``"centre"``, and at zero in the first round.

    ``norm_clipping+centred_clipping(history=false)`` returns a weighted mean of the clipped
    updates, whose norm is at most the largest honest one. Let R be the largest distance of a
    clipped honest update from the mean μ of those. With f ≤ n/3, the result is within
    (3 + 6f/n)·R ≤ 5R of μ, and with f near n/2 the same argument gives 12.5R:

    1. The start is within 2R of n − f updates, of which one is honest. So it is within 3R of μ.
    2. At a distance e from μ, τ is at most e + R, and at least n − 2f honest updates are unclipped.
    3. For e ≥ R, each of the three iterations therefore ends within 3f/n·e + (1 − f/n)·R of μ. If
       f ≤ n/3, that is at most e + 2f/n·R.

    * Requires: 2f < n.
    * Cost: O(n²d).
    * Source: Karimireddy, He and Jaggi 2021, "Learning from history for Byzantine robust
      optimization", section 5. The adaptive τ and the stateless start are variants.

    Args:
        threshold: A fixed τ, greater than 0. By default each iteration uses the (n − f)-th smallest
            distance to v. The rule is then scale-equivariant, and equals the mean if f = 0.
        iterations: The number of iterations, at least 1.
        history: If False, the rule is stateless. v then starts at the first update whose (n − f)-th
            nearest neighbour is nearest, which is robust from the first round and
            translation-equivariant.

    Raises:
        PreconditionError: ``threshold`` or ``iterations`` is out of range.

    Example:
        >>> rule, state = CentredClipping(threshold=1.0, iterations=1), None
        >>> for _ in range(3):
        ...     result, state, _ = rule.aggregate(torch.full((4, 1), 10.0), 1, state)
        >>> result
        tensor([3.])
    """

    name = "centred_clipping"
    stretches = True  # adding the centre to the weighted sum can round upwards
    _CENTRE = "centre"

    def __init__(
        self, threshold: float | None = None, iterations: int = 3, history: bool = True
    ) -> None:
        if (threshold is not None and not threshold > 0.0) or iterations < 1:
            raise PreconditionError(
                "centred_clipping requires threshold > 0 and iterations >= 1,"
                f" got {threshold=}, {iterations=}",
                code="invalid-rule-parameter",
            )
        self.threshold = threshold
        self.iterations = iterations
        self.history = history

    def init(self, d: int, device: torch.device | str | None = None) -> RuleState:
        """Return a float32 zero centre, or no state if ``history`` is False."""
        centre_D = torch.zeros(d, dtype=torch.float32, device=device)
        return {self._CENTRE: centre_D} if self.history else {}

    def advance(self, state: RuleState, result_D: Tensor) -> RuleState:
        """Keep this round's result as the next round's centre."""
        return {self._CENTRE: result_D} if self.history else {}

    def select(self, gram_PP: Float64s, *, n: int, f: int, refs: Mapping[str, int]) -> Float64s:
        """Return the coefficients of v over the updates and the previous centre."""
        weights_P = np.zeros(len(gram_PP))
        if self.history:
            weights_P[refs[self._CENTRE]] = 1.0
        else:
            sorted_NN = np.sort(squared_distances(gram_PP[:n, :n]), axis=1)
            weights_P[int(sorted_NN[:, n - f - 1].argmin())] = 1.0
        for _ in range(self.iterations):
            distances_N = distances_to(gram_PP, weights_P)[:n]
            pull_N = clip_factors(distances_N, self._radius(distances_N, n - f)) / n
            weights_P = weights_P * (1.0 - sum_in_order(pull_N))
            weights_P[:n] += pull_N
        return weights_P

    def _radius(self, distances_N: Float64s, rank: int) -> float:
        return kth_smallest(distances_N, rank) if self.threshold is None else self.threshold


def clip_factors(lengths_N: Float64s, bound: float) -> Float64s:
    """Return min(1, bound / length) for each length, and 1 where the length is 0."""
    return np.divide(bound, lengths_N, out=np.ones_like(lengths_N), where=lengths_N > bound)
