"""Weighted sums of rows with one value everywhere.

Shapes: N input rows, U of them used, M output rows, D columns, B columns of one block.
"""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from torchbft.tensors.exact.blocks import Blocks, RowSource, float32_blocks, working_dtype
from torchbft.tensors.exact.scaling import Array, Float64s, all_finite, magnitude, rounder, to_grid_
from torchbft.tensors.exact.sums import spans
from torchbft.tensors.kernels import Mixture, Rows, active, serving
from torchbft.tensors.workspace import workspace

WORK_COLUMNS = 1 << 14
"""Columns of a block of ``weighted_sum``: a float64 row is 128 KiB."""
_EXACT_BITS = 52
"""Sums of whole numbers up to 2^52 are exact in float64 with a bit to spare."""
_TILE_COLUMNS = 2048
"""Of a few terms, added by compiled loops: some rows of it fit the first-level cache."""
_DENSE = 4
"""Terms per input row from which the exact product is cheaper: it passes over the rows about four
times more."""


class Mixer:
    """Applies one mixing matrix (M x N) to blocks of rows.

    A matrix of many terms whose columns each hold one value and zeros, as after nearest-neighbour
    mixing and clipping, is applied as follows. The rows are scaled by their values, rounded to one
    grid for the block (at most 2^(52 − ⌈log2 N⌉) steps; an error of at most that fraction of the
    block's largest) and added by an exact product with a 0/1 matrix. Any other matrix is applied
    term by term, rows in order, each product and each sum rounded in float64. One last rounding
    gives the result. Rows of weight 0 take no part. Without ``on_grid`` every matrix is applied
    term by term.
    """

    def __init__(self, mixing_MN: Float64s, *, on_grid: bool = True) -> None:
        self._mixing_MN = mixing_MN
        self.by_product = on_grid and np.count_nonzero(mixing_MN) > _DENSE * mixing_MN.shape[1]
        if not self.by_product:
            return
        chosen_MN, column_N = mixing_MN != 0, mixing_MN.max(0)
        self.by_product = bool((mixing_MN == chosen_MN * column_N).all())
        self._weight_N, self._chosen_MN = column_N, chosen_MN
        self._bits = _EXACT_BITS - (len(column_N) - 1).bit_length()

    def __call__(self, block_NB: Array, out_MB: Array) -> None:
        """Write the mixture of finite rows to ``out_MB``; both float32 or float64."""
        if self.by_product:
            self._multiply(block_NB, out_MB)
            return
        for out_B, weights_N in zip(out_MB, self._mixing_MN.tolist(), strict=True):
            np.copyto(out_B, _weighted(weights_N, block_NB), casting="same_kind")

    def compiled(self, width: int) -> Mixture:
        """Return the same for compiled loops, by blocks of ``width`` columns."""
        m, n = self._mixing_MN.shape
        if not self.by_product:
            return Mixture(self._mixing_MN, None, m, _TILE_COLUMNS, 0)
        listed = np.empty((m, n + 1), np.int32)
        listed[:, 0] = n - self._chosen_MN.sum(1)
        listed[:, 1:] = self._chosen_MN.argsort(kind="stable")
        return Mixture(self._weight_N, listed, m, width, self._bits)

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
    total_B: Float64s
    total_B, term_B = workspace("sums", 2, block_NB.shape[1])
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
    """Return Σ_n w_n·x_n: float32 (D,), or float64 when the rows are float64.

    Each product and each sum is rounded in float64, rows in order; one last rounding gives the
    result, on the CPU. Not exact: by products of the result's dtype, where the rows are, unless
    those overflow. Rows of weight 0 are not read. It is written to ``out_D`` if that is given.
    """
    if out_D is None:
        out_D = torch.empty(rows_ND.shape[1], dtype=working_dtype(rows_ND.dtype))
    if (kernels := serving(rows_ND)) is not None:
        for span, rows in float32_blocks(rows_ND):
            if exact or not kernels.weighted(
                rows, weights_N, out_D, span, exact=False, guarded=True
            ):
                kernels.weighted(rows, weights_N, out_D, span, exact=True)
    elif exact:
        blocks, weights, filled_D = Blocks(rows_ND), weights_N.tolist(), out_D.numpy()
        for span in spans(len(out_D), WORK_COLUMNS):
            np.copyto(filled_D[span], _weighted(weights, blocks[span]), casting="same_kind")
    else:
        _add_plainly(weights_N, rows_ND, out_D)
        if not all_finite(out_D):
            out_D.copy_(weighted_sum(weights_N, rows_ND))
    return out_D


def mix_rows(mixer: Mixer, rows_ND: RowSource, out_MD: Tensor, width: int = _TILE_COLUMNS) -> None:
    """Write the mixture of finite rows, by blocks of ``width`` columns, to a contiguous matrix of
    the working dtype on the CPU."""
    if (kernels := serving(rows_ND)) is not None:
        mixture = mixer.compiled(width)
        for span, rows in float32_blocks(rows_ND, width):
            kernels.mixed(rows, mixture, out_MD, span)
        return
    blocks = Blocks(rows_ND)
    for span in spans(rows_ND.shape[1], width):
        mixer(blocks[span], out_MD[:, span].numpy())


def scale_rows_(factors_N: Float64s, rows_ND: Tensor) -> None:
    """Multiply the rows of a contiguous float32 matrix on the CPU, each as an exact
    ``weighted_sum`` of it alone. Those of factor 1 are not touched."""
    kernels, rows, d = active(), Rows.of_matrix(rows_ND), rows_ND.shape[1]
    for row, factor in enumerate(factors_N.tolist()):
        if factor == 1.0:
            continue
        alone, place = slice(row, row + 1), slice(row * d, (row + 1) * d)
        if kernels is None:
            weighted_sum(factors_N[alone], rows_ND[alone], rows_ND[row])
        else:
            kernels.weighted(rows.picked([row]), factors_N[alone], rows_ND, place, exact=True)


def _add_plainly(weights_N: Float64s, rows_ND: RowSource, out_D: Tensor) -> None:
    (used,) = np.nonzero(weights_N)
    chosen = slice(int(used[0]), int(used[0]) + 1) if len(used) == 1 else slice(None)
    by_N = torch.from_numpy(weights_N[chosen]).to(out_D)
    for span in spans(len(out_D), WORK_COLUMNS):
        torch.mv(rows_ND[chosen, span].to(out_D.dtype).t(), by_N, out=out_D[span])
