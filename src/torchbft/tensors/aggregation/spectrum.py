"""Top eigenpairs from a Gram matrix, and the subset of updates with the smallest spread.

The *spread* of a subset is the largest eigenvalue of its covariance.

Shape suffixes: S matrices or subsets, N updates, B subsets in one batch.
"""

from __future__ import annotations

import numpy as np

from torchbft.tensors.exact import (
    QUANTISED_BITS,
    Float64s,
    sqrt,
    sum_in_order,
    units,
)
from torchbft.tensors.kernels import active

SQUARINGS = 10
"""Squarings raise a matrix to the power 2^10. A second eigenvalue 1 % below the first is left with
a weight of 3e-5, and a closer one gives the same spread within 1 %."""
REFINEMENTS = 2
"""Power iterations with the original matrix, which remove the rounding error of the squarings."""

MIN_BATCH = 4
"""Subsets solved at a time. This costs little more than one, and is usually enough."""
MAX_BATCH = 32
"""If the bounds prune little, a batch grows to a quarter of the subsets solved so far, because each
batch passes over all remaining subsets. Memory use is the batch size times the number of subsets,
hence this limit."""
_EXACT_BITS = 52
"""Sums of multiples of a unit are exact up to 2^52 units, in whatever order BLAS adds them."""
TIE_TOLERANCE = 2.0**-30
"""Spreads within this relative difference count as tied; rounding would decide between them."""


