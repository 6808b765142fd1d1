"""Multiply a gradient with all updates of a round, in one pass over them.

Nothing here needs to be bitwise reproducible.

Shape suffixes: N updates, P values that were sent, B values of one block, T values of one tensor.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor

from torchbft.pytorch.sharding.box import Box
from torchbft.tensors.aggregation.preaggregation import MAX_UPSCALING
from torchbft.tensors.candidates import RoundCandidates
from torchbft.tensors.defaults import standard_tensor_defaults
from torchbft.tensors.exact import Array, row_norms
from torchbft.tensors.matrix.columns import pick
from torchbft.tensors.step.rare_signals import SomeColumns
from torchbft.tensors.step.short_updates import step_shares

BLOCK_VALUES = 1 << 19
"""The values of all updates that are decoded at a time."""


class UpdateMatrix:
    """A round's updates as its rule sees them.

    That excludes the rare rows, in which padding could shrink an update. Harm there shows in the
    candidate's loss.

    Attributes:
        parameters: The names of those that the rule moves.
        moving: These, and the buffers and followers that move.
    """

    @standard_tensor_defaults()
    def __init__(self, candidates: RoundCandidates) -> None:
        updates = candidates.round_updates()
        layout, followers = updates.moving_tensors()
        self._columns, rows_NP = updates.matrix(layout, candidates.f)
        _, rare_E = updates.rare(self._columns)
        self._rows_NP = SomeColumns(rows_NP, rare_E, inside=False) if len(rare_E) else rows_NP
        steps = [candidates.ledger.steps.get(name, 1) for name in candidates.updates]
        self._shares_N = np.array(step_shares(steps))
        self.parameters = [*self._columns.places]
        self.moving = {*layout.slices, *followers}

    @standard_tensor_defaults()
    def products(self, name: str, box: Box, gradient: Callable[[slice], Tensor]) -> Array:
        """Return one box's terms of each update's product with a gradient, and of its squared norm.

        Args:
            name: The parameter.
            box: Its part.
            gradient: Returns a span of the box's flat values.

        Returns:
            An array (2, N).
        """
        spec = self._columns.layout.specs[name]
        count = self._rows_NP.shape[0]
        sums = np.zeros((2, count))
        if not box.size:
            return sums
        extent = box.extent
        place = self._columns.places[name]
        values_per_column = spec.size // max(place.stop - place.start, 1)
        width = BLOCK_VALUES // count * values_per_column
        for start in range(extent.start, extent.stop, width):
            span = slice(start, min(start + width, extent.stop))
            gradient_B = gradient(box.local_span(span)).to("cpu", torch.float32)
            if not box.is_contiguous:
                own_B = gradient_B
                gradient_B = torch.zeros(span.stop - span.start)
                gradient_B[box.places(span)] = own_B
            columns, indices = self._columns.locate(spec, span)
            if columns.stop > columns.start:
                block_NB = self._rows_NP[:, columns]
                sums += _block_products(block_NB, pick(gradient_B, indices))
        sums[1] *= box.size / (extent.stop - extent.start)  # other boxes have the same rows
        return sums

    @standard_tensor_defaults()
    def norms(self) -> Array:
        """Return each update's norm, in a pass of its own."""
        return np.array(row_norms(self._rows_NP))

    def factors(self, norms_N: Array) -> Array:
        """Return what scales each update to the median norm, or a short one to its share of it."""
        typical = np.sort(norms_N)[(len(norms_N) - 1) // 2]
        scales_N = np.minimum(typical / np.where(norms_N > 0, norms_N, 1), MAX_UPSCALING)
        factors_N: Array = scales_N * self._shares_N
        return factors_N

    @standard_tensor_defaults()
    def moved(self, values_T: Tensor, name: str, row: int, factor: float) -> Tensor:
        """Return a parameter's flat values minus a multiple of one update."""
        spec = self._columns.layout.specs[name]
        columns, indices = self._columns.locate(spec, slice(0, spec.size))
        moved_T = values_T.to(torch.float32, copy=True)
        if columns.stop > columns.start:
            sent = slice(None) if indices is None else torch.from_numpy(indices).long()
            moved_T[sent] -= factor * self._rows_NP[row : row + 1, columns][0]
        return moved_T


def _block_products(block_NB: Tensor, gradient_B: Tensor) -> Array:
    found = torch.stack([block_NB @ gradient_B, block_NB.norm(dim=1).square()]).numpy()
    if block_NB.dtype == torch.float32 and not np.isfinite(found).all():  # a huge update
        return _block_products(block_NB.double(), gradient_B.double())
    return found
