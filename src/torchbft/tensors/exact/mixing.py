"""Bitwise reproducible weighted sums of rows.

Shape suffixes: N input rows, U input rows with non-zero weight, M output rows, D columns, B columns
of one block.
"""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from torchbft.tensors.exact.blocks import (
    Blocks,
    RoundRows,
    RowSource,
    float32_blocks,
    map_spans,
    read_float32,
    wide_spans,
    working_dtype,
)
from torchbft.tensors.exact.scaling import Array, Float64s, all_finite, magnitude, rounder, to_grid_
from torchbft.tensors.exact.sums import spans
from torchbft.tensors.kernels import MixingSpec, RowPointers, active, kernels_for
from torchbft.tensors.workspace import workspace

WORK_COLUMNS = 1 << 14
"""Columns of a block of ``weighted_sum``: a float64 row is 128 KiB."""
_EXACT_BITS = 52
"""Sums of integers up to 2^52 are exact in float64, with one bit to spare."""
_TILE_COLUMNS = 2048
"""Block width for term-by-term sums in the C kernels: a few rows fit in the L1 cache."""
_DENSE = 4
"""Terms per input row above which the exact matrix product is cheaper. It makes about four more
passes over the rows."""


class Mixer:
    """Multiplies blocks of rows by a fixed mixing matrix, reproducibly.

    In general the matrix is applied term by term in row order, rounding each product and each sum
    in float64. The result is rounded once more to the output dtype. Rows of weight 0 are ignored.

    A dense matrix with a single distinct non-zero value per column, as nearest-neighbour mixing and
    clipping produce, takes a faster path. Each row is scaled by its value, the block is rounded to
    one grid of at most 2^(52 − ⌈log2 N⌉) steps, and the rows are added by an exact product with a
    0/1 matrix. The error is at most one step, relative to the largest magnitude in the block.

    Args:
        mixing_MN: The weight of each input row in each output row.
        on_grid: Allow the faster path.
    """

    def __init__(self, mixing_MN: Float64s, *, on_grid: bool = True) -> None:
        self._mixing_MN = mixing_MN
        self.by_product = on_grid and np.count_nonzero(mixing_MN) > _DENSE * mixing_MN.shape[1]
        if not self.by_product:
            return
        chosen_MN = mixing_MN != 0
        column_N = mixing_MN.max(0)
        self.by_product = bool((mixing_MN == chosen_MN * column_N).all())
        self._weight_N = column_N
        self._chosen_MN = chosen_MN
        self._bits = _EXACT_BITS - (len(column_N) - 1).bit_length()

    def __call__(self, block_NB: Array, out_MB: Array) -> None:
        """Write the mixed rows to ``out_MB``. The input must be finite float32 or float64."""
        if self.by_product:
            self._multiply(block_NB, out_MB)
            return
        for out_B, weights_N in zip(out_MB, self._mixing_MN.tolist(), strict=True):
            np.copyto(out_B, _weighted(weights_N, block_NB), casting="same_kind")

    def compiled(self, width: int) -> MixingSpec:
        """Return this mixing as an argument for the C kernels, in blocks of ``width``."""
        m, n = self._mixing_MN.shape
        if not self.by_product:
            return MixingSpec(self._mixing_MN, None, m, _TILE_COLUMNS, 0)
        excluded = np.empty((m, n + 1), np.int32)
        excluded[:, 0] = n - self._chosen_MN.sum(1)
        excluded[:, 1:] = self._chosen_MN.argsort(kind="stable")
        return MixingSpec(self._weight_N, excluded, m, width, self._bits)

    def _multiply(self, block_NB: Array, out_MB: Array) -> None:
        used = slice(None) if self._weight_N.all() else np.flatnonzero(self._weight_N)
        rows_UB = block_NB[used]
        terms_UB = workspace("terms", *rows_UB.shape)
        np.copyto(terms_UB, rows_UB)
        torch.from_numpy(terms_UB).mul_(torch.from_numpy(self._weight_N[used, None]))
        largest = magnitude(terms_UB.reshape(1, -1), 1)
        rounded_UB = to_grid_(terms_UB, rounder(largest, self._bits))
        mixed_MB = workspace("sums", *out_MB.shape)
        chosen_MU = torch.from_numpy(self._chosen_MN[:, used].astype(np.float64))
        torch.mm(chosen_MU, rounded_UB, out=torch.from_numpy(mixed_MB))
        np.copyto(out_MB, mixed_MB, casting="same_kind")


