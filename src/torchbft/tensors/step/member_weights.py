"""Give heavier members their larger share of an aggregate, under any rule.

The rule treats all updates alike, and gives c. Each member then pulls the result towards its own
update, by the share that it has above the lightest member:

    g = c + Σ_i e_i · k_i · (u_i − c),    e_i = (w_i − min w) / Σ w

Equal weights leave c as it is. With f = 0, k_i is 1, and if c is the mean, g is the weighted mean.
Otherwise k_i = min(1, n·p_i) · min(1, τ/‖u_i − c‖). p_i is the share that the rule gave the update,
so a weight never brings back one that it dropped. τ is the (f + 1)-th largest of the distances, and
so at most an honest member's. With ``capped_weights``, the Byzantine members together move the
result by less than τ/2.

Shape suffixes: N updates, D columns, B columns of one block.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
from torch import Tensor

from torchbft.tensors.aggregation import AggregationInfo
from torchbft.tensors.exact import (
    RoundRows,
    RowSource,
    map_spans,
    row_norms,
    weighted_sum,
    wide_spans,
)
from torchbft.tensors.step.rare_signals import clipping_factors, norm_bound


class _HalfOffsets(RoundRows):
    """A ``RowSource`` of (u_i − c)/2. Halving first keeps every difference finite."""

    def __init__(self, rows_ND: RowSource, centre_D: Tensor) -> None:
        super().__init__(*rows_ND.shape)
        self._rows_ND = rows_ND
        self._centre_D = centre_D

    def __getitem__(self, at: tuple[slice, slice]) -> Tensor:
        return (self._rows_ND[at] * 0.5).sub_(self._centre_D[at[1]] * 0.5)


def apply_weights_(
    result_D: Tensor, info: AggregationInfo, rows_ND: RowSource, weights: Sequence[int], f: int
) -> AggregationInfo:
    """Move a rule's result towards the heavier updates, in place. Bitwise reproducible.

    Args:
        result_D: The rule's result.
        info: How the rule treated the updates.
        rows_ND: The updates, which several threads may read at once.
        weights: Their capped weights. Empty means that they are equal.
        f: How many of them may be Byzantine.

    Returns:
        ``info`` with each update's share of the new result.
    """
    if len(set(weights)) < 2 or not rows_ND.shape[1]:
        return info
    least = min(weights)
    total = sum(weights)
    pulls_N = np.array([(weight - least) / total for weight in weights])
    offsets_ND = _HalfOffsets(rows_ND, result_D)
    if f:
        distances_N = row_norms(offsets_ND)
        pulls_N *= clipping_factors(distances_N, norm_bound(distances_N, f))
        pulls_N *= np.clip(len(weights) * np.array(info.weights_N), 0.0, 1.0)

    def move(span: slice) -> None:
        half_B = weighted_sum(pulls_N, offsets_ND[:, span])
        result_D[span].add_(half_B).add_(half_B)

    [*map_spans(move, rows_ND, wide_spans(rows_ND, 1))]
    pulls = pulls_N.tolist()
    rest = 1.0 - math.fsum(pulls)
    shares = [rest * share + pull for share, pull in zip(info.weights_N, pulls, strict=True)]
    return AggregationInfo(shares, info.refused_by_norm, info.norms_N)
