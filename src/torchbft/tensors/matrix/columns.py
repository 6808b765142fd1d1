"""Map between the parameters and the columns of the matrix that a round's rule aggregates.

Shape suffixes: P columns, B values of one block, E edges.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import accumulate, pairwise

import numpy as np
import torch
from torch import Tensor

from torchbft.tensors.exact import Array, spans
from torchbft.tensors.files.tensor_file import STREAMED_VALUES, evict_tensor
from torchbft.tensors.kernels.round import Stripes
from torchbft.tensors.layout import StateLayout, TensorSpec


class Columns:
    """One column for each parameter value.

    To leave some out, a subclass overrides ``locate``, ``stripes`` and ``columns_before``.

    Args:
        layout: The tensors that are aggregated.
        counts: The number of columns of each parameter. By default its size.

    Attributes:
        places: The columns of each parameter, by name.
        count: The number of columns, P.
    """

    def __init__(self, layout: StateLayout, counts: Sequence[int] | None = None) -> None:
        self.layout = layout
        self.specs = [spec for spec, _ in layout.group("parameter")]
        edges = [0, *accumulate([spec.size for spec in self.specs] if counts is None else counts)]
        pairs = zip(self.specs, pairwise(edges), strict=True)
        self.places = {spec.name: slice(*pair) for spec, pair in pairs}
        self.count = edges[-1]

    def locate(self, spec: TensorSpec, span: slice) -> tuple[slice, Array | None]:
        """Return the columns in a span of a tensor, and their indices in it (None for all)."""
        first = self.places[spec.name].start
        return slice(first + span.start, first + span.stop), None

    def stripes(self, spec: TensorSpec) -> Stripes:
        """Return the values of a tensor that have a column, for the C kernels."""
        return all_values(spec)

    def columns_before(self, spec: TensorSpec, positions_E: Array) -> Array:
        """Return how many of a tensor's columns come before each of some positions in it."""
        return positions_E

    def scatter(self, values_P: Tensor, spec: TensorSpec, span: slice) -> Tensor:
        """Return a span of a tensor, with zeros where it has no column. Do not write to it."""
        columns, indices = self.locate(spec, span)
        if indices is None:
            return values_P[columns]
        values_B = np.zeros(span.stop - span.start, np.float32)
        values_B[indices] = values_P[columns].numpy()
        return torch.from_numpy(values_B)

    def gather(self, values_of: Callable[[str], Tensor]) -> Tensor:
        """Return the columns' float32 values, given the flat values of each tensor by name."""
        values_P = torch.empty(self.count, dtype=torch.float32, device="cpu")
        for spec in self.specs:
            values = values_of(spec.name)
            for span in spans(spec.size, STREAMED_VALUES):
                columns, indices = self.locate(spec, span)
                values_P[columns] = pick(values[span], indices)
                evict_tensor(values[span])
        return values_P

    def edges(self, edges_E: Array) -> Array:
        """Convert ascending edges in the flat parameters to edges in the columns."""
        found_E = np.full(len(edges_E), self.count, np.int64)
        for spec, place in self.layout.group("parameter") if len(edges_E) else ():
            first, last = np.searchsorted(edges_E, (place.start, place.stop))
            if first < last:
                before_E = self.columns_before(spec, edges_E[first:last] - place.start)
                found_E[first:last] = self.places[spec.name].start + before_E
        return found_E


def all_values(spec: TensorSpec) -> Stripes:
    """Return the stripes of a tensor that sends every value."""
    return Stripes(None, spec.size, 1, spec.rows, spec.size // max(spec.rows, 1))


def pick(values_B: Tensor, indices: Array | None) -> Tensor:
    """Return a block's float32 values at the indices that ``Columns.locate`` returned."""
    values_B = values_B.float()
    return values_B if indices is None else torch.from_numpy(values_B.numpy().take(indices))


def replaced(values_B: Tensor, indices: Array | None, new: Tensor) -> Tensor:
    """Return a block with new values at those indices. ``values_B`` is not modified."""
    if indices is None:
        return new
    copy_B = values_B.to(torch.float32, memory_format=torch.contiguous_format, copy=True)
    copy_B.numpy()[indices] = new.numpy()
    return copy_B
