"""Approximate the weights that a round would reach with any mixture of its updates.

The preview takes the run's outer step on a weighted mean. It leaves out the rule's selection,
because a judge varies that, and orthogonalization, which costs more than the measurement itself.
Nothing here needs to be bitwise reproducible.

Shape suffixes: N updates in order of peer id, S sampled or short updates, P values that were sent,
T values of one tensor, B columns of a block.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Sequence
from functools import cached_property

import numpy as np
import torch
from torch import Tensor

from torchbft.primitives.ids import PeerId
from torchbft.tensors.aggregation import Mean
from torchbft.tensors.aggregation.preaggregation import MAX_UPSCALING
from torchbft.tensors.compression.reader import PayloadReader
from torchbft.tensors.exact import Array, RowSource, gram, row_norms, weighted_sum
from torchbft.tensors.exact.scaling import BLOCK_COLUMNS
from torchbft.tensors.exact.sums import spans
from torchbft.tensors.outer import AdaptiveOuterSGD, OuterOptimizer
from torchbft.tensors.state import AgreedState
from torchbft.tensors.step.outer_step import history_of
from torchbft.tensors.step.parameter_step import RoundUpdates
from torchbft.tensors.step.rare_signals import SomeColumns
from torchbft.tensors.step.short_updates import step_shares

MAX_DECODED_VALUES = 1 << 25
"""Updates of at most this size in all are decoded once, and larger ones for each mixture."""


class StepPreview:
    """The possible next weights of one round.

    Every update is first scaled to the median norm. So a huge one cannot hide the others, and a
    tiny one is seen at the size that the default rule gives it. An update of fewer steps is
    completed with the mixture, as in ``short_updates``, and then scaled to the median norm again.

    Args:
        state: The state that the updates were trained from.
        updates: (peer, update) pairs in order of peer.
        f: How many of them may be Byzantine.
        outer: The run's outer optimizer.
        inner_steps: The inner steps of a full round.
        steps: The inner steps of each update, or empty if all took the same number.

    Attributes:
        moving: The tensors that the round changes.
        excess_N: Each update's norm over the median, or 1 if that is more.
    """

    def __init__(
        self,
        state: AgreedState,
        updates: Sequence[tuple[PeerId, PayloadReader]],
        f: int,
        outer: OuterOptimizer,
        inner_steps: int,
        steps: Sequence[int] = (),
    ) -> None:
        self._state = state
        self._outer = outer
        self._updates = RoundUpdates(state, updates, Mean(), f, state.inner_step + inner_steps, {})
        self.moving, _ = self._updates.moving_tensors()
        self._columns, rows_NP = self._updates.matrix(self.moving, f)
        # The rule sees zeros in rare rows. Counting them would let padding shrink an update here.
        _, rare_E = self._updates.rare(self._columns)
        self._rows_NP: RowSource = SomeColumns(rows_NP, rare_E, inside=False)
        if math.prod(rows_NP.shape) <= MAX_DECODED_VALUES:
            self._rows_NP = self._rows_NP[:, :]
        norms_N = np.array(row_norms(self._rows_NP))
        typical = statistics.median_low(norms_N)
        self._norms_N = norms_N
        self._scales_N = _scales(typical, norms_N)
        self._shares_N = np.array(step_shares(steps))
        self.excess_N: list[float] = np.maximum(norms_N / (typical or 1.0), 1.0).tolist()
        self._per_gradient, self._per_momentum = _step_factors(outer, state)

    def weights(self, mixture_N: Sequence[float]) -> Callable[[str], Tensor]:
        """Return a function from a tensor's name to its flat values after a step on a mixture."""
        state = self._state
        gradient_P = weighted_sum(self._factors(np.array(mixture_N)), self._rows_NP, exact=False)
        self._updates.rescale_dense_(gradient_P, self._columns, self._outer)

        def values(name: str) -> Tensor:
            if name not in self._columns.places:
                return state.value(name)
            spec = self.moving.specs[name]
            gradient_T = self._columns.scatter(gradient_P, spec, slice(0, spec.size))
            momentum_T = history_of(state, state.outer_momentum_D, name)
            stepped_T = state.value(name).float().add(gradient_T, alpha=self._per_gradient)
            return stepped_T.add_(momentum_T, alpha=self._per_momentum)

        return values

    def cosines(self, sample_S: Sequence[int]) -> list[list[float]]:
        """Return the cosine of each update with each sampled one, after subtracting their mean."""
        count, size = self._rows_NP.shape
        scales_N1 = torch.from_numpy(self._scales_N)[:, None]
        products_NS = torch.zeros(count, len(sample_S), dtype=torch.float64)
        squares_N = torch.zeros(count, dtype=torch.float64)
        for span in spans(size, BLOCK_COLUMNS):
            block_NB = self._rows_NP[:, span] * scales_N1
            block_NB -= block_NB.mean(0)
            products_NS += block_NB @ block_NB[[*sample_S]].T
            squares_N += block_NB.square().sum(1)
        norms_N = squares_N.sqrt()
        cosines_NS = products_NS / torch.outer(norms_N, norms_N[[*sample_S]])
        return cosines_NS.nan_to_num().tolist()

    def _factors(self, mixture_N: Array) -> Array:
        """Return each update's factor in a mixture, after completing the short ones."""
        centre_N: Array = self._scales_N * mixture_N
        short_S = np.flatnonzero(self._shares_N < 1)
        if not len(short_S):
            return centre_N
        shares_S = self._shares_N[short_S]
        limits_S = shares_S * statistics.median_high(self._norms_N)
        completed_SN = np.outer(1 - shares_S, centre_N)
        own_S = np.minimum(_scales(limits_S, self._norms_N[short_S]), 1.0)
        completed_SN[range(len(short_S)), short_S] += own_S
        squares_S = (completed_SN @ self._gram_NN * completed_SN).sum(1)
        stretch_S = _scales(statistics.median_low(self._norms_N), np.sqrt(squares_S.clip(0)))
        full_N = np.where(self._shares_N < 1, 0.0, centre_N)
        factors_N: Array = full_N + (stretch_S * mixture_N[short_S]) @ completed_SN
        return factors_N

    @cached_property
    def _gram_NN(self) -> Array:
        return gram(self._rows_NP)


def _scales(target: float | Array, norms: Array) -> Array:
    """Return the factors that give vectors of these norms the target norm, within a limit."""
    factors: Array = np.minimum(target / np.where(norms > 0, norms, 1.0), MAX_UPSCALING)
    return factors


def _step_factors(outer: OuterOptimizer, state: AgreedState) -> tuple[float, float]:
    """Return how a weight changes per unit of the aggregate, and per unit of the old momentum.

    The step is linear in both. An adaptive optimizer goes by the agreement of the round before.
    """
    weights, momenta, gradients = torch.tensor([[0.0, 0.0], [0.0, 1.0], [1.0, 0.0]])
    if isinstance(outer, AdaptiveOuterSGD):
        factors = outer.factors(state.statistics.agreement, state.inner_step)
        changes, _ = outer.adaptive_step(weights, momenta, gradients, None, factors)
    else:
        changes, _ = outer.step(weights, momenta, gradients)
    return float(changes[0]), float(changes[1])
