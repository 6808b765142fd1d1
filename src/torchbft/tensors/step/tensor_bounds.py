"""Bound each update in each tensor, so that it cannot spend its whole norm on a few values.

An update of an ordinary norm can ruin a class through a few biases, or one row of the output layer.
So every update is clipped twice:

* In each tensor, to the (f + 1)-th largest norm that the updates have there. That bound is at least
  what the tensor would have of the (f + 1)-th largest whole norm, spread evenly over all values.
  This keeps a tensor that only one member trains.
* Value by value, to the (f + 1)-th largest of the updates' *peaks*, or largest magnitudes.

Attackers cannot raise a bound above what honest updates give it. The result is bitwise identical on
every CPU.

Shape suffixes: N updates, P columns, B columns of one block, T tensors, E edges.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import torch
from torch import Tensor

from torchbft.tensors.exact import Array, RoundRows, map_spans, spans, sqrt, sum_in_order
from torchbft.tensors.matrix.columns import Columns
from torchbft.tensors.step.rare_signals import norm_bound
from torchbft.tensors.step.row_bounds import run_squares

BLOCK_COLUMNS = 1 << 16
"""Sums of squares are rounded once per block, so the roots depend on this."""


class BoundedTensors(RoundRows):
    """The clipped updates. Finding the bounds takes one pass over them.

    Args:
        rows_NP: The updates. Their blocks are overwritten.
        columns: The parameter values that they hold.
        f: How many of them may be Byzantine.

    Attributes:
        norms_N: The updates' norms before clipping.
    """

    def __init__(self, rows_NP: RoundRows, columns: Columns, f: int) -> None:
        super().__init__(*rows_NP.shape)
        self._rows_NP = rows_NP
        self._edges_E = np.unique([0, *(place.stop for place in columns.places.values())])
        squares_NT, peaks_N = self._measure()
        norms_NT = sqrt(squares_NT)
        self.norms_N: list[float] = sqrt(sum_in_order(squares_NT)).tolist()
        parts_T = sqrt(np.diff(self._edges_E) / columns.count)
        even_T = norm_bound(self.norms_N, f) * parts_T
        bounds_T = np.maximum(np.sort(norms_NT, axis=0)[-f - 1], even_T)
        factors_NT = np.ones_like(norms_NT)
        np.divide(bounds_T, norms_NT, out=factors_NT, where=norms_NT > bounds_T)
        self._factors_NT = factors_NT.astype(np.float32)
        self._peak = norm_bound(peaks_N.tolist(), f)

    def __getitem__(self, at: tuple[slice, slice]) -> Tensor:
        """Return a block, which is valid until this thread reads the next."""
        block_NB = self._rows_NP[at]
        values_NB = block_NB.numpy()
        for tensor, part in self._parts(at[1]):
            values_NB[:, part] *= self._factors_NT[at[0], tensor, None]
        np.clip(values_NB, -self._peak, self._peak, out=values_NB)
        if not self._peak:  # a minimum may return either of −0 and +0
            values_NB.fill(0.0)
        return block_NB

    def _on_accelerator(self, span: slice, device: torch.device) -> Tensor:
        block_NB = self._rows_NP.on_device(span, device)
        for tensor, part in self._parts(span):
            block_NB[:, part].mul_(torch.from_numpy(self._factors_NT[:, [tensor]]).to(device))
        return block_NB.clamp_(-self._peak, self._peak)

    def _parts(self, span: slice) -> Iterator[tuple[int, slice]]:
        """Yield the tensors that a block touches, each with its columns in the block."""
        start, stop, _ = span.indices(self.shape[1])
        edges_E = self._edges_E
        first = int(np.searchsorted(edges_E, start, side="right")) - 1
        for tensor in range(first, int(np.searchsorted(edges_E, stop))):
            begin, end = edges_E[tensor : tensor + 2].clip(start, stop) - start
            yield tensor, slice(begin, end)

    def _measure(self) -> tuple[Array, Array]:
        """Return each update's sum of squares in each tensor, and its peak."""

        def measure(span: slice) -> tuple[list[int], Array, Array]:
            parts = dict(self._parts(span))
            counts_T = np.array([part.stop - part.start for part in parts.values()])
            block_NB = self._rows_NP[:, span].numpy()
            np.abs(block_NB, out=block_NB)
            return [*parts], run_squares(block_NB, counts_T), block_NB.max(axis=1)

        total_NT = np.zeros((self.shape[0], len(self._edges_E) - 1))
        highest_N = np.zeros(self.shape[0])
        blocks = spans(self.shape[1], BLOCK_COLUMNS)
        for tensors, squares_NT, peaks_N in map_spans(measure, self._rows_NP, blocks):
            total_NT[:, tensors] += squares_NT
            highest_N = np.maximum(highest_N, peaks_N)
        return total_NT, highest_N
