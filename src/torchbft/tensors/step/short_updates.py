"""Aggregate updates that come from different numbers of inner steps.

A short update is an outlier whichever way it is treated: as it is, it lies far from the others, and
stretched by ``norm_scaling`` or the ``mask`` codec, it is mostly noise. A robust rule would drop
it, and another would give one step the weight of many. So the rule runs twice. The first result c
stands in for the steps that a member did not take:

    u' = a·u + (1 − λ)·c,    λ = steps / median steps,    a = min(1, λ · median norm / ‖u‖)

The member's own update enters u' at no more than the share λ of a full one. A rule with
``norm_scaling`` stretches u' as a whole.

Shape suffixes: N updates, D parameter values, B columns of one block.
"""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from torchbft.tensors.aggregation import AggregationInfo, Rule, RuleState
from torchbft.tensors.exact import RoundRows, RowSource, row_norms
from torchbft.tensors.step.exclusion import ExcludingRule
from torchbft.tensors.step.member_weights import apply_weights_


class _CompletedRows(RoundRows):
    """A ``RowSource`` in which each short row is replaced by ``a·u + (1 − λ)·c``."""

    def __init__(self, rows_ND: RowSource, centre_D: Tensor, shares: Sequence[float]) -> None:
        super().__init__(*rows_ND.shape)
        norms = row_norms(rows_ND)
        typical = sorted(norms)[len(norms) // 2]
        self._rows_ND = rows_ND
        self._centre_D = centre_D
        self._factors = [
            (share * typical / norm if norm > share * typical else 1.0, 1.0 - share)
            for share, norm in zip(shares, norms, strict=True)
        ]

    def __getitem__(self, at: tuple[slice, slice]) -> Tensor:
        block_NB = self._rows_ND[at].clone()
        for row_B, (own, rest) in zip(block_NB, self._factors[at[0]], strict=True):
            if rest:  # each operation is rounded separately, so every CPU gets the same bits
                row_B.mul_(own).add_(self._centre_D[at[1]] * rest)
        return block_NB


def step_shares(steps: Sequence[int]) -> list[float]:
    """Return each update's λ, which is at most 1."""
    typical = sorted(steps)[len(steps) // 2] if steps else 0
    return [min(count / typical, 1.0) for count in steps]


def aggregate_by_steps(
    rule: Rule | ExcludingRule,
    rows_ND: RowSource,
    f: int,
    state: RuleState,
    steps: Sequence[int],
    out_D: Tensor | None = None,
    weights: Sequence[int] = (),
) -> tuple[Tensor, RuleState, AggregationInfo]:
    """Apply a rule deterministically, after completing the updates of fewer steps than the median.

    Args:
        rule: The aggregation rule.
        rows_ND: The updates, float32. Several threads may read them at once.
        f: How many of them may be Byzantine.
        state: The rule's state.
        steps: The inner steps of each update. Empty means that they are equal.
        out_D: Receives the result, if given.
        weights: As for ``apply_weights_``.

    Returns:
        As ``Rule.aggregate``. The weights are those of the members' own updates.
    """
    shares = step_shares(steps)
    if min(shares, default=1.0) == 1.0 or not rows_ND.shape[1]:
        result_D, state, info = rule.aggregate(rows_ND, f, state, mode="deterministic", out=out_D)
        return result_D, state, apply_weights_(result_D, info, rows_ND, weights, f)
    centre_D, _, first = rule.aggregate(rows_ND, f, dict(state), mode="deterministic")
    completed_ND = _CompletedRows(rows_ND, centre_D, shares)
    result_D, state, second = rule.aggregate(
        completed_ND, f, state, mode="deterministic", out=out_D
    )
    second = apply_weights_(result_D, second, completed_ND, weights, f)
    own = [weight * share for weight, share in zip(second.weights_N, shares, strict=True)]
    filled = sum(second.weights_N) - sum(own)
    parts = [mine + filled * other for mine, other in zip(own, first.weights_N, strict=True)]
    return result_D, state, AggregationInfo(parts, second.refused_by_norm, first.norms_N)
