"""Even out the singular values of each matrix of an update, bitwise reproducibly.

A few directions dominate an update, and the inner steps have already converged along them. Momentum
is needed along the many weak ones. So, as in Muon (Jordan et al. 2024), Newton-Schulz iterations
bring the singular values close together. There are three differences:

* The shorter side of a matrix is split into blocks, so the cost is linear in the model's size.
* Each block keeps its Frobenius norm, so the result needs no learning rate of its own, and is never
  larger than the aggregate.
* The iterations run on the block's Gram matrix, with exact or ordered products.

Only a *slab* of consecutive rows is in memory at a time. The blocks of a tall matrix cross all of
its slabs, so it is read twice: first for the Gram matrices, and then to be multiplied.

Shape suffixes: R rows of a matrix, H rows of a slab, W columns, S and L the sides of a block, B
consecutive values.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator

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
from torchbft.tensors.outer import STEP_VALUES
from torchbft.tensors.workspace import workspace

BLOCK_SIDE = 64
"""A block costs about four times this many floating-point operations per value."""
WEAKEST, EVEN_ENOUGH = 0.2, 0.7
"""Singular values above ``WEAKEST`` times their root mean square end within a factor of
``EVEN_ENOUGH`` of each other. Smaller ones are mostly noise, and grow less."""


def is_matrix(spec: TensorSpec) -> bool:
    """Return whether a parameter has several rows and several columns."""
    return 1 < spec.rows < spec.size


def orthogonalized(
    read: Callable[[slice], Tensor], spec: TensorSpec, skipped_R: Array
) -> Iterator[tuple[slice, Tensor]]:
    """Orthogonalize a matrix. Further dimensions are flattened into the second.

    Args:
        read: Returns a span of the flattened matrix, as finite float32 values.
        spec: Gives the shape, for which ``is_matrix`` must hold.
        skipped_R: Rows that are left as they are, and do not affect the others.

    Yields:
        Consecutive spans of the flattened result, each with values that the next may overwrite.
    """
    width = spec.size // spec.rows
    is_tall = spec.rows > width
    height = BLOCK_COLUMNS if is_tall else BLOCK_SIDE * max(STEP_VALUES // (BLOCK_SIDE * width), 1)
    buffer_HW = torch.empty(min(height, spec.rows), width, dtype=torch.float32, device="cpu")

    def slabs() -> Iterator[tuple[int, Tensor, Array]]:
        for rows in spans(spec.rows, height):
            first, slab_HW = rows.start * width, buffer_HW[: rows.stop - rows.start]
            for span in spans(slab_HW.numel(), STEP_VALUES):
                slab_HW.view(-1)[span] = read(slice(first + span.start, first + span.stop))
            yield first, slab_HW, np.flatnonzero(skipped_R[rows])

    mixings = []
    if is_tall:
        grams = [np.zeros((span.stop - span.start,) * 2) for span in spans(width, BLOCK_SIDE)]
        for _, slab_HW, skipped in slabs():
            slab_HW.numpy()[skipped] = 0.0
            for gram_SS, span in zip(grams, spans(width, BLOCK_SIDE), strict=True):
                gram_SS += gram(slab_HW.t()[span])
        mixings = [*map(_mixing, grams)]
    for first, slab_HW, skipped in slabs():
        saved = slab_HW.numpy()[skipped]
        slab_HW.numpy()[skipped] = 0.0
        wide = slab_HW.t() if is_tall else slab_HW
        for index, span in enumerate(spans(len(wide), BLOCK_SIDE)):
            mixing_SS = mixings[index] if is_tall else _mixing(gram(wide[span]))
            if mixing_SS is not None:
                _multiply_(mixing_SS, wide[span])
        slab_HW.numpy()[skipped] = saved
        for span in spans(slab_HW.numel(), STEP_VALUES):
            yield slice(first + span.start, first + span.stop), slab_HW.view(-1)[span]


def _mixing(gram_SS: Float64s) -> Tensor | None:
    """Return the matrix that orthogonalizes a block, or None for a block of zeros."""
    square = _trace(gram_SS)
    return quantise_(_whitening(gram_SS / square)) if square else None


def _multiply_(mixing_SS: Tensor, block_SL: Tensor) -> None:
    """Both factors are on grids of 20 bits, so their product is exact in any order."""
    for span in spans(block_SL.shape[1], BLOCK_COLUMNS):
        given_SL = block_SL[:, span]
        part_SL, mixed_SL = map(torch.from_numpy, workspace("orthogonalize", 2, *given_SL.shape))
        quantise_(part_SL.copy_(given_SL).numpy().reshape(1, -1))
        given_SL.copy_(torch.mm(mixing_SS, part_SL, out=mixed_SL).add_(0.0))  # −0 + 0 is +0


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
