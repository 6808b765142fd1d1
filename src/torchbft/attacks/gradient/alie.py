"""A little is enough: an update that hides inside the spread of the honest ones.

Shapes: N honest peers, D parameters.
"""

from __future__ import annotations

from statistics import NormalDist
from typing import ClassVar

from torch import Tensor

from torchbft.attacks.declaration import EvidenceKind, Expectation, Knowledge
from torchbft.attacks.gradient.search import strongest
from torchbft.attacks.gradient.view import KnownRule, VectorAttack, VectorView
from torchbft.primitives.errors import PreconditionError


class ALittleIsEnough(VectorAttack):
    """μ − z · σ, μ and σ the coordinate-wise mean and deviation (by N − 1) of the honest updates.

    Strength z, or ``"optimal"``, the default: the z of either sign, |z| <= 16, that moves the
    known rule farthest from μ, as ByzFL's optimal ALIE (González et al. 2025) does; where the rule
    is not known, z = 1.5 (its default without search). The published z, ``published_z``, is 0.25 at
    n=7, f=2, which harms nobody. With knowledge ``history`` μ and σ are those of the earlier
    aggregates. Needs the honest updates; cost O(ND), and some 34 runs of the rule on at most 4096
    coordinates for the search. Source: after Baruch, Baruch and Goldberg, "A little is enough"
    (NeurIPS 2019).
    """

    name: ClassVar[str] = "alie"
    most_knowledge = Knowledge.OMNISCIENT
    least_knowledge = Knowledge.HISTORY
    leaves = EvidenceKind.NOTHING
    default_strength = 1.5
    expected = Expectation(named=False, suspected=False, downweighted=False)

    def __init__(
        self,
        z: float | str | None = None,
        *,
        search: str = "grid",
        knowledge: Knowledge | str | None = None,
    ) -> None:
        if isinstance(z, str) and z != "optimal":
            message = f'z must be a number or "optimal", got {z[:40]!r}'
            raise PreconditionError(message, code="invalid-attack-option", where=self.name)
        self.search = search
        self.optimal = z is None or z == "optimal"
        super().__init__(None if isinstance(z, str) else z, knowledge=knowledge)

    def forge(self, view: VectorView) -> Tensor:
        rows_ND = self.rows_ND(view)
        if rows_ND is None or len(rows_ND) < 2:
            return view.own_D.clone()
        z = self.strength
        if self.optimal and view.rule is not None and len(rows_ND) >= view.n - view.f:
            z = optimal_z(rows_ND, view.f, view.rule, self.search)
        return lie(rows_ND, z)


def published_z(n: int, f: int) -> float:
    """The paper's z_max: Φ(z) = (n − f − s)/(n − f) with s = ⌊n/2 + 1⌋ − f supporters needed."""
    supporters = n // 2 + 1 - f
    share = (n - f - supporters) / (n - f)
    return NormalDist().inv_cdf(share) if 0.0 < share < 1.0 else 0.0


def lie(rows_ND: Tensor, z: float) -> Tensor:
    """μ − z · σ (float32 D), σ with N − 1 in the denominator."""
    return rows_ND.mean(dim=0) - z * deviation(rows_ND)


def deviation(rows_ND: Tensor) -> Tensor:
    """σ (float32 D), with N − 1 in the denominator. In a tenth of the time of ``std``."""
    squares_D = (rows_ND - rows_ND.mean(dim=0)).square_().sum(dim=0)
    return squares_D.div_(len(rows_ND) - 1).sqrt_()


def optimal_z(rows_ND: Tensor, f: int, rule: KnownRule, search: str = "grid") -> float:
    """The z that harms a known rule most (``search.strongest``): of ±(0, 16] by ``"grid"``; by
    ``"line"`` as ByzFL does, which only adds z · σ."""
    base_D, push_D = rows_ND.mean(dim=0), -deviation(rows_ND)
    signs = (1.0, -1.0)
    return strongest(rows_ND, f, rule, base_D=base_D, push_D=push_D, search=search, signs=signs)
