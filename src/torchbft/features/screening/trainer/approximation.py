"""Approximate the model that a round would give without some updates, on the judge's own device.

Most rules return a weighted sum of the updates, and find the weights from their inner products. So
the run's own rule is applied to short vectors with the same inner products, and its weights are
read off the result. For any other rule, that gives a weighted sum that resembles it. The outer step
follows in float32, one tensor at a time.

This reads only the updates that the real step reads. It leaves out the bounds on single rare rows,
the rule's state, the rounding for light members, and the fit of a spectral norm. ``trial`` measures
what that changes.

Shape suffixes: N updates, K those that the rule gets, S values of a sketch, T values of one tensor,
R rows and W columns of a matrix, G blocks of it with H rows and L columns each.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import cache, cached_property, reduce
from typing import Any

import numpy as np
import torch
from torch import Tensor

from torchbft.features.screening.trainer.slopes import UpdateMatrix
from torchbft.pytorch.round.model_sync import Origin, load_tensor
from torchbft.pytorch.sharding.box import Box, block_values
from torchbft.pytorch.sharding.state_shard import agreed_box, box_of, momentum_of
from torchbft.pytorch.sharding.transfer import on_device
from torchbft.tensors.advance import pooled_buffers
from torchbft.tensors.candidates import RoundCandidates
from torchbft.tensors.defaults import standard_tensor_defaults
from torchbft.tensors.dtensors import local_values
from torchbft.tensors.exact import Array, spans
from torchbft.tensors.files.tensor_file import evict_tensor
from torchbft.tensors.layout import TensorSpec
from torchbft.tensors.outer import AdaptiveOuterSGD
from torchbft.tensors.state import AgreedState
from torchbft.tensors.step.orthogonalize import BLOCK_SIDE, is_matrix, whitening_steps
from torchbft.tensors.step.outer_step import history_of
from torchbft.tensors.step.rare_signals import clipping_factors, norm_bound

SKETCH_VALUES_PER_UPDATE = 32
SMALLEST_SINGULAR_VALUE = 1e-4
"""Updates that are closer than this to a combination of others share a weight with them."""
_TINY = 1e-30


class ApproximateModel:
    """The tensors of one alternative. Create it with ``approximate``."""

    def __init__(self, candidates: RoundCandidates, matrix: UpdateMatrix, gram_NN: Array) -> None:
        updates = matrix.updates
        self._base = candidates.base
        self._outer = candidates.pipeline.outer
        self._matrix = matrix
        sketch_NS = _sketch(gram_NN)
        rows_NS = torch.from_numpy(sketch_NS).float()
        no_history = candidates.pipeline.rule.init(rows_NS.shape[1])
        result_S, _, _ = updates.apply_rule(rows_NS, no_history)
        self._agreement = updates.agreement(gram_NN)
        kept_K = updates.kept
        norms_N = matrix.unclipped_norms(gram_NN)
        clipped_N = clipping_factors(norms_N, norm_bound(norms_N, candidates.f))
        self._weights = torch.zeros(2, len(gram_NN))
        self._weights[0, kept_K] = _coefficients(sketch_NS[kept_K], result_S.double().numpy())
        self._weights[1, kept_K] = torch.from_numpy(clipped_N[kept_K] / len(gram_NN)).float()

    @cached_property
    def _buffers(self) -> AgreedState:
        return pooled_buffers(self._matrix.updates, self._matrix.columns.layout)

    @cached_property
    def _followers(self) -> tuple[Any, Tensor]:
        return self._matrix.updates.pool(self._base.layout.select(self._matrix.followers))

    @standard_tensor_defaults()
    def load_(self, name: str, tensor: Tensor) -> bool:
        """Overwrite this rank's box of a tensor, or return False if that takes ``value``."""
        spec = self._base.layout.specs[name]
        if name not in self._matrix.columns.places:
            is_unchanged = name not in self._matrix.moving
            if is_unchanged:
                load_tensor(Origin(self._base), name, tensor)
            return is_unchanged
        values = local_values(tensor)
        stepped = self._stepped(spec, Box.of(tensor), values.device)
        values.copy_(stepped.view(values.shape))
        return True

    @standard_tensor_defaults()
    def value(self, name: str, device: torch.device) -> Tensor:
        """On rank 0, return a tensor's flat values. The rule's are computed on the device."""
        spec = self._base.layout.specs[name]
        if name in self._matrix.columns.places:
            return self._stepped(spec, Box(spec.shape, (0,) * len(spec.shape), spec.shape), device)
        if name in self._buffers.layout.slices:
            return self._buffers.value(name)
        if name in self._matrix.followers:
            columns, change_P = self._followers
            change_T: Tensor = columns.scatter(change_P, spec, slice(0, spec.size))
            return self._base.value(name) - change_T
        return self._base.value(name)

    def _stepped(self, spec: TensorSpec, box: Box, device: torch.device) -> Tensor:
        """Return a box's flat values after the outer step."""
        outer = self._outer
        factor = self._matrix.updates.dense_factor(spec, outer)
        gradient_T = self._matrix.weighted_sum(spec.name, *(factor * self._weights).to(device))
        even_T = gradient_T
        decay = ahead = outer.momentum  # a fixed optimizer neither adapts nor fades
        if isinstance(outer, AdaptiveOuterSGD):
            decay, ahead = outer.factors(self._agreement, self._base.inner_step)
            if outer.orthogonalize and outer.nesterov and ahead and is_matrix(spec):
                rare_R = self._matrix.rare_R[self._base.layout.rows[spec.name]]
                even_T = orthogonalized(gradient_T.view(spec.rows, -1), rare_R).reshape(-1)
        gradient_T = box_of(gradient_T, box)
        even_T = box_of(even_T, box)
        before_T = agreed_box(self._base, spec.name, box)
        momentum_T = box_of(history_of(self._base, momentum_of(self._base), spec.name), box)
        for span in spans(box.size, block_values(device)):
            gradient_B = gradient_T[span]
            before_B = on_device(before_T[span], device).float()
            # This is the outer optimizer's step, in place and without the new momentum.
            if ahead and outer.nesterov:
                gradient_B.add_(even_T[span], alpha=ahead)
                gradient_B.add_(on_device(momentum_T[span], device), alpha=ahead * decay)
            elif ahead:
                gradient_B.add_(on_device(momentum_T[span], device), alpha=ahead)
            torch.add(before_B, gradient_B, alpha=-outer.lr, out=gradient_B)
            evict_tensor(before_T[span])
            evict_tensor(momentum_T[span])
        return gradient_T


