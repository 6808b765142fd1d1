"""Rules that judge each coordinate for itself: ranks, nearness to the median, signs.

They need no distances, and no row is refused by its norm: an extreme value is trimmed where it is.

Shapes: N contributions, M mixed rows, D coordinates, B columns of one block.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Iterator
from functools import reduce
from operator import add

import numpy as np
import torch

from torchbft.tensors.aggregation.gram import PLAIN_COLUMNS, plain_product
from torchbft.tensors.aggregation.mixture import Mixture, shares
from torchbft.tensors.aggregation.rule import (
    AggregationInfo,
    GramContext,
    Plan,
    PreAggregation,
    Rule,
    Work,
    replaced_after,
)
from torchbft.tensors.aggregation.sorting_network import (
    Block,
    as_block,
    functions_of,
    mean_of,
    mean_of_ranks,
    order_statistics,
    pairs,
)
from torchbft.tensors.exact import (
    Blocks,
    Float64s,
    Mixer,
    RowSource,
    float32_blocks,
    matmul_in_order,
    mix_rows,
    row_norms,
    spans,
    wide_spans,
    working_dtype,
)
from torchbft.tensors.kernels import serving

_BLOCK_VALUES = 1 << 17
"""Values of a block of rows: 512 KiB of float32; with the network's workspace, half of a core's
second-level cache."""
_QUICK_VALUES = 3 << 19
"""The same where nothing is mixed or widened: there a call costs more than a miss of that cache."""
_LEAST_WIDTH, _MOST_WIDTH = 1 << 12, 1 << 16
"""Narrower blocks cost more in calls than they save in cache misses; wider ones gain nothing."""
_LINE = 16
"""Columns of float32 in a cache line."""
_LARGEST_SUM = 2.0**127
"""Half of where float32 ends, which leaves room for the roundings of a sum."""
SHARE_COLUMNS = 1 << 13
"""Coordinates looked at for the shares of a report, evenly spaced; a share is then known to 1 %."""


class CoordinateRule(Rule):
    """A rule that treats each coordinate alike and knows nothing of the others."""

    pairwise = False

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        if replaced_after(cls, "ranks", {"combine"}):
            cls.ranks = CoordinateRule.ranks  # type: ignore[method-assign]

    @abstractmethod
    def combine(self, block_NB: Block, f: int, *, exact: bool, out_B: Block | None = None) -> Block:
        """Return the result (B) for one block in the working dtype, valid until the next call.

        The block is a read-only NumPy array; in ``fast`` on an accelerator a tensor, not to be
        written either.
        exact: with one result on every machine; otherwise a sum may be rounded to, and overflow,
        the block's dtype. ``out_B``: float32, where the result may be put.
        """

    def behind(self, block_NB: Block, f: int) -> list[Block]:
        """Return the values behind the result, valid until the next call.

        They are rows (B): a contribution counts at a coordinate where it lies between the least and
        the greatest of them. By default all count.
        """
        return [*block_NB]

    def ranks(self, m: int, f: int) -> tuple[int, int, int] | None:
        """Say of which ranks of m values the result is the mean: first, last and ``nearest`` as
        ``mean_of_ranks`` takes them. None for a rule that is no such mean, and for a subclass
        that replaces ``combine`` alone."""
        return None

    def reads_gram(self, stages: tuple[PreAggregation, ...]) -> bool:
        """Only stages look at more than one coordinate."""
        return bool(stages)

    def plan(self, gram_TT: Float64s | None, case: GramContext) -> Plan:
        """See Rule."""
        if gram_TT is None:
            return Plan(None, case.f)
        mixture = Mixture(gram_TT, case)
        return Plan(mixture.coefficients_MT, mixture.f, mixture.refused, mixture.norms_N)

    def in_one_pass(self, work: Work) -> bool:
        """See Rule."""
        if serving(work.rows_ND):
            done = self._compiled(work, None, work.f, exact=work.exact, guarded=True)
            return done and not _overflowed(work)
        match self.ranks(work.rows_ND.shape[0], work.f):
            case (first, last, 0) if work.out_D.is_cpu:
                return _ranks_within_bounds(work, first, last)
        return False

    def carry_out(self, work: Work, plan: Plan) -> AggregationInfo:
        """See Rule."""
        n, mixing_MN = work.rows_ND.shape[0], plan.mixing_MT
        if mixing_MN is not None:
            mixing_MN = mixing_MN[:, :n]
        counts_M = self._combine_all(work, mixing_MN, plan.f, exact=work.exact)
        if _overflowed(work):
            counts_M = self._combine_all(work, mixing_MN, plan.f, exact=True)
        if mixing_MN is not None:
            counts_M = matmul_in_order(counts_M[None, :], mixing_MN)[0]
        norms_N = plan.norms_N or (row_norms(work.rows_ND) if work.info else [])
        return AggregationInfo(shares(counts_M), plan.refused, norms_N)

    def _combine_all(
        self, work: Work, mixing_MN: Float64s | None, f: int, *, exact: bool
    ) -> Float64s:
        """Write the result; return in how many of the sampled coordinates each row was kept."""
        n, d = work.rows_ND.shape
        m = n if mixing_MN is None else len(mixing_MN)
        if not d or (not work.info and self._compiled(work, mixing_MN, f, exact=exact)):
            return np.zeros(m)
        quick = _block_width(m, d, _QUICK_VALUES) if mixing_MN is None else PLAIN_COLUMNS
        width = _block_width(m, d) if work.exact else quick
        out_D, every, samples = as_block(work.out_D), -(-d // SHARE_COLUMNS), []
        mixed = _mixed(mixing_MN, work.rows_ND, width, exact=work.exact)
        for span, block_MB in zip(spans(d, width), mixed, strict=True):
            into_B = out_D[span]
            if isinstance(block_MB, np.ndarray):
                block_MB.flags.writeable = False  # it may be the caller's updates
            found_B = self.combine(block_MB, f, exact=exact, out_B=into_B)
            # what overflows in ``fast`` is made again, exact
            self.returned(found_B, into_B.shape, "a value for each column", finite=exact)
            if found_B is not into_B:
                into_B[:] = found_B
            if work.info:
                samples.append(block_MB[:, ::every] + 0)  # a copy
        if not work.info:
            return np.zeros(m)
        some_MS = functions_of(out_D).hstack(samples)
        return np.array(_kept_within(some_MS, self.behind(some_MS, f)), np.float64)

    def _compiled(
        self, work: Work, mixing_MN: Float64s | None, f: int, *, exact: bool, guarded: bool = False
    ) -> bool:
        """Write the result by loops that mix and rank what lies in the cache, where they serve."""
        n, d = work.rows_ND.shape
        kernels, m = serving(work.rows_ND), n if mixing_MN is None else len(mixing_MN)
        wanted, width = self.ranks(m, f), _block_width(m, d)
        if kernels is None or wanted is None:
            return False
        mixture = picked = None
        if mixing_MN is not None and not (picked := _picked(mixing_MN)):
            mixture = Mixer(mixing_MN).compiled(width)
        first, last, nearest = wanted
        network = pairs(m, first, last)
        for span, read in float32_blocks(work.rows_ND, width):
            rows, out_B = read.picked(picked) if picked else read, work.out_D[span].numpy()
            if mixture is not None:
                kernels.mixed_ranks(rows, mixture, network, (first, last), out_B, nearest=nearest)
            elif not kernels.ranks(
                rows, network, (first, last), out_B, nearest=nearest, exact=exact, guarded=guarded
            ):
                return False
        return True


def _ranks_within_bounds(work: Work, first: int, last: int) -> bool:
    """Write the mean of these ranks as far as the network's extremes show that all values are
    numbers and no sum overflows; say whether that was to the end."""
    (n, d), blocks, out_D = work.rows_ND.shape, Blocks(work.rows_ND), work.out_D.numpy()
    most = _LARGEST_SUM / n
    for span in spans(d, -(-_block_width(n, d, _QUICK_VALUES) // _LINE) * _LINE):
        *kept, low_B, high_B = order_statistics(
            blocks[span], first, last, ordered=work.exact, extremes=True
        )
        if not (-most < low_B.min() and high_B.max() < most):
            return False
        mean_of(kept, exact=work.exact, out_B=out_D[span])
    return True


def _overflowed(work: Work) -> bool:
    """Whether a sum of float32 overflowed, or at least that of all results does."""
    return not (work.exact or math.isfinite(work.out_D.sum()))


def _block_width(m: int, d: int, values: int = _BLOCK_VALUES) -> int:
    """Columns of a block of m rows, such that the blocks of d columns are alike."""
    widest = min(max(values // m, _LEAST_WIDTH), _MOST_WIDTH)
    return -(-d // max(1, -(-d // widest))) or 1


def _picked(mixing_MN: Float64s) -> list[int]:
    """Return which rows the mixed ones are, or none if one of those is no row as it was."""
    rows_M, ones = mixing_MN.argmax(1), np.ones(len(mixing_MN))
    whole = np.count_nonzero(mixing_MN) == len(ones) and np.array_equal(mixing_MN.max(1), ones)
    return rows_M.tolist() if whole else []


def _kept_within(block_MS: Block, kept: list[Block]) -> list[int]:
    """Return for each row at how many coordinates it lies in the range of the kept values."""
    namespace = functions_of(block_MS)
    low_S, high_S = reduce(namespace.minimum, kept), reduce(namespace.maximum, kept)
    return [int(namespace.count_nonzero((x_S >= low_S) & (x_S <= high_S))) for x_S in block_MS]


def _mixed(
    mixing_MN: Float64s | None, rows_ND: RowSource, width: int, *, exact: bool
) -> Iterator[Block]:
    """Yield the (mixed) rows by blocks of ``width`` columns, each valid until the next one."""
    dtype, device = working_dtype(rows_ND.dtype), "cpu" if exact else rows_ND.device
    read = (rows_ND[:, span].to(device, dtype) for span in wide_spans(rows_ND, width))
    blocks = (block_NB for wide_NB in read for block_NB in torch.split(wide_NB, width, 1))
    if mixing_MN is None:
        yield from map(as_block, blocks)
    elif not exact:
        weights_MN = torch.from_numpy(mixing_MN).to(device, dtype)
        yield from (as_block(plain_product(weights_MN, block_NB)) for block_NB in blocks)
    else:
        mixer = Mixer(mixing_MN)
        room = torch.empty(len(mixing_MN) * width, dtype=dtype, device=device)
        for block_NB in blocks:
            mixed_MB = room[: len(mixing_MN) * block_NB.shape[1]].view(len(mixing_MN), -1)
            mix_rows(mixer, block_NB, mixed_MB, width)
            yield mixed_MB.numpy()


class RankRule(CoordinateRule):
    """The mean of the ranks ``kept(n, f)`` of each coordinate, by a min/max network."""

    @abstractmethod
    def kept(self, n: int, f: int) -> tuple[int, int]:
        """Return the first kept rank of n, counted from 0, and the one after the last."""

    def ranks(self, m: int, f: int) -> tuple[int, int, int]:
        """Those that are kept."""
        return (*self.kept(m, f), 0)

    def combine(self, block_NB: Block, f: int, *, exact: bool, out_B: Block | None = None) -> Block:
        """See CoordinateRule."""
        first, last = self.kept(block_NB.shape[0], f)
        quick_B = mean_of_ranks(block_NB, first, last, exact=exact, out_B=out_B)
        if quick_B is not None:
            return quick_B
        ordered = exact and last - first > 2  # a sum of two has the same bits either way
        return mean_of(order_statistics(block_NB, first, last, ordered=ordered), exact=exact)

    def behind(self, block_NB: Block, f: int) -> list[Block]:
        """See CoordinateRule."""
        return order_statistics(block_NB, *self.kept(block_NB.shape[0], f), ordered=False)


class Median(RankRule):
    """Coordinate-wise median; for even n the mean of both middle values.

    (x_(⌈n/2⌉) + x_(⌊n/2⌋+1))/2, with x_(1) <= … <= x_(n) the values of a coordinate.
    Need 2f < n. Cost O(n log² n · d). Proven: κ = 4(1 + f/(n − 2f))².
    Source: after Yin et al. 2018, "Byzantine-robust distributed learning: towards optimal
    statistical rates", definition 1.
    """

    name = "median"

    def kappa(self, n: int, f: int) -> float:
        """4(1 + f/(n − 2f))²: Guerraoui, Gupta and Pinot 2024, table 5.1."""
        return 4 * (1 + f / (n - 2 * f)) ** 2

    def kept(self, n: int, f: int) -> tuple[int, int]:
        """The middle rank, or both."""
        return (n - 1) // 2, n // 2 + 1


class TrimmedMean(RankRule):
    """Mean of each coordinate without its f smallest and f largest values.

    (x_(f+1) + … + x_(n−f))/(n − 2f), with x_(1) <= … <= x_(n) the values of a coordinate.
    Need 2f < n. Cost O(n log² n · d). With f = 0 it is the mean.
    Proven: κ = 6f/(n − 2f)·(1 + f/(n − 2f)).
    Source: after Yin et al. 2018, "Byzantine-robust distributed learning: towards optimal
    statistical rates", definition 2, with the trimmed share β = f/n.
    """

    name = "trimmed_mean"

    def kappa(self, n: int, f: int) -> float:
        """6f/(n − 2f)·(1 + f/(n − 2f)): Guerraoui, Gupta and Pinot 2024, table 5.1."""
        return 6 * f / (n - 2 * f) * (1 + f / (n - 2 * f))

    def kept(self, n: int, f: int) -> tuple[int, int]:
        """All ranks but f at either end."""
        return f, n - f


class ClosestToMedian(CoordinateRule):
    """The mean of the ``count(n, f)`` values that lie nearest to the median of their coordinate.

    They are neighbours in the sorted column, so rank k (of those above the count) is exchanged for
    rank k + count where that one is nearer. Of two values equally near the smaller one is taken.
    """

    @abstractmethod
    def count(self, m: int, f: int) -> int:
        """How many of m values are kept."""

    def ranks(self, m: int, f: int) -> tuple[int, int, int]:
        """The nearest of all."""
        return 0, m, self.count(m, f)

    def combine(self, block_NB: Block, f: int, *, exact: bool, out_B: Block | None = None) -> Block:
        """See CoordinateRule."""
        m = block_NB.shape[0]
        quick_B = mean_of_ranks(block_NB, 0, m, nearest=self.count(m, f), exact=exact, out_B=out_B)
        return mean_of(self.behind(block_NB, f), exact=exact) if quick_B is None else quick_B

    def behind(self, block_NB: Block, f: int) -> list[Block]:
        """See CoordinateRule."""
        m = block_NB.shape[0]
        count = self.count(m, f)
        rows = order_statistics(block_NB, 0, m)
        middle, where = rows[(m - 1) // 2 : m // 2 + 1], functions_of(block_NB).where
        with np.errstate(over="ignore"):  # a distance that overflows is the greater one
            for low in reversed(range(m - count)):  # upwards none would rise by two counts
                below_B, above_B = rows[low], rows[low + count]
                # not by the median itself, which is rounded where m is even
                up_B = reduce(add, [above_B - middle_B for middle_B in middle])
                down_B = reduce(add, [middle_B - below_B for middle_B in middle])
                rows[low] = where(up_B < down_B, above_B, below_B)
        return rows[:count]


class MeaMed(ClosestToMedian):
    """Mean around the median: each coordinate's mean of the n − f values nearest to its median.

    F_k = Σ_{i∈S_k} x_ik/(n − f), S_k the n − f rows of the least |x_ik − median_k|.
    Of two values equally near the smaller one is taken. Need 2f < n. Cost O(n log² n · d).
    No published κ. Source: after Xie, Koyejo and Gupta 2018, "Generalized Byzantine-tolerant SGD",
    as stated by Baruch, Baruch and Goldberg 2019, "A little is enough", section 2.3, variant 1.
    """

    name = "meamed"

    def count(self, m: int, f: int) -> int:
        """n − f."""
        return m - f


class SignMajority(CoordinateRule):
    """sign(Σ sign(x_i)) of each coordinate: −1, 0 or 1, whatever the length of the rows.

    Zero where the votes are even. A row counts where its sign is the result's. Need 2f < n.
    Cost O(nd). No κ: the result is a direction, not an estimate of the mean.
    Source: after Bernstein et al. 2019, "signSGD with majority vote is communication efficient and
    fault tolerant", algorithm 1.
    """

    name = "sign_majority"

    def combine(self, block_NB: Block, f: int, *, exact: bool, out_B: Block | None = None) -> Block:
        """See CoordinateRule."""
        namespace = functions_of(block_NB)
        votes_B = reduce(lambda total, row: total + namespace.sign(row), block_NB, block_NB[0] * 0)
        return namespace.sign(votes_B) + 0

    def behind(self, block_NB: Block, f: int) -> list[Block]:
        """See CoordinateRule."""
        result_B, limits = (
            self.combine(block_NB, f, exact=True),
            np.finfo(f"f{block_NB.dtype.itemsize}"),
        )
        return [result_B * float(limits.tiny), result_B * float(limits.max)]
