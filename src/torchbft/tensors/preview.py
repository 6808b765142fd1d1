"""Approximate the weights that a round would reach with any mixture of its updates.

The preview takes the run's outer step on a weighted mean. It leaves out the rule's selection,
because a judge varies that, and orthogonalization, which costs more than the measurement itself.
Nothing here needs to be bitwise reproducible.

Shape suffixes: N updates in order of peer id, S sampled updates, P values that were sent, T values
of one tensor, B columns of a block.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Sequence

import numpy as np
import torch
from torch import Tensor

from torchbft.primitives.ids import PeerId
from torchbft.tensors.aggregation import Mean
from torchbft.tensors.aggregation.preaggregation import MAX_UPSCALING
from torchbft.tensors.compression.reader import PayloadReader
from torchbft.tensors.exact import RowSource, row_norms, weighted_sum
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
    tiny one is seen at the size that the default rule gives it. If the steps differ, each update
    has the influence that ``short_updates`` gives it: its own share, and its part in the mean that
    stands in for the missing steps.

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
        to_typical_N = typical / np.where(norms_N > 0, norms_N, 1.0)
        self._scales_N = np.minimum(to_typical_N, MAX_UPSCALING)
        shares_N = np.array(step_shares(steps or [inner_steps] * len(updates)))
        missing = 1 - shares_N.mean()
        own_N = np.where(shares_N < 1, np.minimum(shares_N * to_typical_N, 1.0), self._scales_N)
        self._factors_N = own_N + missing * self._scales_N
        self._influence_N = shares_N + missing
        self.excess_N: list[float] = np.maximum(norms_N / (typical or 1.0), 1.0).tolist()
        self._per_gradient, self._per_momentum = _step_factors(outer, state)

    def weights(self, mixture_N: Sequence[float]) -> Callable[[str], Tensor]:
        """Return a function from a tensor's name to its flat values after a step on a mixture."""
        state = self._state
        factors_N = self._factors_N * mixture_N / np.average(self._influence_N, weights=mixture_N)
        gradient_P = weighted_sum(factors_N, self._rows_NP, exact=False)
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
