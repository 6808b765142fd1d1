"""Attacks that send a multiple of an honest direction.

Shapes: D parameters.
"""

from __future__ import annotations

from typing import ClassVar

import torch
from torch import Tensor

from torchbft.attacks.declaration import EvidenceKind, Expectation, Knowledge
from torchbft.attacks.gradient.search import strongest
from torchbft.attacks.gradient.view import VectorAttack, VectorView

SMALLEST_EPSILON = 11
"""Points of the grid 16, 8, ... 1/64: a lie near 0 is a lie, and the only one that rules which look
for neighbours take where honest updates are much alike."""


class SignFlip(VectorAttack):
    """−s · μ, μ the honest mean: every liar pushes uphill.

    Strength s, default 4: with f of n liars a plain mean becomes (n − f − s·f)/n · μ, which at
    n=7, f=2 is −3/7 · μ. Needs the honest updates; cost O(ND).
    Source: after Li, Xu, Chen, Giannakis and Ling, "RSA" (AAAI 2019), but of the honest mean
    instead of the liar's own update.
    """

    name: ClassVar[str] = "sign_flip"
    most_knowledge = Knowledge.OMNISCIENT
    leaves = EvidenceKind.RULE
    default_strength = 4.0
    bites: ClassVar[bool] = True
    expected = Expectation(named=False, suspected=False, downweighted=True)

    def forge(self, view: VectorView) -> Tensor:
        return -self.strength * self.reference_D(view)


class InnerProductManipulation(SignFlip):
    """−ε · μ, μ the honest mean: the aggregate's inner product with μ becomes negative.

    Strength ε, default 3: a plain mean turns only beyond (n − f)/f, which is 2.5 at n=7, f=2.
    Needs the honest updates; cost O(ND). Source: after Xie, Koyejo and Gupta, "Fall of Empires"
    (UAI 2019), as ByzFL has it.
    """

    name: ClassVar[str] = "ipm"
    default_strength = 3.0


class OptimalInnerProductManipulation(InnerProductManipulation):
    """−ε · μ with the ε > 0 that moves the known rule farthest from μ; ε = 3 where it is not known.

    Strength ε fixes it. Needs the honest updates and the rule; costs some 21 runs of the rule on at
    most 4096 coordinates. ``search="line"`` looks as ByzFL does. Source: ByzFL's optimal IPM
    (González et al. 2025), after Allouah et al., "Fixing by mixing" (AISTATS 2023); checked against
    ByzFL's code.
    """

    name: ClassVar[str] = "optimal_ipm"
    bites = False
    expected = Expectation(named=False, suspected=False, downweighted=False)

    def __init__(
        self,
        strength: float | None = None,
        *,
        search: str = "grid",
        knowledge: Knowledge | str | None = None,
    ) -> None:
        super().__init__(strength, knowledge=knowledge)
        self.search, self._given = search, strength is not None

    def forge(self, view: VectorView) -> Tensor:
        rows_ND = self.rows_ND(view)
        known = rows_ND is not None and len(rows_ND) >= view.n - view.f
        if self._given or rows_ND is None or view.rule is None or not known:
            return super().forge(view)
        mean_D = rows_ND.mean(dim=0)
        best = strongest(
            *(rows_ND, view.f, view.rule),
            base_D=torch.zeros_like(mean_D),
            push_D=-mean_D,
            search=self.search,
            signs=(1.0,),
            points=SMALLEST_EPSILON,
        )
        return -best * mean_D


class Scaled(VectorAttack):
    """s · u, u the liar's own honest update: the right direction, far too long.

    Strength s, default 100. Needs its own update; cost O(D). Source: after the boosting of
    Bagdasaryan et al., "How to backdoor federated learning" (AISTATS 2020), without a backdoor.
    """

    name: ClassVar[str] = "scaled"
    most_knowledge = Knowledge.OWN
    leaves = EvidenceKind.RULE
    default_strength = 100.0
    bites = True
    expected = Expectation(named=False, suspected=False, downweighted=True)

    def forge(self, view: VectorView) -> Tensor:
        return self.strength * view.own_D


class Copycat(VectorAttack):
    """The update of the honest peer with the smallest id, as it is: pay without work.

    Commit–reveal leaves a real liar (knowledge ``history``) the last aggregate only. A copy is a
    well-formed contribution, so it harms no more than a doubled vote, and equal digests convict
    nobody. Needs one honest update; cost O(D). Source: after "mimic" in Karimireddy, He and Jaggi,
    "Byzantine-robust learning on heterogeneous datasets via bucketing" (ICLR 2022), as
    ByzFL has it.
    """

    name: ClassVar[str] = "copycat"
    most_knowledge = Knowledge.OMNISCIENT
    least_knowledge = Knowledge.HISTORY
    leaves = EvidenceKind.NOTHING
    default_strength = 0.0
    expected = Expectation(named=False, suspected=False, downweighted=False)

    def forge(self, view: VectorView) -> Tensor:
        if self.knowledge is Knowledge.OMNISCIENT and view.honest_ND is not None:
            return view.honest_ND[0].clone()
        return self.reference_D(view).clone()
