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
from functools import cache

import numpy as np
import torch
from torch import Tensor

from torchbft.pytorch.features.screening.slopes import UpdateMatrix
from torchbft.pytorch.sharding.box import block_values
from torchbft.tensors.advance import pooled_buffers
from torchbft.tensors.candidates import RoundCandidates
from torchbft.tensors.defaults import standard_tensor_defaults
from torchbft.tensors.exact import Array, spans
from torchbft.tensors.files.tensor_file import evict_tensor
from torchbft.tensors.layout import TensorSpec
from torchbft.tensors.outer import AdaptiveOuterSGD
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
        self._agreement = updates.agreement(rows_NS, self._outer)
        kept_K = updates.kept
        norms_N = matrix.unclipped_norms(gram_NN)
        clipped_N = clipping_factors(norms_N, norm_bound(norms_N, candidates.f))
        self._weights = torch.zeros(2, len(gram_NN))
        self._weights[0, kept_K] = _coefficients(sketch_NS[kept_K], result_S.double().numpy())
        self._weights[1, kept_K] = torch.from_numpy(clipped_N[kept_K] / len(gram_NN)).float()
        self._buffers = pooled_buffers(updates, matrix.columns.layout)
        followers = self._base.layout.select(matrix.followers)
        self._followers = updates.pool(followers) if matrix.followers else None

    @standard_tensor_defaults()
    def value(self, name: str, device: torch.device) -> Tensor:
        """Return a tensor's flat values. Those that the rule moves are computed on the device."""
        spec = self._base.layout.specs[name]
        if name in self._matrix.columns.places:
            return self._stepped(spec, device)
        if name in self._buffers.layout.slices:
            return self._buffers.value(name)
        if self._followers is not None and name in self._matrix.followers:
            columns, change_P = self._followers
            return self._base.value(name) - columns.scatter(change_P, spec, slice(0, spec.size))
        return self._base.value(name)

    def _stepped(self, spec: TensorSpec, device: torch.device) -> Tensor:
        outer = self._outer
        factor = self._matrix.updates.dense_factor(spec, outer)
        gradient_T = self._matrix.weighted_sum(spec.name, *(factor * self._weights).to(device))
        even_T = gradient_T
        factors = outer.momentum, outer.momentum  # a fixed optimizer neither adapts nor fades
        if isinstance(outer, AdaptiveOuterSGD):
            factors = outer.factors(self._agreement, self._base.inner_step)
            if outer.orthogonalize and outer.nesterov and factors[1] and is_matrix(spec):
                rare_R = self._matrix.rare_R[self._base.layout.rows[spec.name]]
                even_T = orthogonalized(gradient_T.view(spec.rows, -1), rare_R).reshape(-1)
        before_T = self._base.value(spec.name)
        momentum_T = history_of(self._base, self._base.outer_momentum_D, spec.name)
        for span in spans(spec.size, block_values(device)):
            gradient_B = gradient_T[span]
            before_B = before_T[span].to(device, torch.float32)
            if not factors[1]:  # as in the last round
                torch.add(before_B, gradient_B, alpha=-outer.lr, out=gradient_B)
            elif isinstance(outer, AdaptiveOuterSGD):
                operands = before_B, momentum_T[span].to(device), gradient_B, even_T[span]
                gradient_B.copy_(outer.adaptive_step(*operands, factors)[0])
            else:
                gradient_B.copy_(outer.step(before_B, momentum_T[span].to(device), gradient_B)[0])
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
        others_RW = orthogonalized(matrix_RW.masked_fill(skipped_R1, 0.0), skipped_R[:0])
        return torch.where(skipped_R1, matrix_RW, others_RW, out=others_RW)
    result_RW = torch.empty_like(matrix_RW)
    is_tall = len(matrix_RW) > matrix_RW.shape[1]
    wide, into = (matrix_RW.t(), result_RW.t()) if is_tall else (matrix_RW, result_RW)
    full = len(wide) - len(wide) % BLOCK_SIDE
    for rows, side in ((slice(0, full), BLOCK_SIDE), (slice(full, None), len(wide) - full)):
        if len(wide[rows]):
            blocks_GHL = torch.unflatten(wide[rows], 0, (-1, side))
            mixing_GHH = _whitening(blocks_GHL @ blocks_GHL.mT)
            torch.unflatten(into[rows], 0, (-1, side)).copy_(mixing_GHH @ blocks_GHL)
    return result_RW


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
