"""Compute the centred Gram matrix of the updates and reference vectors in one pass.

Each block of columns is centred on the coordinate-wise median of the updates. That leaves distances
unchanged and avoids cancellation: without centring, ‖x‖² + ‖y‖² − 2x·y loses every digit for values
near 1 with a spread of 3e-5. The mean would not do, since one update of 1e20 could move it.

The *border* of a Gram matrix is its diagonal plus the rows and columns of the reference vectors. It
costs only O(nd), and gives each update's distance to the centre, to zero and to the rule state.

Shape suffixes: N updates, R reference vectors, T = N + R points, D coordinates, B columns of one
block, K blocks.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor

from torchbft.primitives.errors import MisuseError
from torchbft.tensors.aggregation.sorting_network import as_block, kernel_comparators, median_of
from torchbft.tensors.aggregation.validation import check_values
from torchbft.tensors.exact import (
    LARGEST_SINGLE,
    WORK_VALUES,
    Array,
    Blocks,
    Float64s,
    RoundRows,
    RowSource,
    add_gram_,
    add_in_order_,
    block_columns,
    float32_blocks,
    magnitude,
    map_spans,
    read_float32,
    spans,
    wide_spans,
    working_dtype,
    workspace,
)
from torchbft.tensors.kernels import BORDER_REFERENCES, Kernels, RowPointers, active, kernels_for

NORM_BOUND = 100.0
"""An update is dropped if its distance to the median is more than this many times the (n−f)-th
smallest such distance, so at most f are dropped. Honest updates this far apart have no meaningful
mean, so the bound only catches faults. Smaller attacks are left to the rule."""


PLAIN_COLUMNS = 1 << 14
"""Columns per block for unquantised products: 64 KiB per float32 row."""
MIN_SQUARE = 2.0**-60
"""Below this squared norm, the squares of individual values may underflow float32 (2^-149)."""
FAR_CENTRE = 64.0
"""A centre is too far away if the (n−f)-th smallest squared distance to it exceeds this many times
the squared diameter of n − f updates. Within that limit, float32 squared distances keep four digits
relative to the diameter."""


def centred_gram(
    rows_ND: RowSource,
    references: list[Tensor],
    f: int,
    *,
    exact: bool,
    precise: bool = False,
    border: bool = False,
) -> Float64s:
    """Return the Gram matrix (T, T) of the updates, the zero vector and the references, in order.

    Args:
        rows_ND: The updates.
        references: Additional float vectors (D,).
        f: How many of the updates may be Byzantine.
        exact: Quantise the operands, so that the result is bitwise reproducible. Otherwise first
            try float32 products centred on the median of three updates. If that centre turns out to
            be too far away or a square overflows, use float64 and the true median.
        precise: Centre on zero instead, and use float64 even if not ``exact``.
        border: Only the border will be read, so other entries may be left as zero.

    Raises:
        MisuseError: A value is NaN or Inf, or a squared norm overflows.
    """
    kernels = None if precise else _kernels_for_all(rows_ND, references)
    border = border and len(references) < BORDER_REFERENCES
    found_TT = None
    if exact and kernels is not None:
        found_TT = _kernel_exact_gram(kernels, rows_ND, references, border=border)
    elif not (exact or precise):
        found_TT = _fast_gram(kernels, rows_ND, references, f, border=border)
    # Both paths above give up on NaN or Inf, so their success makes a separate check redundant.
    if found_TT is None or rows_ND.dtype == torch.float64:
        check_values(rows_ND, references)
    if found_TT is not None:
        return found_TT
    if exact:
        zero_D = torch.zeros(1, dtype=torch.float32, device="cpu").expand(rows_ND.shape[1])
        gram_TT = _exact_gram(rows_ND, [zero_D, *references], about_zero=precise)
    else:
        centre_of = _zero if precise else _true_median
        gram_TT = _torch_gram(rows_ND, references, centre_of, torch.float64)
    if not np.isfinite(gram_TT).all():
        raise MisuseError("the squared norms of the updates overflow", code="aggregation-overflow")
    return gram_TT


def _exact_gram(rows_ND: RowSource, references: list[Tensor], *, about_zero: bool) -> Float64s:
    """Compute the exact Gram matrix without the C kernels.

    ``about_zero`` is for rules that tolerate a Byzantine majority. Such a majority could place the
    median so far away that the honest norms would be lost to rounding.
    """
    n, d = rows_ND.shape
    size = n + len(references)
    width = block_columns(d)
    blocks = Blocks(rows_ND)
    sources = [Blocks(vector_D[None]) for vector_D in references]
    together = width * max(1, WORK_VALUES // (size * width))

    def terms(span: slice) -> Float64s:
        block_NB = blocks[span]
        centre_B = np.zeros_like(block_NB[0]) if about_zero else median_of(block_NB)
        return _block_grams(block_NB, [source[span][0] for source in sources], centre_B, width)

    total_TT = np.zeros((size, size))
    for terms_KTT in map_spans(terms, rows_ND, spans(d, together)):
        add_in_order_(total_TT, terms_KTT)
    return total_TT


def _block_grams(block_NB: Array, others: list[Array], centre_B: Array, width: int) -> Float64s:
    """Return the exact centred products of each block in one span of columns."""
    rows_TB = [*block_NB, *others]
    is_float32 = all(row_B.dtype == np.float32 for row_B in rows_TB)
    points_TKB = _centred(rows_TB, centre_B, width, np.float32 if is_float32 else np.float64)
    largest_TK = magnitude(points_TKB, -1)
    if is_float32 and largest_TK.max() >= LARGEST_SINGLE:
        points_TKB = _centred(rows_TB, centre_B, width, np.float64)
        largest_TK = magnitude(points_TKB, -1)
    size, count = largest_TK.shape
    grams_KTT = np.zeros((count, size, size))
    add_gram_(points_TKB, largest_TK, grams_KTT)
    return grams_KTT


def _kernels_for_all(rows_ND: RowSource, references: list[Tensor]) -> Kernels | None:
    return kernels_for(rows_ND) if all(map(kernels_for, references)) else None


def _kernel_exact_gram(
    kernels: Kernels, rows_ND: RowSource, references: list[Tensor], *, border: bool
) -> Float64s | None:
    """Compute ``_exact_gram`` with the C kernels, or None if a value is too large for float32."""
    n, d = rows_ND.shape
    size = n + 1 + len(references)
    width = block_columns(d)
    total_TT = np.zeros((size, size))
    network = kernel_comparators(n, (n - 1) // 2, n // 2 + 1)

    def add_(span: slice, rows: RowPointers, to: Float64s) -> bool:
        points = rows.with_references(references, span)
        columns = span.stop - span.start
        return kernels.add_gram_(points, n, columns, width, network, to, border=border)

    if not isinstance(rows_ND, RoundRows):
        is_done = all(add_(span, rows, total_TT) for span, rows in float32_blocks(rows_ND, width))
        return total_TT if is_done else None

    def terms(span: slice) -> Float64s | None:
        terms_KTT = None if references else rows_ND.grams_directly(span, width, is_centred=True)
        if terms_KTT is not None:
            return terms_KTT
        terms_KTT = np.zeros((-(-(span.stop - span.start) // width), size, size))
        return terms_KTT if add_(span, read_float32(rows_ND, span), terms_KTT) else None

    for terms_KTT in map_spans(terms, rows_ND, wide_spans(rows_ND, width)):
        if terms_KTT is None:
            return None
        add_in_order_(total_TT, terms_KTT)
    return total_TT


def _centred(rows_TB: list[Array], centre_B: Array, width: int, dtype: type) -> Array:
    """Return the centred rows as blocks (T, K, width), padding the last block with zeros."""
    filled = len(centre_B)
    points_TKB = workspace("points", len(rows_TB), -(-filled // width), width, dtype=dtype)
    points_TB = points_TKB.reshape(len(rows_TB), -1)
    points_TB[:, filled:] = 0.0
    with np.errstate(over="ignore"):  # the caller checks for overflow
        for point_B, row_B in zip(points_TB, rows_TB, strict=True):
            np.subtract(row_B, centre_B, out=point_B[:filled], dtype=dtype)
    return points_TKB


def _fast_gram(
    kernels: Kernels | None, rows_ND: RowSource, references: list[Tensor], f: int, *, border: bool
) -> Float64s | None:
    """Compute the Gram matrix in float32 on a CPU, or None if that is not accurate enough."""
    n, d = rows_ND.shape
    if kernels is not None and d:
        if border and 2 * f + 1 < n:
            fast_TT = _kernel_fast_gram(kernels, rows_ND, references, border=True)
            if kernels.are_neighbours_apart(fast_TT, n, f, least=MIN_SQUARE, far=FAR_CENTRE):
                return fast_TT
        fast_TT = _kernel_fast_gram(kernels, rows_ND, references, border=False)
    elif rows_ND.device.type == "cpu" and torch.get_float32_matmul_precision() == "highest":
        fast_TT = _torch_gram(rows_ND, references, median_of_three, working_dtype(rows_ND.dtype))
    else:
        return None
    return fast_TT if is_centre_near(fast_TT, n, max(1, n - f)) else None


def _kernel_fast_gram(
    kernels: Kernels, rows_ND: RowSource, references: list[Tensor], *, border: bool
) -> Float64s:
    """Compute ``_torch_gram`` with ``median_of_three``, using the C kernels."""
    total_TT = None
    for span, rows in float32_blocks(rows_ND):
        points = rows.with_references(references, span)
        columns = span.stop - span.start
        part_TT = kernels.gram_fast(points, rows.count, columns, border=border)
        total_TT = part_TT if total_TT is None else total_TT + part_TT
    assert total_TT is not None
    return total_TT


def _torch_gram(
    rows_ND: RowSource,
    references: list[Tensor],
    centre_of: Callable[[Tensor], Tensor],
    dtype: torch.dtype,
) -> Float64s:
    """Compute the Gram matrix with products in ``dtype`` and float64 sums over the blocks."""
    n, d = rows_ND.shape
    size = n + 1 + len(references)
    total_TT = torch.zeros(size, size, dtype=torch.float64, device=rows_ND.device)
    points_TB = torch.empty(size, min(d, PLAIN_COLUMNS), dtype=dtype, device=rows_ND.device)
    for span in spans(d, PLAIN_COLUMNS):
        block_NB = rows_ND[:, span].to(working_dtype(rows_ND.dtype))
        centre_B = centre_of(block_NB).to(dtype)
        filled_TB = points_TB[:, : span.stop - span.start]
        torch.sub(block_NB, centre_B, out=filled_TB[:n])
        torch.neg(centre_B, out=filled_TB[n])
        for point_B, vector_D in zip(filled_TB[n + 1 :], references, strict=True):
            torch.sub(vector_D[span], centre_B, out=point_B)
        total_TT += plain_product(filled_TB, filled_TB.t())
    product_TT: Float64s = total_TT.cpu().numpy()
    return product_TT


def plain_product(left: Tensor, right: Tensor) -> Tensor:
    """Multiply matrices in their own dtype. Passing ``out`` makes autocast skip the operation."""
    return torch.mm(left, right, out=left.new_empty(len(left), right.shape[1]))


def _zero(block_NB: Tensor) -> Tensor:
    return torch.zeros_like(block_NB[0])


def _true_median(block_NB: Tensor) -> Tensor:
    return torch.as_tensor(median_of(as_block(block_NB)))


def median_of_three(block_NB: Tensor) -> Tensor:
    """Return a centre at a fifth of the median's cost. Two attackers can move it."""
    first_B = block_NB[0]
    middle_B = block_NB[len(block_NB) // 2]
    last_B = block_NB[-1]
    low_B = torch.minimum(first_B, middle_B)
    high_B = torch.maximum(first_B, middle_B)
    return torch.maximum(low_B, torch.minimum(high_B, last_B))


def is_centre_near(gram_TT: Float64s, n: int, honest: int) -> bool:
    """Return whether a float32 Gram matrix is accurate enough to use.

    Its squares must not have overflowed or underflowed, and any ``honest`` of the n updates must be
    about as far from each other as from the centre (see ``FAR_CENTRE``).
    """
    if (kernels := active()) is not None:
        return kernels.is_centre_near(gram_TT, n, honest, least=MIN_SQUARE, far=FAR_CENTRE)
    if not np.isfinite(gram_TT).all():
        return False
    reach = kth_smallest(gram_TT.diagonal()[:n], honest)
    close = np.count_nonzero(squared_distances(gram_TT[:n, :n]) * FAR_CENTRE < reach)
    # The count includes the n diagonal zeros, and each pair twice.
    return reach > MIN_SQUARE and int(close) < n + max(2, honest * (honest - 1))


def squared_distances(gram_TT: Float64s) -> Float64s:
    """Return the non-negative squared distances between the points of a Gram matrix.

    The result is exactly symmetric even if a mixed Gram matrix is not, so that ties stay ties.
    """
    squares_T = gram_TT.diagonal()
    distances_TT = np.maximum(squares_T[:, None] + squares_T - (gram_TT + gram_TT.T), 0.0)
    distances_TT.flat[:: len(distances_TT) + 1] = 0.0  # twice as fast as fill_diagonal
    return distances_TT


def squared_distances_from(gram_TT: Float64s, point: int, n: int) -> list[float]:
    """Return ``squared_distances(gram_TT)[point, :n]`` for a reference vector, in O(n)."""
    squares_T = gram_TT.diagonal().tolist()  # lists beat NumPy at this size
    own = squares_T[point]
    row_T = gram_TT[point].tolist()
    column_T = gram_TT[:, point].tolist()
    found_N = []
    for i in range(n):
        square = own + squares_T[i] - (row_T[i] + column_T[i])
        found_N.append(0.0 if square < 0.0 else square)
    return found_N


def distances_from(gram_TT: Float64s, point: int, n: int) -> list[float]:
    """Return the correctly rounded square roots of ``squared_distances_from``."""
    return [*map(math.sqrt, squared_distances_from(gram_TT, point, n))]


def kth_smallest(values_N: Float64s | list[float], k: int) -> float:
    """Return the k-th smallest of finite values, counting from 1."""
    return float(sorted(values_N if isinstance(values_N, list) else values_N.tolist())[k - 1])


def norm_outliers(gram_NN: Float64s, n: int, f: int) -> tuple[int, ...]:
    """Return the indices of the at most f updates that exceed ``NORM_BOUND``."""
    squares_N = gram_NN.diagonal().tolist()[:n]
    bound = NORM_BOUND * NORM_BOUND * sorted(squares_N)[n - f - 1]
    return () if max(squares_N) <= bound else tuple(i for i in range(n) if squares_N[i] > bound)
