"""Bound each update in each rare row, so that it cannot spend its whole norm on a few of them.

In row r of a tensor, every update is clipped to the larger of two norms:

* the (f + 1)-th largest norm that the updates have in that row;
* the (f + 1)-th largest of the updates' *typical* norms in the tensor. An update's typical norm is
  the median over its nonzero rows with a gradient. This keeps a signal that only one member has.

Some honest update reaches each of the two. A tensor for which at most 2f updates have a gradient
has no such bound, because f attackers could shrink it to zero. The result is bitwise identical on
every CPU.

Shape suffixes: N updates, P columns, B columns of one block, R rows of one tensor, E edges.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np
from torch import Tensor

from torchbft.tensors.exact import Array, RowSource, map_spans, spans, sqrt
from torchbft.tensors.exact.blocks import COMPILED_COLUMNS, READ_VALUES
from torchbft.tensors.kernels import active
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.matrix.columns import Columns
from torchbft.tensors.matrix.idle_rows import rows_without_gradient

BLOCK_COLUMNS = 1 << 14
"""Sums of squares are rounded once per block, so the roots depend on this."""


def write_bounded_mean(
    rows_NP: RowSource,
    columns: Columns,
    layouts: Sequence[StateLayout],
    rare: Array,
    limits_N: Array,
    f: int,
    out_P: Tensor,
    *,
    bounds_idle: bool = False,
) -> None:
    """Overwrite the rare rows of ``out_P`` with the mean of the updates, clipped row by row.

    Args:
        rows_NP: The updates.
        columns: The parameter values that they hold.
        layouts: Each update's own layout, which has its marks.
        rare: Whether each row of the model is rare.
        limits_N: The largest factor with which each update may enter the mean, at most 1.
        f: How many of the updates may be Byzantine.
        out_P: The aggregate.
        bounds_idle: Always bound the updates that claim to have no gradient for a tensor. An
            attacker could otherwise lift that tensor's bound by such a claim.
    """
    layout = columns.layout
    has_gradient = [~rows_without_gradient(own) for own in layouts]
    for spec, place in layout.group("parameter"):
        rare_R = rare[layout.rows[spec.name]]
        if not (spec.size and rare_R.any()):
            continue
        width = spec.size // len(rare_R)
        edges_E = columns.edges(place.start + width * np.arange(len(rare_R) + 1))
        trained_NR = np.stack([own[layout.rows[spec.name]] for own in has_gradient])
        factors_NR = np.broadcast_to(limits_N[:, None], trained_NR.shape)
        is_trained_N1 = trained_NR.any(axis=1, keepdims=True)
        is_bounded_N1 = (np.count_nonzero(is_trained_N1) > 2 * f) | (bounds_idle & ~is_trained_N1)
        if is_bounded_N1.any():
            clipping_NR = _clipping_factors(_row_norms(rows_NP, edges_E), trained_NR, f)
            factors_NR = np.minimum(factors_NR, np.where(is_bounded_N1, clipping_NR, 1.0))
        _write_mean(rows_NP, edges_E, rare_R, factors_NR, out_P)


def _wide_spans(rows_NP: RowSource, edges_E: Array) -> Iterator[slice]:
    """Yield a tensor's columns, several whole blocks at a time."""
    columns = min(COMPILED_COLUMNS, READ_VALUES // rows_NP.shape[0])
    width = max(columns // BLOCK_COLUMNS, 1) * BLOCK_COLUMNS
    for own in spans(int(edges_E[-1] - edges_E[0]), width):
        yield slice(int(edges_E[0]) + own.start, int(edges_E[0]) + own.stop)


def _rows_in(edges_E: Array, span: slice) -> tuple[slice, Array]:
    """Return the rows that a block touches, and how many of its columns each has."""
    first, last = np.searchsorted(edges_E, (span.start, span.stop - 1), side="right") - 1
    return slice(first, last + 1), np.diff(edges_E[first : last + 2].clip(span.start, span.stop))


def _row_norms(rows_NP: RowSource, edges_E: Array) -> Array:
    # A run ends wherever a row or a block does.
    cuts_E = np.union1d(edges_E, np.arange(edges_E[0], edges_E[-1], BLOCK_COLUMNS))
    owners = np.searchsorted(edges_E, cuts_E[:-1], side="right") - 1

    def squares(span: slice) -> tuple[slice, Array]:
        runs, counts_R = _rows_in(cuts_E, span)
        return runs, run_squares(rows_NP[:, span].numpy(), counts_R)

    total_NR = np.zeros((rows_NP.shape[0], len(edges_E) - 1))
    for runs, squares_NR in map_spans(squares, rows_NP, _wide_spans(rows_NP, edges_E)):
        np.add.at(total_NR.T, owners[runs], squares_NR.T)  # in order
    return sqrt(total_NR)


def run_squares(block_NB: Array, counts_R: Array) -> Array:
    """Return each update's sum of squares in consecutive runs of columns, added in order."""
    if (kernels := active()) is not None:
        return kernels.round.run_squares(np.ascontiguousarray(block_NB), counts_R)
    index_B = np.repeat(np.arange(len(counts_R)), counts_R)
    squares_NB = np.square(block_NB, dtype=np.float64)
    return np.stack([np.bincount(index_B, squares_B) for squares_B in squares_NB])


def _clipping_factors(norms_NR: Array, trained_NR: Array, f: int) -> Array:
    typical_N = np.zeros(len(norms_NR))
    for index, (norms_R, trained_R) in enumerate(zip(norms_NR, trained_NR, strict=True)):
        if len(own := np.sort(norms_R[trained_R & (norms_R > 0)])):
            typical_N[index] = own[len(own) // 2]
    bounds_R = np.maximum(np.sort(norms_NR, axis=0)[-f - 1], np.sort(typical_N)[-f - 1])
    factors_NR: Array = np.ones_like(norms_NR)
    np.divide(bounds_R, norms_NR, out=factors_NR, where=norms_NR > bounds_R)
    return factors_NR


def _write_mean(
    rows_NP: RowSource, edges_E: Array, rare_R: Array, factors_NR: Array, out_P: Tensor
) -> None:
    def write(span: slice) -> None:
        rows, counts_R = _rows_in(edges_E, span)
        if rare_R[rows].any():
            mean_B = _run_mean(rows_NP[:, span].numpy(), counts_R, factors_NR[:, rows])
            np.copyto(out_P[span].numpy(), mean_B, where=np.repeat(rare_R[rows], counts_R))

    [*map_spans(write, rows_NP, _wide_spans(rows_NP, edges_E))]


def _run_mean(block_NB: Array, counts_R: Array, factors_NR: Array) -> Array:
    """Return the float32 mean of the updates, each with a factor for each run of columns."""
    if (kernels := active()) is not None:
        arrays = map(np.ascontiguousarray, (block_NB, counts_R, factors_NR))
        return kernels.round.run_mean(*arrays)
    total_B = np.zeros(block_NB.shape[1])
    for factors_R, values_B in zip(factors_NR, block_NB, strict=True):
        total_B += np.repeat(factors_R, counts_R) * values_B
    return (total_B / len(block_NB)).astype(np.float32)
