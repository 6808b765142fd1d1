"""Bound each update in each tensor, so that it cannot spend its whole norm on a few values.

An update of an ordinary norm can ruin a class through a few biases, or one row of the output layer.
So in each tensor, every update is clipped twice:

* as a whole, to the (f + 1)-th largest norm that the updates have there;
* value by value, to the (f + 1)-th largest of their *peaks*, or largest magnitudes, there.

Some honest update reaches each of the two. The result is bitwise identical on every CPU.

Shape suffixes: N updates, P columns, B columns of one block, T tensors, E edges.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import torch
from torch import Tensor

from torchbft.tensors.exact import Array, RoundRows, map_spans, spans, sqrt
from torchbft.tensors.matrix.columns import Columns
from torchbft.tensors.step.row_bounds import run_squares

BLOCK_COLUMNS = 1 << 16
"""Sums of squares are rounded once per block, so the roots depend on this."""


class BoundedTensors(RoundRows):
    """The clipped updates. Finding the bounds takes one pass over them.

    Args:
        rows_NP: The updates. Their blocks are overwritten.
        columns: The parameter values that they hold.
        f: How many of them may be Byzantine.
    """

    def __init__(self, rows_NP: RoundRows, columns: Columns, f: int) -> None:
        super().__init__(*rows_NP.shape)
        self._rows_NP = rows_NP
        self._edges_E = np.unique([0, *(place.stop for place in columns.places.values())])
        norms_NT, peaks_NT = self._measure()
        bounds_T = np.sort(norms_NT, axis=0)[-f - 1]
        factors_NT = np.ones_like(norms_NT)
        np.divide(bounds_T, norms_NT, out=factors_NT, where=norms_NT > bounds_T)
        self._factors_NT = factors_NT.astype(np.float32)
        self._peaks_T: list[float] = np.sort(peaks_NT, axis=0)[-f - 1].tolist()

    def __getitem__(self, at: tuple[slice, slice]) -> Tensor:
        """Return a block, which is valid until this thread reads the next."""
        block_NB = self._rows_NP[at]
        for tensor, part in self._parts(at[1]):
            values_NB = block_NB.numpy()[:, part]
            peak = self._peaks_T[tensor]
            values_NB *= self._factors_NT[at[0], tensor, None]
            np.clip(values_NB, -peak, peak, out=values_NB)
            if not peak:  # a minimum may return either of −0 and +0
                values_NB.fill(0.0)
        return block_NB

    def _on_accelerator(self, span: slice, device: torch.device) -> Tensor:
        block_NB = self._rows_NP.on_device(span, device)
        for tensor, part in self._parts(span):
            peak = self._peaks_T[tensor]
            factors_N1 = torch.from_numpy(self._factors_NT[:, [tensor]]).to(device)
            block_NB[:, part].mul_(factors_N1).clamp_(-peak, peak)
        return block_NB

    def _parts(self, span: slice) -> Iterator[tuple[int, slice]]:
        """Yield the tensors that a block touches, each with its columns in the block."""
        start, stop, _ = span.indices(self.shape[1])
        edges_E = self._edges_E
        first = int(np.searchsorted(edges_E, start, side="right")) - 1
        for tensor in range(first, int(np.searchsorted(edges_E, stop))):
            begin, end = edges_E[tensor : tensor + 2].clip(start, stop) - start
            yield tensor, slice(begin, end)

    def _measure(self) -> tuple[Array, Array]:
        """Return each update's norm and peak in each tensor."""

        def measure(span: slice) -> tuple[list[int], Array, Array]:
            parts = dict(self._parts(span))
            starts_T = np.array([part.start for part in parts.values()])
            block_NB = self._rows_NP[:, span].numpy()
            np.abs(block_NB, out=block_NB)
            squares_NT = run_squares(block_NB, np.diff(starts_T, append=block_NB.shape[1]))
            return [*parts], squares_NT, np.maximum.reduceat(block_NB, starts_T, axis=1)

        total_NT, highest_NT = np.zeros((2, self.shape[0], len(self._edges_E) - 1))
        blocks = spans(self.shape[1], BLOCK_COLUMNS)
        for tensors, squares_NT, peaks_NT in map_spans(measure, self._rows_NP, blocks):
            total_NT[:, tensors] += squares_NT
            highest_NT[:, tensors] = np.maximum(highest_NT[:, tensors], peaks_NT)
        return sqrt(total_NT), highest_NT