@standard_tensor_defaults()
def approximate(
    candidates: RoundCandidates, left_out: Collection[str], device: torch.device
) -> ApproximateModel | None:
    """Return the model without some authors' updates, or None if one is too large for float32."""
    matrix = UpdateMatrix(candidates, left_out)
    gram_NN = matrix.gram(device)
    return ApproximateModel(candidates, matrix, gram_NN) if np.isfinite(gram_NN).all() else None


def _sketch(gram_NN: Array) -> Array:
    """Return vectors with these inner products, in general position."""
    norms_N1 = np.sqrt(gram_NN.diagonal())[:, None]
    units_N1 = np.where(norms_N1 > 0, norms_N1, 1.0)
    # The cosines are factored, or a huge update would swamp the others.
    values_N, vectors_NN = np.linalg.eigh(gram_NN / units_N1 / units_N1.T)
    sketch_NS: Array = norms_N1 * vectors_NN * np.sqrt(values_N.clip(min=0)) @ _basis(len(gram_NN))
    return sketch_NS


@cache
def _basis(count: int) -> Array:
    """Return so many orthonormal vectors."""
    random_SN = np.random.default_rng(0).normal(size=(SKETCH_VALUES_PER_UPDATE * count, count))
    return np.linalg.qr(random_SN)[0].T


def _coefficients(rows_KS: Array, result_S: Array) -> Tensor:
    """Return the weights of the combination of some vectors that is nearest to another."""
    norms_K = np.linalg.norm(rows_KS, axis=1).clip(min=_TINY)
    found_K, *_ = np.linalg.lstsq(rows_KS.T / norms_K, result_S, rcond=SMALLEST_SINGULAR_VALUE)
    return torch.from_numpy(found_K / norms_K).float()


def orthogonalized(matrix_RW: Tensor, skipped_R: Array) -> Tensor:
    """Compute ``orthogonalize.orthogonalized`` in float32, on the matrix's device."""
    if skipped_R.any():
        skipped_R1 = torch.from_numpy(skipped_R[:, None]).to(matrix_RW.device)
        result_RW = matrix_RW.masked_fill(skipped_R1, 0.0)
        _whiten_into_(result_RW, result_RW)
        return torch.where(skipped_R1, matrix_RW, result_RW, out=result_RW)
    result_RW = torch.empty_like(matrix_RW)
    _whiten_into_(result_RW, matrix_RW)
    return result_RW


def _whiten_into_(result_RW: Tensor, matrix_RW: Tensor) -> None:
    """Whiten each block of rows, or of columns if those are fewer. The two may be one tensor."""
    is_tall = len(matrix_RW) > matrix_RW.shape[1]
    wide, target = (matrix_RW.t(), result_RW.t()) if is_tall else (matrix_RW, result_RW)
    full = len(wide) - len(wide) % BLOCK_SIDE
    width = max(block_values(wide.device) // len(wide), 1)
    for rows, side in ((slice(0, full), BLOCK_SIDE), (slice(full, None), len(wide) - full)):
        if len(wide[rows]):
            # In pieces, since a product may copy its operands, and the device has no room for that.
            pieces, outputs = (
                torch.split(torch.unflatten(x[rows], 0, (-1, side)), width, dim=2)
                for x in (wide, target)
            )
            gram_GHH = reduce(Tensor.add_, (piece_GHL @ piece_GHL.mT for piece_GHL in pieces))
            mixing_GHH = _whitening(gram_GHH)
            for piece_GHL, output_GHL in zip(pieces, outputs, strict=True):
                if is_tall:  # a transposing copy would take longer than the product
                    output_GHL.mT.copy_(piece_GHL.mT @ mixing_GHH.mT)
                else:
                    output_GHL.copy_(mixing_GHH @ piece_GHL)


def _whitening(gram_GHH: Tensor) -> Tensor:
    side = gram_GHH.shape[-1]
    gram_GHH = gram_GHH / _traces(gram_GHH)
    mixing_GHH = identity_HH = torch.eye(side, device=gram_GHH.device)
    for linear, cubic in whitening_steps(side):
        step_GHH = torch.add(identity_HH * linear, gram_GHH, alpha=-cubic)
        mixing_GHH = step_GHH @ mixing_GHH
        gram_GHH = step_GHH @ gram_GHH @ step_GHH
    return mixing_GHH / _traces(gram_GHH).sqrt()


def _traces(gram_GHH: Tensor) -> Tensor:
    return gram_GHH.diagonal(dim1=1, dim2=2).sum(1).clamp(min=_TINY)[:, None, None]
