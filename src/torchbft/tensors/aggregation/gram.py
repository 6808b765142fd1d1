"""One pass over the contributions: inner products of rows and reference vectors, centred.

Each block of columns is centred on the coordinate-wise *median* of the contributions. Distances do
not change, but near-equal rows keep all their digits (an uncentred Gram matrix of values near 1
with spread 3e-5 loses them in the expanded square), and unlike the mean no single row of 1e20 can
move the centre.

The *border* of a Gram matrix is its diagonal and the rows and columns of the references. It gives
each contribution's distance to the centre, to zero and to a history, at a cost of O(nd).

Shapes: N contributions, R references, T = N + R, D coordinates, B columns of one block.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor

from torchbft.primitives.errors import MisuseError
from torchbft.tensors.aggregation.sorting_network import as_block, median_of, pairs
from torchbft.tensors.aggregation.validation import check_values
from torchbft.tensors.exact import (
    LARGEST_SINGLE,
    WORK_VALUES,
    Array,
    Blocks,
    Float64s,
    RowSource,
    add_gram_,
    block_columns,
    float32_blocks,
    magnitude,
    spans,
    working_dtype,
    workspace,
)
from torchbft.tensors.kernels import BORDER_REFERENCES, Kernels, active, serving

NORM_BOUND = 100.0
"""Rows farther from the median than this many times the (n−f)-th smallest distance are refused.
Honest rows that differ this much have no common mean worth protecting, so the bound refuses faults
only; a lie below it is the rule's business. It never refuses more than f rows."""


PLAIN_COLUMNS = 1 << 14
"""Columns of a block without quantisation: a float32 row is 64 KiB."""
LEAST_SQUARE = 2.0**-60
"""Below it the squares of single values may be lost in float32, which ends at 2^-149."""
FAR_CENTRE = 64.0
"""A centre is far off when the (n−f)-th squared length about it is this many times the squared
diameter of as many rows. Up to there a squared distance in float32 keeps four digits, in relation
to that diameter."""


def centred_gram(
    rows_ND: RowSource,
    references: list[Tensor],
    f: int,
    *,
    exact: bool,
    precise: bool = False,
    border: bool = False,
) -> Float64s:
    """Return the Gram matrix (T, T) of rows, at most f of them a liar's, zero, then references.

    rows_ND: floats; a tensor that holds NaN or infinity is refused. references: float vectors of D
    entries. exact: quantised operands, same bits everywhere. Otherwise plain products: of float32
    about the middle of three rows, checked, and of float64 about the median where that centre turns
    out to be far off or a square overflows. precise: about zero, in either way. border: only that
    will be read, so other entries may be 0.
    """
    kernels = None if precise else _serving(rows_ND, references)
    border = border and len(references) < BORDER_REFERENCES
    found_TT = None
    if exact and kernels is not None:
        found_TT = _compiled_exact(kernels, rows_ND, references, border=border)
    elif not (exact or precise):
        found_TT = _quick_gram(kernels, rows_ND, references, f, border=border)
    # Either gives up at a value that is no number, so nobody has to look for one before.
    if found_TT is None or rows_ND.dtype == torch.float64:
        check_values(rows_ND, references)
    if found_TT is not None:
        return found_TT
    if exact:
        zero_D = torch.zeros(1, dtype=torch.float32, device="cpu").expand(rows_ND.shape[1])
        gram_TT = _exact_gram(rows_ND, [zero_D, *references], about_zero=precise)
    else:
        centre_of = _zero if precise else _true_median
        gram_TT = _product(rows_ND, references, centre_of, torch.float64)
    if not np.isfinite(gram_TT).all():
        raise MisuseError("the squared norms of the updates overflow", code="aggregation-overflow")
    return gram_TT


