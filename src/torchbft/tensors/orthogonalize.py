"""Even out the singular values of each matrix of an update, bitwise reproducibly.

A few directions dominate an update, and the inner steps have already converged along them. Momentum
is needed along the many weak ones. So, as in Muon (Jordan et al. 2024), Newton-Schulz iterations
bring the singular values close together. There are three differences:

* The shorter side of a matrix is split into blocks, so the cost is linear in the model's size.
* Each block keeps its Frobenius norm, so the result needs no learning rate of its own, and is never
  larger than the aggregate.
* The iterations run on the block's Gram matrix, with exact or ordered products.

Shape suffixes: D parameter values, R rows of the model, S and L the sides of a block.
"""

from __future__ import annotations

import math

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
from torchbft.tensors.layout import StateLayout

BLOCK_SIDE = 64
"""A block costs about four times this many floating-point operations per value."""
WEAKEST, EVEN_ENOUGH = 0.2, 0.7
"""Singular values above ``WEAKEST`` times their root mean square end within a factor of
``EVEN_ENOUGH`` of each other. Smaller ones are mostly noise, and grow less."""


def orthogonalize_(values_D: Tensor, layout: StateLayout, skipped_R: Array) -> None:
    """Orthogonalize each matrix in place. Further dimensions are flattened into the second.

    Args:
        values_D: Finite float32 values for the parameters that ``layout`` stores.
        layout: Gives the shapes.
        skipped_R: Rows that are left as they are, and do not affect the others.
    """
    for spec, place in layout.group("parameter"):
        if not 1 < spec.rows < spec.size:
            continue
        matrix = values_D[place].view(spec.rows, -1)
        skipped = torch.from_numpy(np.flatnonzero(skipped_R[layout.rows[spec.name]]))
        if len(skipped) == spec.rows:
            continue
        saved = matrix[skipped]
        matrix[skipped] = 0.0
        wide = matrix if len(matrix) <= matrix.shape[1] else matrix.t()
        for span in spans(len(wide), BLOCK_SIDE):
            _orthogonalize_block_(wide[span])
        matrix[skipped] = saved


def _orthogonalize_block_(block_SL: Tensor) -> None:
    gram_SS = gram(block_SL)
    if not (square := _trace(gram_SS)):
        return
    # Both factors are on grids of 20 bits, so their product is exact in any order.
    mixing_SS = quantise_(_whitening(gram_SS / square))
    for span in spans(block_SL.shape[1], BLOCK_COLUMNS):
        part_SL = block_SL[:, span].to(torch.float64, memory_format=torch.contiguous_format)
        quantise_(part_SL.numpy().reshape(1, -1))
        block_SL[:, span] = torch.mm(mixing_SS, part_SL).add_(0.0)  # −0 + 0 is +0


def _whitening(gram_SS: Float64s) -> Float64s:
    """Return Q such that QX has even singular values and norm 1, given XXᵀ of trace 1.

    Each step applies the odd cubic that best maps [low, 1] towards 1 (Chen and Chow 2014).
    """
    mixing_SS = identity_SS = np.eye(len(gram_SS))
    low = WEAKEST / math.sqrt(len(gram_SS))
    while low < EVEN_ENOUGH:
        square = 3 / (1 + low + low * low)
        linear = 1.5 * math.sqrt(square)
        cubic = linear * square / 3
        step_SS = identity_SS * linear - gram_SS * cubic
        mixing_SS = matmul_in_order(step_SS, mixing_SS)
        gram_SS = matmul_in_order(matmul_in_order(step_SS, gram_SS), step_SS)
        low *= linear - cubic * low * low
    return mixing_SS / math.sqrt(_trace(gram_SS))


def _trace(matrix_SS: Float64s) -> float:
    return float(sum_in_order(matrix_SS.diagonal()))
