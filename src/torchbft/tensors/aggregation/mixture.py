"""Weight space: contributions as coefficients over rows and references, and their Gram matrix.

Pre-aggregations and span rules never touch the vectors. They read inner products and return
coefficients; the vectors are combined once, at the end. References (the zero vector to which
clipping pulls, a rule's history) are points like the rows, behind them.

    Gram matrix → refuse by norm → stage → stage → ... → (coefficients, Gram matrix)

Shapes: N contributions, M mixed rows, R references, T = N + R, P = M + R, D coordinates,
B columns of one block.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from types import MappingProxyType

import numpy as np

from torchbft.tensors.aggregation.gram import beyond_norm_bound, lengths_from
from torchbft.tensors.aggregation.rule import GramContext, PreAggregation
from torchbft.tensors.exact import Float64s, matmul_in_order


class Mixture:
    """The rows of a case without those beyond the norm bound, and after its stages.

    m mixed rows, f of them a liar's: x'_m = Σ_t coefficients_MT[m, t] · x_t. coefficients_MT: None
    as long as they are the rows themselves. norms_N: of the original rows, if they are wanted.
    """

    def __init__(self, gram_TT: Float64s, case: GramContext) -> None:
        n, f, stages = case.n, case.f, case.stages
        self.norms_N = lengths_from(gram_TT, n, n) if case.info else []
        levelled = stages and stages[0].levels_lengths
        # With a majority of liars the median is theirs: rules that allow it trust something else.
        self.refused = beyond_norm_bound(gram_TT, n, f) if 2 * f < n and not levelled else ()
        self.m, self.f = n - len(self.refused), f - len(self.refused)
        self.coefficients_MT: Float64s | None = None
        self._names, self._gram_before = case.names, gram_TT
        self._step_PP: Float64s | None = None  # the last mixing: a coordinate rule reads no product
        if self.refused:
            kept = [place for place in range(len(gram_TT)) if place not in self.refused]
            self.coefficients_MT = np.eye(len(gram_TT))[kept[: self.m]]
            self._gram_before = gram_TT[np.ix_(kept, kept)]
        for stage in stages:
            self._mix(stage)

    @property
    def refs(self) -> Mapping[str, int]:
        """Where each reference stands in ``gram_PP``."""
        return _places(self._names, self.m)

    @property
    def gram_PP(self) -> Float64s:
        """Inner products of the mixed rows, then of the references, about a common centre."""
        if self._step_PP is None:
            return self._gram_before
        return matmul_in_order(matmul_in_order(self._step_PP, self._gram_before), self._step_PP.T)

    def compose(self, mixing_MP: Float64s) -> Float64s:
        """Turn coefficients over mixed rows and references into ones over the original points."""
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
def _places(names: tuple[str, ...], first: int) -> Mapping[str, int]:
    return MappingProxyType({name: place for place, name in enumerate(names, first)})


def shares(weights_N: Float64s) -> list[float]:
    """Scale non-negative weights to sum 1, as Python floats; all zero stays all zero."""
    total = 0.0
    for weight in weights_N.tolist():
        total += weight
    return [weight / total if total > 0.0 else 0.0 for weight in weights_N.tolist()]
