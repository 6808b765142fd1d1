"""Coordinate-wise rules: median, trimmed mean, mean around the median and sign majority.

On their own they compute no distances and drop no update for its norm, because an extreme value is
trimmed in its own coordinate.

Shape suffixes: N updates, M mixed rows, D coordinates, B columns of one block, S sampled columns.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Callable, Iterator
from functools import reduce
from itertools import chain, count
from operator import add

import numpy as np
import torch

from torchbft.tensors.aggregation.gram import PLAIN_COLUMNS, plain_product
from torchbft.tensors.aggregation.mixture import MixedUpdates, normalise_weights
from torchbft.tensors.aggregation.rule import (
    AggregationCall,
    AggregationInfo,
    GramContext,
    Plan,
    PreAggregation,
    Rule,
    is_stale,
)
from torchbft.tensors.aggregation.sorting_network import (
    RowBlock,
    as_block,
    kernel_comparators,
    mean_of,
    mean_of_ranks,
    namespace_of,
    order_statistics,
)
from torchbft.tensors.exact import (
    Blocks,
    Float64s,
    Mixer,
    RowSource,
    float32_blocks,
    map_spans,
    matmul_in_order,
    mix_rows,
    row_norms,
    spans,
    wide_spans,
    working_dtype,
)
from torchbft.tensors.kernels import kernels_for

_BLOCK_VALUES = 1 << 17
"""Values per block: 512 KiB of float32. With the sorting network's workspace, that is half of a
core's L2 cache."""
_UNMIXED_BLOCK_VALUES = 3 << 19
"""Values per block without mixing or widening, where call overhead outweighs L2 misses."""
_MIN_WIDTH, _MAX_WIDTH = 1 << 12, 1 << 16
"""Narrower blocks lose more to call overhead than they gain in cache; wider ones gain nothing."""
_LINE = 16
"""Float32 values per cache line."""
_LARGEST_SUM = 2.0**127
"""Half of the float32 maximum, which leaves a margin for the rounding of a sum."""
SHARE_COLUMNS = 1 << 13
"""Evenly spaced coordinates sampled for ``AggregationInfo.weights_N``: accurate to 1 %."""


