"""Measure how well the updates of a round agree, in a way that a minority cannot bias.

Shape suffixes: N updates, D columns, B columns of a span.
"""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from torchbft.tensors.exact import (
    BLOCK_COLUMNS,
    Float64s,
    RoundRows,
    RowSource,
    gram,
    spans,
    sqrt,
    wide_spans,
)
from torchbft.tensors.matrix.update_rows import UpdateRows

SAMPLED_VALUES = 1 << 22
"""Larger updates are compared on evenly spaced blocks of columns, with this many values in all."""


def sampled_gram(rows_ND: RowSource) -> Float64s:
    """Return the updates' inner products, on a sample if they are large. Bitwise reproducible."""
    n, d = rows_ND.shape
    blocks = -(-d // BLOCK_COLUMNS)
    gram_NN = np.zeros((n, n))
    count = min(blocks, max(SAMPLED_VALUES // (n * BLOCK_COLUMNS), 1))
    starts = (index * blocks // count * BLOCK_COLUMNS for index in range(count))
    sampled = (slice(start, min(start + BLOCK_COLUMNS, d)) for start in starts)
    for span in wide_spans(rows_ND, BLOCK_COLUMNS) if count == blocks else sampled:
        for block_NN in _block_grams(rows_ND, span):
            gram_NN += block_NN
    return gram_NN


def agreement(gram_NN: Float64s) -> float:
    """Return the typical cosine between two updates, clamped to [0, 1]. Bitwise reproducible.

    It is the median, over the updates, of each one's median cosine with the others (the repeated
    median of Siegel 1982). Suppose that b updates are Byzantine. With n ≥ 2b + 2, the honest
    updates are a majority in both medians, so the result lies between the smallest and the largest
    cosine of two honest updates. Ties go to the larger value, so with n = 2b + 1 it is still not
    below the smallest. An update of zeros agrees with every other.
    """
    n = len(gram_NN)
    if n < 2:
        return 1.0
    norms_N = sqrt(gram_NN.diagonal())
    products_NN = norms_N[:, None] * norms_N
    cosines_NN = np.divide(gram_NN, products_NN, out=np.ones((n, n)), where=products_NN > 0)
    others = cosines_NN[~np.eye(n, dtype=np.bool_)].reshape(n, n - 1)
    median = float(np.sort(np.sort(others)[:, (n - 1) // 2])[n // 2])
    return min(median, 1.0) if median > 0 else 0.0


def _block_grams(rows_ND: RowSource, span: slice) -> Iterable[Float64s]:
    """Return the Gram matrix of each block in a span. Dense updates are read once for all."""
    blocks = spans(span.stop - span.start, BLOCK_COLUMNS)
    if isinstance(rows_ND, UpdateRows):
        rows_NB = rows_ND[:, span]
        return (gram(rows_NB[:, block]) for block in blocks)
    return (_block_gram(rows_ND, slice(span.start + x.start, span.start + x.stop)) for x in blocks)


def _block_gram(rows_ND: RowSource, span: slice) -> Float64s:
    if isinstance(rows_ND, RoundRows):
        found_1TT = rows_ND.grams_directly(span, BLOCK_COLUMNS, is_centred=False)
        if found_1TT is not None:
            return found_1TT[0, :-1, :-1]
    return gram(rows_ND[:, span])
