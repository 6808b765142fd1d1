"""Reproducible sums: either exact on a grid, or rounded step by step in a fixed order.

``mm``, ``dot``, ``sum``, ``norm``, ``addcmul`` and ``add(alpha=)`` are never applied to inexact
values here, because their results depend on the thread count or SIMD width. Elementwise add,
multiply and divide are correctly rounded (IEEE 754) in both torch and NumPy. ``torch.sqrt`` is not:
on a CPU it may call MKL, whose last bit is wrong for 0.7 % to 19 % of inputs depending on
``MKL_CBWR``. Use this module's ``sqrt`` instead.

Everything runs on the CPU, through NumPy if the operands are small.

Shape suffixes: N input rows, M output rows, D columns, B columns of one block, K a contracted axis
or a number of blocks, T points of a Gram matrix.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import overload

import numpy as np
import torch
from torch import Tensor

from torchbft.tensors.exact.blocks import (
    RoundRows,
    RowSource,
    float32_blocks,
    map_spans,
    read_float32,
    wide_spans,
)
from torchbft.tensors.exact.scaling import BLOCK_COLUMNS, Array, Float64s, magnitude, quantise_
from torchbft.tensors.kernels import active, kernels_for
from torchbft.tensors.workspace import workspace

WORK_VALUES = 1 << 17
"""Values in a work block: 1 MiB of float64, half of a core's L2 cache."""
_ALIGNED = 8
"""Float64 values in a SIMD register or cache line."""
_PRODUCT_VALUES = 1 << 16
"""Products or partial sums held in memory at a time: 512 KiB."""


def spans(columns: int, width: int) -> Iterator[slice]:
    """Yield consecutive slices of at most ``width`` that together cover ``columns`` columns."""
    for start in range(0, columns, width):
        yield slice(start, min(start + width, columns))


def sum_in_order(x: Array, axis: int = -1) -> Array:
    """Sum ``x`` over ``axis`` strictly left to right, in its own dtype. The result is never −0."""
    if 0 < x.size <= _PRODUCT_VALUES:  # one call instead of one per addition
        # Unlike sum, accumulate guarantees sequential order.
        running: Array = np.add.accumulate(x, axis, dtype=x.dtype)
        return np.asarray(running.take(-1, axis) + x.dtype.type(0.0))
    parts = np.moveaxis(x, axis, 0)
    total = np.zeros(parts.shape[1:], x.dtype)
    for part in parts:
        total += part
    return total


def add_in_order_(total: Float64s, terms: Float64s) -> None:
    """Add each of ``terms`` to ``total``, one after the other."""
    for term in terms:
        total += term


@overload
def sqrt(x: Tensor) -> Tensor: ...


@overload
def sqrt(x: Array) -> Array: ...


def sqrt(x: Tensor | Array) -> Tensor | Array:
    """Return the correctly rounded square root of float32 or float64 values >= 0."""
    if not isinstance(x, Tensor):
        return np.asarray(np.sqrt(x))
    if x.device.type != "cpu":
        return x.sqrt()
    return torch.from_numpy(np.asarray(np.sqrt(x.detach().numpy())))


def matmul_in_order(left_MK: Float64s, right_KN: Float64s) -> Float64s:
    """Multiply small float64 matrices, adding the rounded products strictly in the order of K."""
    if (kernels := active()) is not None and left_MK.shape[1] == len(right_KN):
        return kernels.product(left_MK, right_KN)
    out_MN = np.zeros((len(left_MK), right_KN.shape[1]))
    if right_KN.size:
        for span in spans(len(left_MK), max(1, _PRODUCT_VALUES // right_KN.size)):
            products_MKN = left_MK[span, :, None] * right_KN
            out_MN[span] += np.add.accumulate(products_MKN, axis=1)[:, -1]
    return out_MN


def block_columns(d: int) -> int:
    """Return a block width of at most 4096 that covers ``d`` columns with little padding."""
    blocks = max(1, -(-d // BLOCK_COLUMNS))
    return max(1, -(-d // (blocks * _ALIGNED))) * _ALIGNED


def add_gram_(points_TKB: Array, largest_TK: Array, total_TT: Float64s) -> None:
    """Quantise rows and add their inner products to a running total, block by block.

    Each block's product is exact, and is rounded once when it is added. Columns of zeros have no
    effect.

    Args:
        points_TKB: T rows in K blocks of at most 4096 columns. They are quantised in place.
        largest_TK: The largest magnitude of each row in each block.
        total_TT: The running total, updated in place, or one (K, T, T) for each block.
    """
    size, _, width = points_TKB.shape
    for index, block_TB in enumerate(quantise_(points_TKB, largest_TK).unbind(1)):
        factor_TB = block_TB
        if block_TB.dtype != torch.float64:
            factor_TB = torch.from_numpy(workspace("factor", size, width)).copy_(block_TB)
        own_TT = total_TT[index] if total_TT.ndim > 2 else total_TT
        own_TT += (factor_TB @ factor_TB.t()).numpy()


def gram(rows_ND: RowSource) -> Float64s:
    """Return the float64 Gram matrix of the rows, reproducibly.

    The rows are quantised in blocks of 4096 columns, and the exact products of the blocks are added
    in order. The relative error is about 1e-8 for typical rows.

    Args:
        rows_ND: Finite rows, with magnitudes of at most ``MAX_MAGNITUDE``.
    """
    n, d = rows_ND.shape
    total_NN = np.zeros((n, n))
    for span in spans(d, BLOCK_COLUMNS):
        points_NKB = _float64_copy(rows_ND[:, span])[:, None]
        add_gram_(points_NKB, magnitude(points_NKB, -1), total_NN)
    return total_NN


def row_norms(rows_ND: RowSource) -> list[float]:
    """Return the Euclidean norm of each row, the square root of ``row_squares``."""
    norms: list[float] = np.sqrt(row_squares(rows_ND)).tolist()
    return norms


def row_squares(rows_ND: RowSource, *, exact: bool = True) -> Float64s:
    """Return the squared norm of each row. It is non-finite if the row is.

    Args:
        rows_ND: The rows.
        exact: Sum the squares of quantised values exactly. Otherwise the C kernels, if available,
            sum the unquantised squares in float64.
    """
    total_N = np.zeros(rows_ND.shape[0])
    kernels = kernels_for(rows_ND)
    if kernels is not None and isinstance(rows_ND, RoundRows):

        def terms(span: slice) -> Float64s:
            if rows_ND.is_zero(span):
                return np.zeros((0, len(total_N)))
            rows = read_float32(rows_ND, span)
            return kernels.block_squares(rows, span.stop - span.start, exact=exact)

        for terms_KN in map_spans(terms, rows_ND, wide_spans(rows_ND, BLOCK_COLUMNS)):
            add_in_order_(total_N, terms_KN)
        return total_N
    if kernels is not None:
        for span, rows in float32_blocks(rows_ND, BLOCK_COLUMNS):
            kernels.add_squares_(rows, span.stop - span.start, total_N, exact=exact)
        return total_N
    for span in spans(rows_ND.shape[1], BLOCK_COLUMNS):
        block_NB = quantise_(_float64_copy(rows_ND[:, span]))
        total_N += block_NB.mul_(block_NB).sum(1).numpy()
    return total_N


def _float64_copy(block_NB: Tensor) -> Float64s:
    copied: Float64s = block_NB.to("cpu", torch.float64, copy=True).contiguous().numpy()
    return copied
