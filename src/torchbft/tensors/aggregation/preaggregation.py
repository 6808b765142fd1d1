"""Pre-aggregations: what is done to the rows before a rule runs.

Shapes: N rows, R references, P = N + R points.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

import numpy as np

from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import PreconditionError
from torchbft.tensors.aggregation.gram import kth_smallest, lengths_from, squared_distances
from torchbft.tensors.aggregation.rule import ZERO, PreAggregation, Reads
from torchbft.tensors.exact import Float64s


class NNM(PreAggregation):
    """Nearest-neighbour mixing: each row becomes the mean of its n − f nearest rows, itself first.

    y_i = Σ_{j∈S_i} x_j/(n − f), S_i the n − f rows of the least ‖x_j − x_i‖.
    Ties go to the first row. Need 2f < n. Cost O(n²d).
    Proven: 8f/(n − f)·(1 + κ) before a rule of κ.
    Source: after Allouah et al. 2023, "Fixing by mixing", with the equation as ByzFL 0.0.11 states
    it (``NNM``).
    """

    name = "nnm"

    def kappa_after(self, kappa: float, n: int, f: int) -> float | None:
        """8f/(n−f)·(1 + κ): Guerraoui, Gupta and Pinot 2024, theorem 5.1."""
        return 8 * f / (n - f) * (1 + kappa)

    def select(self, gram_PP: Float64s, *, n: int, f: int, refs: Mapping[str, int]) -> Float64s:
        """Return 1/(n−f) at each row's nearest rows."""
        mixing_NP = np.zeros((n, len(gram_PP)))
        distances_NN = squared_distances(gram_PP[:n, :n])
        distances_NN.flat[:: n + 1] = -1.0
        nearest = np.lexsort((distances_NN,))[:, : n - f]
        mixing_NP[np.arange(n)[:, None], nearest] = 1.0 / (n - f)
        return mixing_NP


class _Clipping(PreAggregation):
    """Rows longer than a bound are shortened to it."""

    pairwise = False
    reads = "lengths"

    def bound(self, norms_N: list[float], n: int, f: int) -> float:
        """Return the length to which longer rows are clipped."""
        raise NotImplementedError

    def select(self, gram_PP: Float64s, *, n: int, f: int, refs: Mapping[str, int]) -> Float64s:
        """Return each row's factor, the rest of its weight on the zero vector."""
        zero = refs[ZERO]
        norms_N = lengths_from(gram_PP, zero, n)
        bound = float(self.bound(norms_N, n, f))
        return _scaled([bound / norm if norm > bound else 1.0 for norm in norms_N], gram_PP, zero)


def _scaled(factors_N: list[float], gram_PP: Float64s, zero: int) -> Float64s:
    """Return the mixing that multiplies each row by its factor."""
    mixing_NP = np.zeros((len(factors_N), len(gram_PP)))
    for row, factor in enumerate(factors_N):
        mixing_NP[row, row], mixing_NP[row, zero] = factor, 1.0 - factor
    return mixing_NP


class ARC(_Clipping):
    """Adaptive robust clipping: the k = ⌊2(f/n)(n−f)⌋ longest rows are clipped to the next norm.

    y_i = x_i·min(1, C/‖x_i‖), C the (k+1)-th largest norm.
    Need 2f < n. Cost O(nd). Keeps the robustness of the rule behind it; on its own it is none.
    Proven: κ + 2f/(n − 2f) before a rule of κ.
    Source: after Allouah et al. 2025, "Adaptive gradient clipping for robust federated learning",
    algorithm 2.
    """

    name = "arc"

    def kappa_after(self, kappa: float, n: int, f: int) -> float | None:
        """κ + 2f/(n − 2f): theorem 3.2 of the source."""
        return kappa + 2 * f / (n - 2 * f)

    def bound(self, norms_N: list[float], n: int, f: int) -> float:
        """Return the (k+1)-th largest norm."""
        clipped = 2 * f * (n - f) // n
        return kth_smallest(norms_N, n - clipped)


class NormClipping(_Clipping):
    """Rows longer than ``threshold`` are shortened to it; by default to the (n−f)-th smallest norm.

    y_i = x_i·min(1, threshold/‖x_i‖).
    Bounds what f rows can do to a mean, and is called *bounded*, not robust: the bias stays.
    Need 2f < n. Cost O(nd).
    Source: after Sun et al. 2019, "Can you really backdoor federated learning?", section 4 (static
    bound); the bound from the rows themselves is a variant.
    """

    name = "norm_clipping"
    bounds_influence = True

    def __init__(self, threshold: float | None = None) -> None:
        if threshold is not None and not threshold > 0.0:
            raise PreconditionError(
                f"{self.name} requires threshold > 0, got {threshold}",
                code="invalid-rule-parameter",
            )
        self.threshold = threshold

    def bound(self, norms_N: list[float], n: int, f: int) -> float:
        """Return the threshold, or the (n−f)-th smallest norm."""
        return kth_smallest(norms_N, n - f) if self.threshold is None else self.threshold


class StaticClipping(NormClipping):
    """Rows longer than ``threshold`` are shortened to it, whatever the others are.

    y_i = x_i·min(1, threshold/‖x_i‖).
    Need 2f < n. Cost O(nd). Bounded, not robust. Source: after Sun et al. 2019, "Can you really
    backdoor federated learning?", section 4.
    """

    name = "static_clipping"

    def __init__(self, threshold: float) -> None:
        super().__init__(threshold)


