"""An attack on rules that clip around the last aggregate.

Shapes: N honest peers, D parameters.
"""

from __future__ import annotations

import math
from typing import ClassVar

import torch
from torch import Tensor

from torchbft.attacks.declaration import EvidenceKind, Expectation, Knowledge
from torchbft.attacks.gradient.bounded import orthogonal
from torchbft.attacks.gradient.view import VectorAttack, VectorView


class RelocatedOrthogonalPerturbation(VectorAttack):
    """(π·v + (1 − π)·μ) + s·r·(sin θ · p + cos θ · w/‖w‖), against centred clipping around v.

    v: the last aggregate (μ in the first round); w = λ·v + (1 − λ)·μ; p: the vector of ones less
    its part along w, of length 1; r: root mean square of the honest distances to the place of the
    attack, so that the lie is clipped as an honest update is and its direction survives. Strength
    s, default 1. Defaults π = 1, λ = 0.9, θ = 90°. Needs the honest updates and the last aggregate.
    Cost O(ND). Source: after Özfatura, Özfatura, Küpçü and Gündüz, "Byzantines can also learn
    from history" (2023); checked against public code that follows it, where the length is
    absolute: r is ours.
    """

    name: ClassVar[str] = "rop"
    most_knowledge = Knowledge.OMNISCIENT
    least_knowledge = Knowledge.HISTORY
    leaves = EvidenceKind.NOTHING
    default_strength = 1.0
    expected = Expectation(named=False, suspected=False, downweighted=False)

    def __init__(
        self,
        strength: float | None = None,
        *,
        place: float = 1.0,
        reference: float = 0.9,
        angle: float = 90.0,
        knowledge: Knowledge | str | None = None,
    ) -> None:
        super().__init__(strength, knowledge=knowledge)
        self.place, self.reference, self.angle = place, reference, math.radians(angle)

    def forge(self, view: VectorView) -> Tensor:
        rows_ND = self.rows_ND(view)
        if rows_ND is None:
            return view.own_D.clone()
        rows_ND = rows_ND.double()
        mean_D = rows_ND.mean(dim=0)
        last_D = view.aggregate_history[-1].double() if view.aggregate_history else mean_D
        place_D = self.place * last_D + (1.0 - self.place) * mean_D
        reference_D = self.reference * last_D + (1.0 - self.reference) * mean_D
        across_D = orthogonal(torch.ones_like(mean_D), reference_D)
        length = float(reference_D.norm())
        along_D = reference_D / length if length > 0.0 else torch.zeros_like(reference_D)
        turned_D = math.sin(self.angle) * across_D + math.cos(self.angle) * along_D
        spread = float((rows_ND - place_D).square().sum(dim=1).mean().sqrt())
        return (place_D + self.strength * spread * turned_D).float()
