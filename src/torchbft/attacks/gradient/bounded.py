"""Attacks that go as far as honest updates go from each other, and no farther.

Shapes: N honest peers, D parameters.
"""

from __future__ import annotations

from typing import ClassVar

import torch
from torch import Tensor

from torchbft.attacks.declaration import EvidenceKind, Expectation, Knowledge
from torchbft.attacks.gradient.view import VectorAttack, VectorView
from torchbft.primitives.errors import PreconditionError

DIRECTIONS = ("std", "unit", "sign")
DRIFT_SEED = 0
"""All liars drift the same way in all rounds, so its seed is nobody's own."""


class MinMax(VectorAttack):
    """μ + s·γ·p with the greatest γ for which no honest update is farther from the lie than two
    honest ones are from each other: max_i ‖μ + γp − x_i‖ <= max_ij ‖x_i − x_j‖.

    p by ``direction``: −σ (``std``, default), −μ/‖μ‖ (``unit``) or −sign(μ) (``sign``). Strength s,
    default 1; beyond it the bound is broken. γ is the least root of N quadratics, where the source
    halves intervals. Needs the honest updates, not the rule. Cost O(N²D). Source: after
    Shejwalkar and Houmansadr, "Manipulating the Byzantine" (NDSS 2021); checked against public code
    of its authors.
    """

    name: ClassVar[str] = "min_max"
    most_knowledge = Knowledge.OMNISCIENT
    least_knowledge = Knowledge.HISTORY
    leaves = EvidenceKind.NOTHING
    default_strength = 1.0
    expected = Expectation(named=False, suspected=False, downweighted=False)

    def __init__(
        self,
        strength: float | None = None,
        *,
        direction: str = "std",
        knowledge: Knowledge | str | None = None,
    ) -> None:
        super().__init__(strength, knowledge=knowledge)
        if direction not in DIRECTIONS:
            message = f"direction must be one of {', '.join(DIRECTIONS)}, got {direction[:40]!r}"
            raise PreconditionError(message, code="invalid-attack-option", where=self.name)
        self.direction = direction

    def forge(self, view: VectorView) -> Tensor:
        rows_ND = self.rows_ND(view)
        if rows_ND is None or len(rows_ND) < 2:
            return view.own_D.clone()
        rows_ND = rows_ND.double()
        mean_D = rows_ND.mean(dim=0)
        push_D = self._push(rows_ND, mean_D)
        if not float(push_D.norm()) > 0.0:
            return mean_D.float()
        reach = self.reach(rows_ND - mean_D, push_D)
        return (mean_D + self.strength * reach * push_D).float()

    def _push(self, rows_ND: Tensor, mean_D: Tensor) -> Tensor:
        if self.direction == "std":
            return -rows_ND.std(dim=0)
        length = float(mean_D.norm())
        return -mean_D.sign() if self.direction == "sign" or length == 0.0 else -mean_D / length

    def reach(self, centred_ND: Tensor, push_D: Tensor) -> float:
        """The greatest γ; centred_ND: honest updates less their mean (float64)."""
        distances_NN = torch.cdist(
            centred_ND, centred_ND, compute_mode="donot_use_mm_for_euclid_dist"
        )
        square = push_D.square().sum()
        along_N = centred_ND @ push_D
        slack_N = distances_NN.max() ** 2 - centred_ND.square().sum(dim=1)
        roots_N = (along_N + (along_N.square() + square * slack_N).clamp_min(0.0).sqrt()) / square
        return float(roots_N.min())


class MinSum(MinMax):
    """As ``min_max``, with sums of squares: Σ_i ‖μ + γp − x_i‖² <= max_i Σ_j ‖x_i − x_j‖².

    That is γ = max_i ‖x_i − μ‖ / ‖p‖ for every p, since the x_i − μ add up to 0. Needs the same;
    cost O(ND). Source: as ``min_max``. Public code of its authors takes the least sum on the
    right.
    """

    name: ClassVar[str] = "min_sum"

    def reach(self, centred_ND: Tensor, push_D: Tensor) -> float:
        """The greatest γ."""
        return float(centred_ND.norm(dim=1).max() / push_D.norm())


class Drift(VectorAttack):
    """μ + s·r·e: nearer to the mean than any honest update, and in the same direction e for ever.

    r = min_i ‖x_i − μ‖; e, a fixed random direction less its part along μ, so that the lie is also
    shorter than the honest updates are in the mean square. Strength s, default 1, at most 1 to stay
    below every threshold. What no single round shows adds up over rounds. Needs the honest updates.
    Cost O(ND). Source: after the attacks coupled in time of Karimireddy, He and Jaggi, "Learning
    from history for Byzantine robust optimization" (ICML 2021); r and e are ours.
    """

    name: ClassVar[str] = "drift"
    most_knowledge = Knowledge.OMNISCIENT
    least_knowledge = Knowledge.HISTORY
    leaves = EvidenceKind.NOTHING
    default_strength = 1.0
    expected = Expectation(named=False, suspected=False, downweighted=False)

    def forge(self, view: VectorView) -> Tensor:
        rows_ND = self.rows_ND(view)
        if rows_ND is None:
            return view.own_D.clone()
        rows_ND = rows_ND.double()
        mean_D = rows_ND.mean(dim=0)
        generator = torch.Generator().manual_seed(DRIFT_SEED)
        fixed_D = torch.randn(len(mean_D), generator=generator, dtype=torch.float64)
        direction_D = orthogonal(fixed_D.to(mean_D.device), mean_D)
        least = float((rows_ND - mean_D).norm(dim=1).min())
        return (mean_D + self.strength * least * direction_D).float()


def orthogonal(vector_D: Tensor, to_D: Tensor) -> Tensor:
    """The part of a vector at a right angle to another, scaled to length 1; 0 if there is none."""
    length = to_D.norm()
    unit_D = to_D / length if float(length) > 0.0 else torch.zeros_like(to_D)
    rest_D = vector_D - (vector_D @ unit_D) * unit_D
    rest_D = rest_D - (rest_D @ unit_D) * unit_D  # once more: rounding of the first
    remaining = float(rest_D.norm())
    visible = remaining > 1e-9 * float(vector_D.norm())
    return rest_D / remaining if visible else torch.zeros_like(rest_D)