class NormScaling(PreAggregation):
    """Rows are scaled to their median length, the ⌈n/2⌉-th smallest; as they are at f = 0.

    y_i = x_i·min(most, L/‖x_i‖), L that length.
    One row then has as much say as another: who still has much to learn is not outvoted by those
    who have learnt, and a lie gains nothing by being long. Rows are stretched at most ``most``
    times, since what is left of a row that short is rounding. For updates, not for values whose
    size matters. Need 2f < n. Cost O(nd). On its own it is not robust.
    Proven: (√κ + δ·√(1 + κ))² before a rule of κ, δ² = (n − f)/(⌈n/2⌉ − f).
    Source: after Zuo et al. 2025, "Efficient federated learning against Byzantine attacks and data
    heterogeneity via aggregating normalized gradients", algorithm 1; the median length instead of 1
    is ours.
    """

    name = "norm_scaling"
    levels_lengths = True
    stretches = True
    pairwise = False
    reads = "lengths"

    def __init__(self, most: float = 32.0) -> None:
        if not 1.0 <= most < math.inf:
            raise PreconditionError(
                f"norm_scaling requires 1 <= most < inf, got {most}", code="invalid-rule-parameter"
            )
        self.most = most

    def kappa_after(self, kappa: float, n: int, f: int) -> float | None:
        """(√κ + δ·√(1 + κ))² with δ² = (n−f)/(⌈n/2⌉ − f); κ at f = 0. Ours.

        Of the n − f honest rows, of variance σ², ⌈n/2⌉ − f or more are at least as long as the
        median L, and as many at most that long. So the mean of (‖x_i‖ − L)² is at most δ²σ², by
        Cantelli's inequality, and no row is moved farther than that. The mean of the changes moves
        the honest mean, their deviation adds to σ: the sum of both is greatest at the value above.
        """
        if f == 0:
            return kappa
        shift = math.sqrt((n - f) / ((n + 1) // 2 - f))
        return (math.sqrt(kappa) + shift * math.sqrt(1 + kappa)) ** 2

    def select(self, gram_PP: Float64s, *, n: int, f: int, refs: Mapping[str, int]) -> Float64s:
        """Return each row's factor, the rest of its weight on the zero vector."""
        zero, factors_N = refs[ZERO], [1.0] * n
        if f > 0:
            norms_N = lengths_from(gram_PP, zero, n)
            length = kth_smallest(norms_N, (n + 1) // 2)
            least = length / float(self.most)
            factors_N = [length / max(norm, least) if norm > 0.0 else 1.0 for norm in norms_N]
        return _scaled(factors_N, gram_PP, zero)


class Bucketing(PreAggregation):
    """Rows in random order, each ``size`` of them replaced by their mean.

    y_b = Σ_{i∈B_b} x_i/|B_b|, B_b the rows at the places (b−1)·size + 1 to b·size.
    The order follows from ``seed`` and from a digest of the rows' inner products: new in each
    round, the same for all peers, and not known before the rows are. A liar who sees the rows
    before it sends its own, which commit–reveal rules out, can try lies until it likes the order.
    It changes with the rounding of those products: with the blocks of a stream or the slices, and
    in ``fast`` with device, CPU and threads.
    With ``from_rows=False`` the seed alone decides, as in the paper: give a new one for each round.
    ⌈n/size⌉ rows come out, up to f of them spoiled. Need 2f < ⌈n/size⌉. Cost O(n²d).
    Source: after Karimireddy, He and Jaggi 2022, "Byzantine-robust learning on heterogeneous
    datasets via bucketing", algorithm 1.
    """

    name = "bucketing"
    requirement = "2f < ⌈n/size⌉"

    def __init__(self, size: int = 2, seed: int = 0, from_rows: bool = True) -> None:
        if size < 1 or seed < 0:
            raise PreconditionError(
                f"bucketing requires size >= 1 and seed >= 0, got size={size}, seed={seed}",
                code="invalid-rule-parameter",
            )
        self.size, self.seed, self.from_rows = size, seed, from_rows

    def fits(self, n: int, f: int) -> bool:
        """Spoiled buckets are a minority."""
        return 2 * f < self.rows_after(n, f)

    @property
    def reads(self) -> Reads:
        """Inner products are read only to draw from them."""
        return "products" if self.from_rows else "nothing"

    def rows_after(self, n: int, f: int) -> int:
        """⌈n/size⌉: the last bucket may be smaller."""
        return -(-n // self.size)

    def select(self, gram_PP: Float64s, *, n: int, f: int, refs: Mapping[str, int]) -> Float64s:
        """Return 1/size at the rows of each bucket."""
        drawn = gram_PP[:n, :n].tobytes() if self.from_rows else b""
        key = sha256("aggregation/bucketing", str(self.seed).encode(), drawn)
        order = sorted(range(n), key=lambda row: sha256("bucket", key, row.to_bytes(4, "big")))
        mixing_BP = np.zeros((self.rows_after(n, f), len(gram_PP)))
        for place, row in enumerate(order):
            bucket = place // self.size
            mixing_BP[bucket, row] = 1.0 / min(self.size, n - bucket * self.size)
        return mixing_BP
