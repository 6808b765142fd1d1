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
import torch
from torch import Tensor

from torchbft.tensors.exact import Array, RowSource, spans, sqrt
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
        if np.count_nonzero(trained_NR.any(axis=1)) > 2 * f:
            norms_NR = _row_norms(rows_NP, edges_E)
            factors_NR = np.minimum(factors_NR, _clipping_factors(norms_NR, trained_NR, f))
        _write_mean(rows_NP, edges_E, rare_R, factors_NR, out_P)


def _blocks(edges_E: Array) -> Iterator[tuple[slice, slice, Array]]:
    """Yield blocks of a tensor's columns, their rows, and each column's index among those."""
    for own in spans(int(edges_E[-1] - edges_E[0]), BLOCK_COLUMNS):
        span = slice(int(edges_E[0]) + own.start, int(edges_E[0]) + own.stop)
        first, last = np.searchsorted(edges_E, (span.start, span.stop - 1), side="right") - 1
        counts = np.diff(edges_E[first : last + 2].clip(span.start, span.stop))
        yield span, slice(first, last + 1), np.repeat(np.arange(len(counts)), counts)


def _row_norms(rows_NP: RowSource, edges_E: Array) -> Array:
    squares_NR = np.zeros((rows_NP.shape[0], len(edges_E) - 1))
    for span, rows, index_B in _blocks(edges_E):
        for squares_R, values_B in zip(squares_NR, rows_NP[:, span].numpy(), strict=True):
            # bincount adds in order, unlike sum.
            squares_R[rows] += np.bincount(index_B, np.square(values_B, dtype=np.float64))
    return sqrt(squares_NR)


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
    for span, rows, index_B in _blocks(edges_E):
        if not rare_R[rows].any():
            continue
        total_B = np.zeros(len(index_B))
        for factors_R, values_B in zip(factors_NR, rows_NP[:, span].numpy(), strict=True):
            total_B += factors_R[rows][index_B] * values_B
        mean_B = torch.from_numpy((total_B / len(factors_NR)).astype(np.float32))
        out_P[span] = torch.where(torch.from_numpy(rare_R[rows][index_B]), mean_B, out_P[span])