def _exact_gram(rows_ND: RowSource, references: list[Tensor], *, about_zero: bool) -> Float64s:
    """``about_zero``: a majority of liars would set a median so far away that the others' lengths
    are lost in its rounding."""
    n, d = rows_ND.shape
    size, width = n + len(references), block_columns(d)
    total_TT = np.zeros((size, size))
    blocks, sources = Blocks(rows_ND), [Blocks(vector_D[None]) for vector_D in references]
    together = width * max(1, WORK_VALUES // (size * width))
    for span in spans(d, together):
        block_NB = blocks[span]
        centre_B = np.zeros_like(block_NB[0]) if about_zero else median_of(block_NB)
        _add_blocks_(block_NB, [source[span][0] for source in sources], centre_B, width, total_TT)
    return total_TT


def _add_blocks_(
    block_NB: Array, others: list[Array], centre_B: Array, width: int, total_TT: Float64s
) -> None:
    """Add the exact products of contributions and references about a centre."""
    rows_TB = [*block_NB, *others]
    single = all(row_B.dtype == np.float32 for row_B in rows_TB)
    points_TKB = _centred(rows_TB, centre_B, width, np.float32 if single else np.float64)
    largest_TK = magnitude(points_TKB, -1)
    if single and largest_TK.max() >= LARGEST_SINGLE:
        points_TKB = _centred(rows_TB, centre_B, width, np.float64)
        largest_TK = magnitude(points_TKB, -1)
    add_gram_(points_TKB, largest_TK, total_TT)


def _serving(rows_ND: RowSource, references: list[Tensor]) -> Kernels | None:
    return serving(rows_ND) if all(map(serving, references)) else None


def _compiled_exact(
    kernels: Kernels, rows_ND: RowSource, references: list[Tensor], *, border: bool
) -> Float64s | None:
    """Return the bits of ``_exact_gram``, or None where a value is too large for float32."""
    n, d = rows_ND.shape
    size, width = n + 1 + len(references), block_columns(d)
    total_TT, network = np.zeros((size, size)), pairs(n, (n - 1) // 2, n // 2 + 1)
    for span, rows in float32_blocks(rows_ND, width):
        points, columns = rows.with_references(references, span), span.stop - span.start
        if not kernels.add_gram_(points, n, columns, width, network, total_TT, border=border):
            return None
    return total_TT


def _centred(rows_TB: list[Array], centre_B: Array, width: int, dtype: type) -> Array:
    """Return rows less centre by blocks (T, K, width), the last one filled up with zeros."""
    filled = len(centre_B)
    points_TKB = workspace("points", len(rows_TB), -(-filled // width), width, dtype=dtype)
    points_TB = points_TKB.reshape(len(rows_TB), -1)
    points_TB[:, filled:] = 0.0
    with np.errstate(over="ignore"):  # looked for by the caller
        for point_B, row_B in zip(points_TB, rows_TB, strict=True):
            np.subtract(row_B, centre_B, out=point_B[:filled], dtype=dtype)
    return points_TKB


def _quick_gram(
    kernels: Kernels | None, rows_ND: RowSource, references: list[Tensor], f: int, *, border: bool
) -> Float64s | None:
    """The same in float32 on a CPU, or None where that is not precise enough."""
    n, d = rows_ND.shape
    if kernels is not None and d:
        if border and 2 * f + 1 < n:
            quick_TT = _compiled_quick(kernels, rows_ND, references, border=True)
            if kernels.neighbours_apart(quick_TT, n, f, least=LEAST_SQUARE, far=FAR_CENTRE):
                return quick_TT
        quick_TT = _compiled_quick(kernels, rows_ND, references, border=False)
    elif rows_ND.device.type == "cpu" and torch.get_float32_matmul_precision() == "highest":
        quick_TT = _product(rows_ND, references, median_of_three, working_dtype(rows_ND.dtype))
    else:
        return None
    return quick_TT if near_centre(quick_TT, n, max(1, n - f)) else None


def _compiled_quick(
    kernels: Kernels, rows_ND: RowSource, references: list[Tensor], *, border: bool
) -> Float64s:
    """Return the same product as ``_product`` about the middle of three rows, by compiled loops."""
    total_TT = None
    for span, rows in float32_blocks(rows_ND):
        points, columns = rows.with_references(references, span), span.stop - span.start
        part_TT = kernels.gram_fast(points, rows.count, columns, border=border)
        total_TT = part_TT if total_TT is None else total_TT + part_TT
    assert total_TT is not None
    return total_TT


def _product(
    rows_ND: RowSource,
    references: list[Tensor],
    centre_of: Callable[[Tensor], Tensor],
    dtype: torch.dtype,
) -> Float64s:
    """Return the Gram matrix about a centre of each block: products in dtype, float64 sums."""
    n, d = rows_ND.shape
    size = n + 1 + len(references)
    total_TT = torch.zeros(size, size, dtype=torch.float64, device=rows_ND.device)
    points_TB = torch.empty(size, min(d, PLAIN_COLUMNS), dtype=dtype, device=rows_ND.device)
    for span in spans(d, PLAIN_COLUMNS):
        block_NB = rows_ND[:, span].to(working_dtype(rows_ND.dtype))
        centre_B, filled_TB = centre_of(block_NB).to(dtype), points_TB[:, : span.stop - span.start]
        torch.sub(block_NB, centre_B, out=filled_TB[:n])
        torch.neg(centre_B, out=filled_TB[n])
        for point_B, vector_D in zip(filled_TB[n + 1 :], references, strict=True):
            torch.sub(vector_D[span], centre_B, out=point_B)
        total_TT += plain_product(filled_TB, filled_TB.t())
    product_TT: Float64s = total_TT.cpu().numpy()
    return product_TT


def plain_product(left: Tensor, right: Tensor) -> Tensor:
    """Multiply matrices in their dtype: autocast leaves an operation with ``out`` alone."""
    return torch.mm(left, right, out=left.new_empty(len(left), right.shape[1]))


def _zero(block_NB: Tensor) -> Tensor:
    return torch.zeros_like(block_NB[0])


def _true_median(block_NB: Tensor) -> Tensor:
    return torch.as_tensor(median_of(as_block(block_NB)))


def median_of_three(block_NB: Tensor) -> Tensor:
    """A centre at a fifth of a median's cost; two liars among the three can move it."""
    first_B, middle_B, last_B = block_NB[0], block_NB[len(block_NB) // 2], block_NB[-1]
    low_B, high_B = torch.minimum(first_B, middle_B), torch.maximum(first_B, middle_B)
    return torch.maximum(low_B, torch.minimum(high_B, last_B))


def near_centre(gram_TT: Float64s, n: int, honest: int) -> bool:
    """Whether float32 held the squares, and so many of n rows lie about as far from the centre as
    from each other."""
    if (kernels := active()) is not None:
        return kernels.near_centre(gram_TT, n, honest, least=LEAST_SQUARE, far=FAR_CENTRE)
    if not np.isfinite(gram_TT).all():
        return False
    reach = kth_smallest(gram_TT.diagonal()[:n], honest)
    close = np.count_nonzero(squared_distances(gram_TT[:n, :n]) * FAR_CENTRE < reach)
    # the matrix holds the n zeros of its diagonal and each pair twice
    return reach > LEAST_SQUARE and int(close) < n + max(2, honest * (honest - 1))


def squared_distances(gram_TT: Float64s) -> Float64s:
    """Return the squared distances between the points of a Gram matrix, >= 0.

    Symmetric to the last bit, which a mixed Gram matrix need not be: equal distances stay ties.
    """
    squares_T = gram_TT.diagonal()
    distances_TT = np.maximum(squares_T[:, None] + squares_T - (gram_TT + gram_TT.T), 0.0)
    distances_TT.flat[:: len(distances_TT) + 1] = 0.0  # fill_diagonal takes twice as long
    return distances_TT


def squares_from(gram_TT: Float64s, point: int, n: int) -> list[float]:
    """Return ``squared_distances(gram_TT)[point, :n]`` for a point behind the first n, alone."""
    squares_T = gram_TT.diagonal().tolist()  # so few values are quicker without NumPy
    own, row_T, column_T = squares_T[point], gram_TT[point].tolist(), gram_TT[:, point].tolist()
    found_N = []
    for i in range(n):
        square = own + squares_T[i] - (row_T[i] + column_T[i])
        found_N.append(0.0 if square < 0.0 else square)
    return found_N


def lengths_from(gram_TT: Float64s, point: int, n: int) -> list[float]:
    """Return the correctly rounded roots of ``squares_from``."""
    return [*map(math.sqrt, squares_from(gram_TT, point, n))]


def kth_smallest(values_N: Float64s | list[float], k: int) -> float:
    """Return the k-th smallest of finite values, k from 1."""
    return float(sorted(values_N if isinstance(values_N, list) else values_N.tolist())[k - 1])


def beyond_norm_bound(gram_NN: Float64s, n: int, f: int) -> tuple[int, ...]:
    """Return the rows (at most f) that lie too far from the coordinate-wise median."""
    squares_N = gram_NN.diagonal().tolist()[:n]
    bound = NORM_BOUND * NORM_BOUND * sorted(squares_N)[n - f - 1]
    return () if max(squares_N) <= bound else tuple(i for i in range(n) if squares_N[i] > bound)
