"""Apply pre-aggregations in weight space, without touching the update vectors.

Pre-aggregations and span rules read only inner products and return only coefficients. The vectors
are combined once, at the end::

    Gram matrix → drop norm outliers → stage → stage → ... → (coefficients, Gram matrix)

Reference vectors, such as the zero vector that clipping shrinks towards and the rule's state, are
extra points that follow the updates in the Gram matrix.

Shape suffixes: N updates, M mixed rows, R reference vectors, T = N + R, P = M + R.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from types import MappingProxyType

import numpy as np

from torchbft.tensors.aggregation.gram import distances_from, norm_outliers
from torchbft.tensors.aggregation.rule import GramContext, PreAggregation
from torchbft.tensors.exact import Float64s, matmul_in_order


class MixedUpdates:
    """The updates after dropping norm outliers and applying the pre-aggregations.

    Attributes:
        m: The number of mixed rows.
        f: How many of them may be Byzantine.
        coefficients_MT: Mixed row m is Σ_t coefficients_MT[m, t] · x_t. None if the mixed rows are
            the original updates.
        refused: The indices of the dropped updates.
        norms_N: The norms of the original updates, if they were requested.
    """

    def __init__(self, gram_TT: Float64s, case: GramContext) -> None:
        n = case.n
        f = case.f
        stages = case.stages
        self.norms_N = distances_from(gram_TT, n, n) if case.info else []
        equalised = stages and stages[0].levels_lengths
        # A Byzantine majority controls the median, so it cannot serve to find outliers.
        self.refused = norm_outliers(gram_TT, n, f) if 2 * f < n and not equalised else ()
        self.m, self.f = n - len(self.refused), f - len(self.refused)
        self.coefficients_MT: Float64s | None = None
        self._names = case.names
        self._gram_before = gram_TT
        self._step_PP: Float64s | None = None  # applied lazily: coordinate rules never need it
        if self.refused:
            kept = [index for index in range(len(gram_TT)) if index not in self.refused]
            self.coefficients_MT = np.eye(len(gram_TT))[kept[: self.m]]
            self._gram_before = gram_TT[np.ix_(kept, kept)]
        for stage in stages:
            self._mix(stage)

    @property
    def refs(self) -> Mapping[str, int]:
        """The index of each reference vector in ``gram_PP``."""
        return _reference_indices(self._names, self.m)

    @property
    def gram_PP(self) -> Float64s:
        """The centred Gram matrix of the mixed rows, followed by the reference vectors."""
        if self._step_PP is None:
            return self._gram_before
        return matmul_in_order(matmul_in_order(self._step_PP, self._gram_before), self._step_PP.T)

    def compose(self, mixing_MP: Float64s) -> Float64s:
        """Convert coefficients over the mixed rows to coefficients over the original points."""
        if self.coefficients_MT is None:
            return mixing_MP
        return matmul_in_order(mixing_MP, self._with_references(self.coefficients_MT))

    def _mix(self, stage: PreAggregation) -> None:
        gram_PP = self.gram_PP
        mixing_MP = stage.mixing(gram_PP, n=self.m, f=self.f, refs=self.refs)
        self.m, self.coefficients_MT = len(mixing_MP), self.compose(mixing_MP)
        self._gram_before, self._step_PP = gram_PP, self._with_references(mixing_MP)

    def _with_references(self, matrix: Float64s) -> Float64s:
        points = matrix.shape[1]
        return np.concatenate((matrix, np.eye(points)[points - len(self._names) :]))


@cache
def _reference_indices(names: tuple[str, ...], first: int) -> Mapping[str, int]:
    return MappingProxyType({name: index for index, name in enumerate(names, first)})


def normalise_weights(weights_N: Float64s) -> list[float]:
    """Scale non-negative weights to sum to 1. All-zero weights stay zero."""
    total = 0.0
    for weight in weights_N.tolist():
        total += weight
    return [weight / total if total > 0.0 else 0.0 for weight in weights_N.tolist()]
