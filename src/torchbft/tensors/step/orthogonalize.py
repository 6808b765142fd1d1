"""Even out the singular values of each matrix of an update, bitwise reproducibly.

A few directions dominate an update, and the inner steps have already converged along them. Momentum
is needed along the many weak ones. So, as in Muon (Jordan et al. 2024), Newton-Schulz iterations
bring the singular values close together. There are three differences:

* The shorter side of a matrix is split into blocks, so the cost is linear in the model's size.
* Each block keeps its Frobenius norm, so the result needs no learning rate of its own, and is never
  larger than the aggregate.
* The iterations run on the block's Gram matrix, with exact or ordered products.

This is the reference for ``kernels/step.h``, and runs only without the C kernels.

Shape suffixes: R rows of a matrix, W its columns, S and L the sides of a block.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

import numpy as np
import torch
from torch import Tensor

from torchbft.tensors.exact import (
    BLOCK_COLUMNS,
    Array,
    Float64s,
    gram,
    matmul_in_order,
    quantise_,
    spans,
    sum_in_order,
)
from torchbft.tensors.layout import TensorSpec

BLOCK_SIDE = 64
"""A dense block costs about three times this many floating-point operations per value."""
WEAKEST, EVEN_ENOUGH = 0.2, 0.7
"""Singular values above ``WEAKEST`` times their root mean square end within a factor of
``EVEN_ENOUGH`` of each other. Smaller ones are mostly noise, and grow less."""


def is_matrix(spec: TensorSpec) -> bool:
    """Return whether a parameter has several rows and several columns."""
    return 1 < spec.rows < spec.size


def orthogonalized(matrix_RW: Tensor, skipped_R: Array) -> Tensor:
    """Return an orthogonalized copy of a matrix.

    Args:
        matrix_RW: Finite float32 values.
        skipped_R: Rows that are left as they are, and do not affect the others.
    """
    result_RW = matrix_RW.clone()
    result_RW.numpy()[skipped_R] = 0.0
    wide = result_RW.t() if len(matrix_RW) > matrix_RW.shape[1] else result_RW
    for span in spans(len(wide), BLOCK_SIDE):
        gram_SS = gram(wide[span])
        if square := _trace(gram_SS):
            _multiply_(quantise_(_whitening(gram_SS / square)), wide[span])
    result_RW.numpy()[skipped_R] = matrix_RW.numpy()[skipped_R]
    return result_RW


def _multiply_(mixing_SS: Tensor, block_SL: Tensor) -> None:
    """Both factors are on grids of 20 bits, so their product is exact in any order."""
    for span in spans(block_SL.shape[1], BLOCK_COLUMNS):
        part_SL = block_SL[:, span].to(torch.float64, memory_format=torch.contiguous_format)
        quantise_(part_SL.numpy().reshape(1, -1))
        block_SL[:, span] = torch.mm(mixing_SS, part_SL).add_(0.0)  # −0 + 0 is +0


def whitening_steps(side: int) -> Iterator[tuple[float, float]]:
    """Yield a and b of each step X ← aX − bXXᵀX, for a block of norm 1 with so many rows.

    Each is the odd cubic that best maps [low, 1] towards 1 (Chen and Chow 2014).
    """
    low = WEAKEST / math.sqrt(side)
    while low < EVEN_ENOUGH:
        square = 3 / (1 + low + low * low)
        linear = 1.5 * math.sqrt(square)
        cubic = linear * square / 3
        yield linear, cubic
        low *= linear - cubic * low * low


def _whitening(gram_SS: Float64s) -> Float64s:
    """Return Q such that QX has even singular values and norm 1, given XXᵀ of trace 1."""
    mixing_SS = identity_SS = np.eye(len(gram_SS))
    for linear, cubic in whitening_steps(len(gram_SS)):
        step_SS = identity_SS * linear - gram_SS * cubic
        mixing_SS = matmul_in_order(step_SS, mixing_SS)
        gram_SS = matmul_in_order(matmul_in_order(step_SS, gram_SS), step_SS)
    return mixing_SS / math.sqrt(_trace(gram_SS))


def _trace(matrix_SS: Float64s) -> float:
    return float(sum_in_order(matrix_SS.diagonal()))