class CoordinateRule(Rule):
    """Base class of rules that treat every coordinate independently.

    A subclass implements ``combine``.

    Example:
        >>> class Midrange(CoordinateRule):
        ...     name = "midrange"
        ...
        ...     def combine(self, block_NB, f, **_):
        ...         ranks = np.sort(block_NB, axis=0)
        ...         return (ranks[f] + ranks[-1 - f]) / 2
        >>> Midrange()(torch.tensor([[0.0], [1.0], [2.0], [5.0], [99.0]]), f=1)
        tensor([3.])
    """

    pairwise = False

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        if is_stale(cls, "ranks", {"combine"}):
            cls.ranks = CoordinateRule.ranks  # type: ignore[method-assign]

    @abstractmethod
    def combine(
        self, block_NB: RowBlock, f: int, *, exact: bool, out_B: RowBlock | None = None
    ) -> RowBlock:
        """Aggregate one block of columns.

        Args:
            block_NB: A read-only NumPy array in the working dtype. In ``fast`` mode on an
                accelerator it is a tensor, which must not be modified either.
            f: How many of the rows may be Byzantine.
            exact: The result must be bitwise reproducible. Otherwise sums may be rounded to the
                block's dtype, and may overflow it.
            out_B: A buffer that may be used for the result.

        Returns:
            One value per column. It only has to stay valid until the next call.
        """

    def behind(self, block_NB: RowBlock, f: int) -> list[RowBlock]:
        """Return the rows (B,) of values that the result is computed from.

        This only affects the reported weights: an update counts at a coordinate if it lies within
        the range of these values. By default every update counts. The result only has to stay valid
        until the next call.
        """
        return [*block_NB]

    def ranks(self, m: int, f: int) -> tuple[int, int, int] | None:
        """Describe the rule as a mean of order statistics of m values, to enable the C kernels.

        Returns:
            ``(first, last, nearest)`` as for ``mean_of_ranks``, or None if the rule is not such a
            mean. It is also None for a subclass that overrides ``combine`` but not this method.
        """
        return None

    def reads_gram(self, stages: tuple[PreAggregation, ...]) -> bool:
        """Return whether there are pre-aggregations; the rule itself needs no distances."""
        return bool(stages)

    def plan(self, gram_TT: Float64s | None, case: GramContext) -> Plan:
        """Return the mixing that the pre-aggregations produce, if there are any."""
        if gram_TT is None:
            return Plan(None, case.f)
        mixture = MixedUpdates(gram_TT, case)
        return Plan(mixture.coefficients_MT, mixture.f, mixture.refused, mixture.norms_N)

    def in_one_pass(self, work: AggregationCall) -> bool:
        """Validate and aggregate in a single pass if the rule is a mean of order statistics."""
        if kernels_for(work.rows_ND):
            done = self._run_kernels(work, None, work.f, exact=work.exact, guarded=True)
            return done and not _overflowed(work)
        match self.ranks(work.rows_ND.shape[0], work.f):
            case (first, last, 0) if work.out_D.is_cpu:
                return _ranks_within_bounds(work, first, last)
        return False

    def carry_out(self, work: AggregationCall, plan: Plan) -> AggregationInfo:
        """Mix and combine the updates block by block, repeating exactly if a sum overflows."""
        n = work.rows_ND.shape[0]
        mixing_MN = plan.mixing_MT
        if mixing_MN is not None:
            mixing_MN = mixing_MN[:, :n]
        counts_M = self._combine_all(work, mixing_MN, plan.f, exact=work.exact)
        if _overflowed(work):
            counts_M = self._combine_all(work, mixing_MN, plan.f, exact=True)
        if mixing_MN is not None:
            counts_M = matmul_in_order(counts_M[None, :], mixing_MN)[0]
        norms_N = plan.norms_N or (row_norms(work.rows_ND) if work.info else [])
        return AggregationInfo(normalise_weights(counts_M), plan.refused, norms_N)

    def _combine_all(
        self, work: AggregationCall, mixing_MN: Float64s | None, f: int, *, exact: bool
    ) -> Float64s:
        """Write the result, and return in how many sampled coordinates each mixed row counted."""
        n, d = work.rows_ND.shape
        m = n if mixing_MN is None else len(mixing_MN)
        if not d or (not work.info and self._run_kernels(work, mixing_MN, f, exact=exact)):
            return np.zeros(m)
        fast_width = (
            _block_width(m, d, _UNMIXED_BLOCK_VALUES) if mixing_MN is None else PLAIN_COLUMNS
        )
        width = _block_width(m, d) if work.exact else fast_width
        out_D = as_block(work.out_D)
        every = -(-d // SHARE_COLUMNS)
        mixed = _mixed_blocks(mixing_MN, work.rows_ND, width, exact=work.exact)

        def combine_span(wide: slice) -> list[RowBlock]:
            sampled = []
            for start, block_MB in zip(count(wide.start, width), mixed(wide)):
                into_B = out_D[start : start + width]
                if isinstance(block_MB, np.ndarray):
                    block_MB.flags.writeable = False  # it may alias the caller's updates
                found_B = self.combine(block_MB, f, exact=exact, out_B=into_B)
                # An overflow in fast mode is not an error: carry_out repeats the call exactly.
                self.check_result(found_B, into_B.shape, "a value for each column", finite=exact)
                if found_B is not into_B:
                    into_B[:] = found_B
                if work.info:
                    sampled.append(block_MB[:, ::every] + 0)  # a copy
            return sampled

        wide = wide_spans(work.rows_ND, width)
        # A user's ``combine`` need not be thread-safe.
        by_span = (
            map(combine_span, wide)
            if self._by_user
            else map_spans(combine_span, work.rows_ND, wide)
        )
        samples = [*chain.from_iterable(by_span)]
        if not work.info:
            return np.zeros(m)
        sampled_MS = namespace_of(out_D).hstack(samples)
        return np.array(_kept_within(sampled_MS, self.behind(sampled_MS, f)), np.float64)

    def _run_kernels(
        self,
        work: AggregationCall,
        mixing_MN: Float64s | None,
        f: int,
        *,
        exact: bool,
        guarded: bool = False,
    ) -> bool:
        """Write the result with the fused mix-and-rank C kernels. Return False if they cannot."""
        n, d = work.rows_ND.shape
        kernels = kernels_for(work.rows_ND)
        m = n if mixing_MN is None else len(mixing_MN)
        wanted = self.ranks(m, f)
        width = _block_width(m, d)
        if kernels is None or wanted is None:
            return False
        mixture = picked = None
        if mixing_MN is not None and not (picked := _selected_rows(mixing_MN)):
            mixture = Mixer(mixing_MN).compiled(width)
        first, last, nearest = wanted
        network = kernel_comparators(m, first, last)
        for span, read in float32_blocks(work.rows_ND, width):
            rows = read.picked(picked) if picked else read
            out_B = work.out_D[span].numpy()
            if mixture is not None:
                kernels.mixed_ranks(rows, mixture, network, (first, last), out_B, nearest=nearest)
            elif not kernels.ranks(
                rows, network, (first, last), out_B, nearest=nearest, exact=exact, guarded=guarded
            ):
                return False
        return True


def _ranks_within_bounds(work: AggregationCall, first: int, last: int) -> bool:
    """Write the mean of these ranks, using the network's minimum and maximum to validate the input.

    Returns:
        False if it stopped early at NaN, Inf or a value that could make a sum overflow.
    """
    (n, d) = work.rows_ND.shape
    blocks = Blocks(work.rows_ND)
    out_D = work.out_D.numpy()
    limit = _LARGEST_SUM / n
    for span in spans(d, -(-_block_width(n, d, _UNMIXED_BLOCK_VALUES) // _LINE) * _LINE):
        *kept, low_B, high_B = order_statistics(
            blocks[span], first, last, ordered=work.exact, extremes=True
        )
        if not (-limit < low_B.min() and high_B.max() < limit):
            return False
        mean_of(kept, exact=work.exact, out_B=out_D[span])
    return True


def _overflowed(work: AggregationCall) -> bool:
    """Return whether a fast result may have overflowed, judging by the sum of its values."""
    return not (work.exact or math.isfinite(work.out_D.sum()))


def _block_width(m: int, d: int, values: int = _BLOCK_VALUES) -> int:
    """Return a block width for m rows that splits d columns into nearly equal blocks."""
    widest = min(max(values // m, _MIN_WIDTH), _MAX_WIDTH)
    return -(-d // max(1, -(-d // widest))) or 1


def _selected_rows(mixing_MN: Float64s) -> list[int]:
    """Return the indices that a mixing selects, or [] unless it only selects unmodified rows."""
    rows_M = mixing_MN.argmax(1)
    ones = np.ones(len(mixing_MN))
    is_selection = np.count_nonzero(mixing_MN) == len(ones) and np.array_equal(
        mixing_MN.max(1), ones
    )
    return rows_M.tolist() if is_selection else []


def _kept_within(block_MS: RowBlock, kept: list[RowBlock]) -> list[int]:
    """Count, for each row, the coordinates at which it lies within the range of ``kept``."""
    namespace = namespace_of(block_MS)
    low_S = reduce(namespace.minimum, kept)
    high_S = reduce(namespace.maximum, kept)
    return [int(namespace.count_nonzero((x_S >= low_S) & (x_S <= high_S))) for x_S in block_MS]


def _mixed_blocks(
    mixing_MN: Float64s | None, rows_ND: RowSource, width: int, *, exact: bool
) -> Callable[[slice], Iterator[RowBlock]]:
    """Return a function that yields a span's mixed rows in blocks, each valid until the next."""
    dtype = working_dtype(rows_ND.dtype)
    device = "cpu" if exact else rows_ND.device

    def read(span: slice) -> tuple[torch.Tensor, ...]:
        return torch.split(rows_ND[:, span].to(device, dtype), width, 1)

    if mixing_MN is None:
        return lambda span: map(as_block, read(span))
    if not exact:
        weights_MN = torch.from_numpy(mixing_MN).to(device, dtype)
        return lambda span: (as_block(plain_product(weights_MN, x_NB)) for x_NB in read(span))
    mixer = Mixer(mixing_MN)
    m = len(mixing_MN)

    def mixed(span: slice) -> Iterator[RowBlock]:
        buffer = torch.empty(m * width, dtype=dtype, device=device)
        for block_NB in read(span):
            mixed_MB = buffer[: m * block_NB.shape[1]].view(m, -1)
            mix_rows(mixer, block_NB, mixed_MB, width)
            yield mixed_MB.numpy()

    return mixed


class RankRule(CoordinateRule):
    """Base class of rules that average a range of order statistics of each coordinate."""

    @abstractmethod
    def kept(self, n: int, f: int) -> tuple[int, int]:
        """Return the half-open range of the 0-based ranks to average, out of n."""

    def ranks(self, m: int, f: int) -> tuple[int, int, int]:
        """Return the range from ``kept``."""
        return (*self.kept(m, f), 0)

    def combine(
        self, block_NB: RowBlock, f: int, *, exact: bool, out_B: RowBlock | None = None
    ) -> RowBlock:
        """Average the kept ranks of each column."""
        first, last = self.kept(block_NB.shape[0], f)
        kernel_B = mean_of_ranks(block_NB, first, last, exact=exact, out_B=out_B)
        if kernel_B is not None:
            return kernel_B
        ordered = exact and last - first > 2  # a sum of two values is commutative
        return mean_of(order_statistics(block_NB, first, last, ordered=ordered), exact=exact)

    def behind(self, block_NB: RowBlock, f: int) -> list[RowBlock]:
        """Return the values at the kept ranks."""
        return order_statistics(block_NB, *self.kept(block_NB.shape[0], f), ordered=False)


class Median(RankRule):
    """The coordinate-wise median; for even n, the mean of the two middle values.

    (x_(⌈n/2⌉) + x_(⌊n/2⌋+1))/2, where x_(1) ≤ … ≤ x_(n) are the values of a coordinate.

    * Requires: 2f < n.
    * Cost: O(n log² n · d).
    * Guarantee: κ = 4(1 + f/(n − 2f))².
    * Source: Yin et al. 2018, "Byzantine-robust distributed learning: towards optimal statistical
      rates", definition 1.

    Example:
        >>> Median()(torch.tensor([[1.0, 6.0], [2.0, 5.0], [99.0, -99.0]]), f=1)
        tensor([2., 5.])
    """

    name = "median"

    def kappa(self, n: int, f: int) -> float:
        """Return 4(1 + f/(n − 2f))² (Guerraoui, Gupta and Pinot 2024, table 5.1)."""
        return 4 * (1 + f / (n - 2 * f)) ** 2

    def kept(self, n: int, f: int) -> tuple[int, int]:
        """Return the middle rank, or the two middle ranks."""
        return (n - 1) // 2, n // 2 + 1


class TrimmedMean(RankRule):
    """The mean of each coordinate without its f smallest and f largest values.

    (x_(f+1) + … + x_(n−f))/(n − 2f), where x_(1) ≤ … ≤ x_(n) are the values of a coordinate. With
    f = 0 it is the mean.

    * Requires: 2f < n.
    * Cost: O(n log² n · d).
    * Guarantee: κ = 6f/(n − 2f)·(1 + f/(n − 2f)).
    * Source: Yin et al. 2018, "Byzantine-robust distributed learning: towards optimal statistical
      rates", definition 2, with the trimmed fraction β = f/n.

    Example:
        >>> TrimmedMean()(torch.tensor([[0.0], [1.0], [2.0], [6.0], [99.0]]), f=1)
        tensor([3.])
    """

    name = "trimmed_mean"

    def kappa(self, n: int, f: int) -> float:
        """Return 6f/(n − 2f)·(1 + f/(n − 2f)) (Guerraoui, Gupta and Pinot 2024, table 5.1)."""
        return 6 * f / (n - 2 * f) * (1 + f / (n - 2 * f))

    def kept(self, n: int, f: int) -> tuple[int, int]:
        """Return all ranks except f at each end."""
        return f, n - f


class ClosestToMedian(CoordinateRule):
    """Base class of rules that average the ``count`` values nearest to each coordinate's median.

    Those values are adjacent in the sorted column. Starting from the lowest ``count`` ranks, rank k
    is replaced by rank k + count wherever that one is nearer. Ties go to the smaller value.
    """

    @abstractmethod
    def count(self, m: int, f: int) -> int:
        """Return how many of m values to average."""

    def ranks(self, m: int, f: int) -> tuple[int, int, int]:
        """Return all m ranks, of which the nearest ``count`` are averaged."""
        return 0, m, self.count(m, f)

    def combine(
        self, block_NB: RowBlock, f: int, *, exact: bool, out_B: RowBlock | None = None
    ) -> RowBlock:
        """Average the values nearest to the median of each column."""
        m = block_NB.shape[0]
        kernel_B = mean_of_ranks(block_NB, 0, m, nearest=self.count(m, f), exact=exact, out_B=out_B)
        return mean_of(self.behind(block_NB, f), exact=exact) if kernel_B is None else kernel_B

    def behind(self, block_NB: RowBlock, f: int) -> list[RowBlock]:
        """Return the values nearest to the median of each column."""
        m = block_NB.shape[0]
        count = self.count(m, f)
        rows = order_statistics(block_NB, 0, m)
        middle = rows[(m - 1) // 2 : m // 2 + 1]
        where = namespace_of(block_NB).where
        with np.errstate(over="ignore"):  # Inf still compares as the larger distance
            for low in reversed(range(m - count)):  # downwards, so that swaps can cascade
                below_B = rows[low]
                above_B = rows[low + count]
                # Compare against the middle values: for even m, their mean is rounded.
                up_B = reduce(add, [above_B - middle_B for middle_B in middle])
                down_B = reduce(add, [middle_B - below_B for middle_B in middle])
                rows[low] = where(up_B < down_B, above_B, below_B)
        return rows[:count]


class MeaMed(ClosestToMedian):
    """Mean around the median: the mean of the n − f values nearest to each coordinate's median.

    F_k = Σ_{i∈S_k} x_ik/(n − f), where S_k holds the n − f updates with the smallest
    |x_ik − median_k|. Ties go to the smaller value. No κ has been published.

    * Requires: 2f < n.
    * Cost: O(n log² n · d).
    * Source: Xie, Koyejo and Gupta 2018, "Generalized Byzantine-tolerant SGD", as stated by Baruch,
      Baruch and Goldberg 2019, "A little is enough", section 2.3, variant 1.
    """

    name = "meamed"

    def count(self, m: int, f: int) -> int:
        """Return m − f."""
        return m - f


class SignMajority(CoordinateRule):
    """A majority vote on the sign of each coordinate: sign(Σ sign(x_i)), which is −1, 0 or 1.

    A tied vote gives 0, and the norms of the updates do not matter. In the reported weights, an
    update counts wherever its sign matches the result. There is no κ, because the result is a
    direction and not an estimate of the mean.

    * Requires: 2f < n.
    * Cost: O(nd).
    * Source: Bernstein et al. 2019, "signSGD with majority vote is communication efficient and
      fault tolerant", algorithm 1.
    """

    name = "sign_majority"

    def combine(
        self, block_NB: RowBlock, f: int, *, exact: bool, out_B: RowBlock | None = None
    ) -> RowBlock:
        """Return the majority sign of each column."""
        namespace = namespace_of(block_NB)
        votes_B = reduce(lambda total, row: total + namespace.sign(row), block_NB, block_NB[0] * 0)
        return namespace.sign(votes_B) + 0

    def behind(self, block_NB: RowBlock, f: int) -> list[RowBlock]:
        """Return the bounds of the values that have the majority sign."""
        result_B = self.combine(block_NB, f, exact=True)
        limits = np.finfo(f"f{block_NB.dtype.itemsize}")
        return [result_B * float(limits.tiny), result_B * float(limits.max)]