def min_spread_subset(gram_NN: Float64s, sets_SN: Float64s) -> tuple[int, float]:
    """Find the subset with the smallest spread by branch and bound.

    A subset's variance along any direction is a lower bound on its spread. The subsets with the
    lowest bounds are solved first, their top directions tighten the bounds of all others, and
    subsets that cannot beat the best one are never solved. Ties go to the smaller total variance,
    then to the lower index.

    Args:
        gram_NN: The Gram matrix of the updates.
        sets_SN: One non-empty subset per row, with 1 for a member and 0 otherwise.

    Returns:
        The index of the best subset, and its spread.
    """
    n = len(gram_NN)
    gram_NN = _rounded(gram_about(gram_NN, np.full(n, 1.0 / n)), _EXACT_BITS - 2 * n.bit_length())
    sizes_S = sets_SN.sum(axis=1)
    bounds_S = _mean_variances(gram_NN, sets_SN, sizes_S)
    best = 0
    least = np.inf
    left_S = np.arange(len(sets_SN))
    solved = 0
    while len(left_S):
        order = np.lexsort((bounds_S[left_S],))
        count = min(max(MIN_BATCH, solved // 4), MAX_BATCH)
        batch = left_S[order[:count]]
        left_S = np.sort(left_S[order[count:]])
        solved = solved + count
        values_B, projections_NB = _top_directions(gram_NN, sets_SN[batch])
        if float(values_B.min()) < least:
            best = int(batch[values_B.argmin()])
            least = float(values_B.min())
        left_S = left_S[bounds_S[left_S] < least * (1.0 - TIE_TOLERANCE)]
        if len(left_S):
            found_S = _variances(projections_NB, sets_SN[left_S], sizes_S[left_S]).max(axis=1)
            bounds_S[left_S] = np.maximum(bounds_S[left_S], found_S)
            left_S = left_S[bounds_S[left_S] < least * (1.0 - TIE_TOLERANCE)]
    return best, least


def _mean_variances(gram_NN: Float64s, sets_SN: Float64s, sizes_S: Float64s) -> Float64s:
    """Return each subset's total variance divided by its maximum rank, a bound on its spread."""
    squares_S = ((sets_SN @ gram_NN) * sets_SN).sum(axis=1) / sizes_S
    total_S = sets_SN @ gram_NN.diagonal() - squares_S
    shared: Float64s = np.maximum(total_S, 0.0) / (sizes_S * np.maximum(sizes_S - 1.0, 1.0))
    return shared


def _variances(projections_NB: Float64s, sets_SN: Float64s, sizes_S: Float64s) -> Float64s:
    """Return each subset's variance along each direction, as (S, B)."""
    bits = _EXACT_BITS - len(projections_NB).bit_length()
    halves = projections_NB, np.square(projections_NB)  # separate grids: their scales differ
    rounded_N2B = np.hstack([_rounded(half_NB, bits) for half_NB in halves])
    means_SB, squares_SB = np.hsplit((sets_SN @ rounded_N2B) / sizes_S[:, None], 2)
    found: Float64s = squares_SB - np.square(means_SB)
    return found


def _top_directions(gram_NN: Float64s, sets_BN: Float64s) -> tuple[Float64s, Float64s]:
    """Return each subset's spread, and every update's projection on its top direction (N, B)."""
    sizes_B = sets_BN.sum(axis=1)
    products_BN = (sets_BN @ gram_NN) / sizes_B[:, None]
    squares_B = sum_in_order(products_BN * sets_BN) / sizes_B
    about_BNN = gram_NN - (products_BN[:, :, None] + products_BN[:, None, :])
    about_BNN += squares_B[:, None, None]
    values_B, vectors_BN = top_eigenpairs(about_BNN * (sets_BN[:, :, None] * sets_BN[:, None, :]))
    lengths_B = sqrt(np.where(values_B > 0.0, values_B, 1.0))
    projections_BN = sum_in_order(about_BNN * vectors_BN[:, None, :]) / lengths_B[:, None]
    return values_B / sizes_B, projections_BN.T


def gram_about(gram_NN: Float64s, weights_N: Float64s) -> Float64s:
    """Recentre a Gram matrix on the point Σ w_k·x_k, for weights that sum to 1."""
    product_N = sum_in_order(gram_NN * weights_N)
    square = sum_in_order(product_N * weights_N)
    centred_NN: Float64s = gram_NN - (product_N[:, None] + product_N) + square
    return centred_NN


def top_eigenpairs(matrices_SNN: Float64s) -> tuple[Float64s, Float64s]:
    """Return the top eigenvalue (S,) and unit eigenvector (S, N) of positive semidefinite matrices.

    A zero matrix gives 0 and the zero vector. The method is repeated squaring of quantised
    operands, whose products are exact. Unlike LAPACK it is bitwise reproducible, and unlike power
    iteration it has no start vector that an attacker could make orthogonal to the answer.
    """
    if (kernels := active()) is not None:
        return kernels.top_eigenpairs(matrices_SNN, SQUARINGS, REFINEMENTS)
    units_S11 = units(matrices_SNN, 0)
    scaled_SNN = matrices_SNN / units_S11
    power_SNN = _square_repeatedly(scaled_SNN, SQUARINGS)
    diagonal_SN = np.diagonal(power_SNN, axis1=1, axis2=2)
    sets = np.arange(len(power_SNN))
    vectors_SN = _normalise(power_SNN[sets, diagonal_SN.argmax(1)])
    for _ in range(REFINEMENTS):
        vectors_SN = _normalise(sum_in_order(scaled_SNN * vectors_SN[:, None, :]))
    images_SN = sum_in_order(scaled_SNN * vectors_SN[:, None, :])
    return sum_in_order(images_SN * vectors_SN) * units_S11[:, 0, 0], vectors_SN


def _square_repeatedly(matrices_SNN: Float64s, times: int) -> Float64s:
    """Square the matrices ``times`` times, quantising them before each product."""
    for _ in range(times):
        integers_SNN = np.rint(matrices_SNN / units(matrices_SNN, QUANTISED_BITS))
        matrices_SNN = integers_SNN @ integers_SNN
    return matrices_SNN


def _normalise(vectors_SN: Float64s) -> Float64s:
    lengths_S = sqrt(sum_in_order(vectors_SN * vectors_SN))
    unit: Float64s = vectors_SN / np.where(lengths_S > 0.0, lengths_S, 1.0)[:, None]
    return unit


def _rounded(matrix: Float64s, bits: int) -> Float64s:
    """Round a matrix to a power-of-two grid of at most 2^bits steps."""
    unit = units(matrix, bits)
    rounded: Float64s = np.rint(matrix / unit) * unit
    return rounded
