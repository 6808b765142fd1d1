"""Multiply a round's updates with a gradient, with each other, or with weights, on any device.

An accelerator gets the payloads as they are encoded, a block at a time, and decodes them itself.
Nothing here needs to be bitwise reproducible.

Shape suffixes: N updates, P values that were sent, B values of one block, T values of one tensor,
R rows of the model.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from functools import cached_property

import numpy as np
import torch
from torch import Tensor

from torchbft.pytorch.sharding.box import Box, block_values
from torchbft.tensors.aggregation.preaggregation import MAX_UPSCALING, NormClipping
from torchbft.tensors.candidates import RoundCandidates
from torchbft.tensors.defaults import standard_tensor_defaults
from torchbft.tensors.exact import Array, row_norms, spans
from torchbft.tensors.layout import TensorSpec
from torchbft.tensors.step.rare_signals import SomeColumns, clipping_factors, norm_bound
from torchbft.tensors.step.short_updates import step_shares
from torchbft.tensors.step.tensor_bounds import BoundedTensors

BLOCK_VALUES = 1 << 19
"""The values of all updates that a CPU decodes at a time."""
SMALL_TENSOR = 1 << 13
WINDOW = 1 << 14
"""For a small tensor, so many columns are decoded, since the next tensors are often small too."""


class UpdateMatrix:
    """A round's updates as its rule sees them.

    That excludes the rare rows, in which padding could shrink an update. Harm there shows in the
    candidate's loss.

    Args:
        candidates: The round.
        left_out: If given, only the updates are read that the step without these authors reads.

    Attributes:
        updates: Those that are read.
        columns: The values that the rule moves.
        rare_R: The rare rows.
        parameters: The names of those that the rule moves.
        followers: The names of the followers that move.
        moving: All of these, and the buffers that move.
    """

    @standard_tensor_defaults()
    def __init__(
        self, candidates: RoundCandidates, left_out: Collection[str] | None = None
    ) -> None:
        self.updates = candidates.round_updates(left_out)
        layout, self.followers = self.updates.moving_tensors()
        self.columns, rows_NP = self.updates.matrix(layout, candidates.f)
        self.rare_R, self._rare_E = self.updates.rare(self.columns)
        self._rows_NP = self.updates.for_rule(rows_NP, self.columns, self._rare_E)
        self._shares_N = np.array(step_shares(self.updates.steps) or 1.0)
        stages = candidates.pipeline.rule.stages
        self._is_clipping = [*map(type, stages)] == [NormClipping]
        self.parameters = [*self.columns.places]
        self.moving = {*layout.slices, *self.followers}
        self._window = slice(0, 0), torch.empty(0)

    def _block(self, columns: slice, device: torch.device) -> Tensor:
        """Return the updates in some columns. Small neighbours are decoded together."""
        if columns.stop - columns.start > SMALL_TENSOR:
            return self._rows_NP.on_device(columns, device)
        window, block_NB = self._window
        is_inside = window.start <= columns.start and columns.stop <= window.stop
        if not is_inside or block_NB.device != device:
            window = slice(columns.start, min(columns.start + WINDOW, self.columns.count))
            block_NB = self._rows_NP.on_device(window, device).clone()
            self._window = window, block_NB
        return block_NB[:, columns.start - window.start : columns.stop - window.start]

    def _block_columns(self, device: torch.device) -> int:
        values = BLOCK_VALUES if device.type == "cpu" else block_values(device)
        return values // self._rows_NP.shape[0]

    def _spans(self, spec: TensorSpec, extent: slice, device: torch.device) -> Iterator[slice]:
        """Split an extent of a parameter so that the updates' values in each span fill a block."""
        place = self.columns.places[spec.name]
        values_per_column = spec.size // max(place.stop - place.start, 1)
        width = self._block_columns(device) * values_per_column
        for span in spans(extent.stop - extent.start, max(width, 1)):
            yield slice(extent.start + span.start, extent.start + span.stop)

    # --- Slopes -----------------------------------------------------------------------------------

    @standard_tensor_defaults()
    def products(self, name: str, box: Box, gradient: Callable[[slice], Tensor]) -> Array:
        """Return one box's terms of each update's product with a gradient, and of its squared norm.

        Args:
            name: The parameter.
            box: Its part.
            gradient: Returns a span of the box's flat values, on the device that multiplies them.

        Returns:
            An array (2, N).
        """
        if not box.size:
            return np.zeros((2, self._rows_NP.shape[0]))
        sums = self._products(name, box, lambda span: gradient(span).float())
        if not np.isfinite(sums).all():  # a huge update
            sums = self._products(name, box, lambda span: gradient(span).cpu().double())
        sums[1] *= box.size / (box.extent.stop - box.extent.start)  # other boxes have the same rows
        return sums

    def _products(self, name: str, box: Box, gradient: Callable[[slice], Tensor]) -> Array:
        spec = self.columns.layout.specs[name]
        nothing = gradient(slice(0, 0))
        device = nothing.device
        sums = nothing.new_zeros(2, self._rows_NP.shape[0])
        for span in self._spans(spec, box.extent, device):
            columns, indices = self.columns.locate(spec, span)
            if columns.stop == columns.start:
                continue
            gradient_B = gradient(box.local_span(span))
            if not box.is_contiguous:
                own_B = gradient_B
                gradient_B = nothing.new_zeros(span.stop - span.start)
                gradient_B[box.places(span)] = own_B
            if indices is not None:
                gradient_B = gradient_B.index_select(0, _index(indices, device))
            block_NB = self._block(columns, device).to(gradient_B.dtype)
            sums[0].addmv_(block_NB, gradient_B)
            sums[1] += torch.linalg.vector_norm(block_NB, dim=1).square()
        return sums.cpu().double().numpy()

    @standard_tensor_defaults()
    def norms(self) -> Array:
        """Return each update's norm, in a pass of its own."""
        return np.array(row_norms(self._rows_NP))

    def factors(self, norms_N: Array) -> Array:
        """Return what scales each update to the median norm, or a short one to its share of it.

        If the rule clips norms, return its clipping factors instead, since the median may be 0.
        """
        if self._is_clipping:
            norms = norms_N.tolist()
            return clipping_factors(norms, norm_bound(norms, self.updates.f))
        typical = np.sort(norms_N)[(len(norms_N) - 1) // 2]
        scales_N = np.minimum(typical / np.where(norms_N > 0, norms_N, 1), MAX_UPSCALING)
        factors_N: Array = scales_N * self._shares_N
        return factors_N

    @standard_tensor_defaults()
    def moved(self, values_T: Tensor, name: str, row: int, factor: float) -> Tensor:
        """Return a parameter's flat values minus a multiple of one update."""
        spec = self.columns.layout.specs[name]
        columns, indices = self.columns.locate(spec, slice(0, spec.size))
        moved_T = values_T.to(torch.float32, copy=True)
        if columns.stop > columns.start:
            sent = slice(None) if indices is None else torch.from_numpy(indices).long()
            moved_T[sent] -= factor * self._rows_NP[row : row + 1, columns][0]
        return moved_T

    # --- Aggregates -------------------------------------------------------------------------------

    def gram(self, device: torch.device) -> Array:
        """Return the updates' inner products, which are not finite if one overflows float32."""
        count, total = self._rows_NP.shape
        gram_NN = torch.zeros(count, count, device=device)
        for columns in spans(total, self._block_columns(device)):
            block_NB = self._rows_NP.on_device(columns, device)
            gram_NN.addmm_(block_NB, block_NB.t())
        return gram_NN.cpu().double().numpy()

    def unclipped_norms(self, gram_NN: Array) -> list[float]:
        """Return the updates' norms without the bounds in each tensor, given their ``gram``."""
        if isinstance(self._rows_NP, BoundedTensors):
            return self._rows_NP.norms_N
        norms_N: list[float] = np.sqrt(gram_NN.diagonal()).tolist()
        return norms_N

    def weighted_sum(self, name: str, common_N: Tensor, rare_N: Tensor) -> Tensor:
        """Return a parameter's flat aggregate, on the device of the weights.

        Args:
            name: The parameter.
            common_N: The weight of each update in the rows that the rule sees.
            rare_N: The same in the rare rows.
        """
        spec = self.columns.layout.specs[name]
        device = common_N.device
        sum_T = common_N.new_zeros(spec.size)
        for span in self._spans(spec, slice(0, spec.size), device):
            columns, indices = self.columns.locate(spec, span)
            if columns.stop == columns.start:
                continue
            sum_B = common_N @ self._block(columns, device)
            if self._rare_NP is not None and not self._rare_NP.is_zero(columns):
                sum_B += rare_N @ self._rare_NP.on_device(columns, device)
            if indices is None:
                sum_T[span] = sum_B
            else:
                sum_T[span].index_add_(0, _index(indices, device), sum_B)
        return sum_T

    @cached_property
    def _rare_NP(self) -> SomeColumns | None:
        """The updates in the rare rows, without the codec's defence, which would erase them."""
        if not len(self._rare_E):
            return None
        _, rows_NP = self.updates.matrix(self.columns.layout, 0)
        return SomeColumns(rows_NP, self._rare_E, inside=True)


def _index(indices: Array, device: torch.device) -> Tensor:
    return torch.from_numpy(indices.astype(np.int32)).to(device)