def _weighted(weights_N: list[float], block_NB: Array) -> Float64s:
    sums: list[Float64s] = [*workspace("sums", 2, block_NB.shape[1])]
    total_B, term_B = sums
    total_B.fill(0.0)
    scaled_B = torch.from_numpy(term_B)
    for weight, row_B in zip(weights_N, block_NB, strict=True):
        if weight != 0.0:
            np.copyto(term_B, row_B)
            scaled_B.mul_(weight)
            total_B += term_B
    return total_B


def weighted_sum(
    weights_N: Float64s, rows_ND: RowSource, out_D: Tensor | None = None, *, exact: bool = True
) -> Tensor:
    """Return Σ_n w_n·x_n in the ``working_dtype``.

    Args:
        weights_N: The weight of each row. Rows of weight 0 are not read.
        rows_ND: The rows.
        out_D: Receives the result, if given.
        exact: Add the rows in order on the CPU, rounding each product and each sum in float64.
            Otherwise use ordinary products in the result's dtype on the rows' device, and fall back
            to the exact sum on overflow.
    """
    if out_D is None:
        out_D = torch.empty(rows_ND.shape[1], dtype=working_dtype(rows_ND.dtype))
    kernels = kernels_for(rows_ND)
    if kernels is not None and isinstance(rows_ND, RoundRows):

        def write(span: slice) -> None:
            kernels.weighted(read_float32(rows_ND, span), weights_N, out_D, span, exact=True)

        if not rows_ND.sum_directly(weights_N, out_D):
            [*map_spans(write, rows_ND, wide_spans(rows_ND, 1))]
    elif kernels is not None:
        for span, rows in float32_blocks(rows_ND):
            if exact or not kernels.weighted(
                rows, weights_N, out_D, span, exact=False, guarded=True
            ):
                kernels.weighted(rows, weights_N, out_D, span, exact=True)
    elif exact:
        blocks = Blocks(rows_ND)
        weights = weights_N.tolist()
        filled_D = out_D.numpy()
        for span in spans(len(out_D), WORK_COLUMNS):
            np.copyto(filled_D[span], _weighted(weights, blocks[span]), casting="same_kind")
    else:
        _weighted_sum_inexact(weights_N, rows_ND, out_D)
        if not all_finite(out_D):
            out_D.copy_(weighted_sum(weights_N, rows_ND))
    return out_D


def mix_rows(mixer: Mixer, rows_ND: RowSource, out_MD: Tensor, width: int = _TILE_COLUMNS) -> None:
    """Apply a ``Mixer`` to whole rows.

    Args:
        mixer: The mixing to apply.
        rows_ND: Finite rows.
        out_MD: Receives the result. It must be contiguous, on the CPU and in the ``working_dtype``.
        width: Columns per block.
    """
    if (kernels := kernels_for(rows_ND)) is not None:
        mixture = mixer.compiled(width)
        for span, rows in float32_blocks(rows_ND, width):
            kernels.mixed(rows, mixture, out_MD, span)
        return
    blocks = Blocks(rows_ND)
    for span in spans(rows_ND.shape[1], width):
        mixer(blocks[span], out_MD[:, span].numpy())


def scale_rows_(factors_N: Float64s, rows_ND: Tensor) -> None:
    """Multiply each row by its factor in place, rounding like an exact ``weighted_sum``.

    Args:
        factors_N: One factor per row. Rows with factor 1 are not written.
        rows_ND: A contiguous float32 matrix on the CPU.
    """
    kernels = active()
    rows = RowPointers.of_matrix(rows_ND)
    d = rows_ND.shape[1]
    for row, factor in enumerate(factors_N.tolist()):
        if factor == 1.0:
            continue
        one_row = slice(row, row + 1)
        place = slice(row * d, (row + 1) * d)
        if kernels is None:
            weighted_sum(factors_N[one_row], rows_ND[one_row], rows_ND[row])
        else:
            kernels.weighted(rows.picked([row]), factors_N[one_row], rows_ND, place, exact=True)


def _weighted_sum_inexact(weights_N: Float64s, rows_ND: RowSource, out_D: Tensor) -> None:
    (used,) = np.nonzero(weights_N)
    chosen = slice(int(used[0]), int(used[0]) + 1) if len(used) == 1 else slice(None)
    by_N = torch.from_numpy(weights_N[chosen]).to(out_D)
    for span in spans(len(out_D), WORK_COLUMNS):
        torch.mv(rows_ND[chosen, span].to(out_D.dtype).t(), by_N, out=out_D[span])
