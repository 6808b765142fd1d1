"""The attack that pushes a known rule against the sign of what honest peers want.

Shapes: N honest peers, D parameters, S searched coordinates.
"""

from __future__ import annotations

import math
from typing import ClassVar

import torch
from torch import Tensor

from torchbft.attacks.declaration import EvidenceKind, Expectation, Knowledge
from torchbft.attacks.gradient.known import searched
from torchbft.attacks.gradient.view import KnownRule, VectorAttack, VectorView

HALVINGS = 12
"""Of λ from its first value: to 1/4096 of what any honest coordinate needs."""


class Fang(VectorAttack):
    """Directed deviation: of two lies the one that moves the known rule most against s = sign(μ).

    *Trim*: in each coordinate beyond the extreme honest value on the side of −s, drawn from the
    stretch between it and b times (or 1/b of) it. *Krum*: −λ·s, with λ halved from twice the
    largest root mean square of an honest update. Moved most: the largest sᵀ(μ − rule(honest, f
    lies)), which is the source's objective; it names the lie by the rule, and stops at the first λ
    that Krum selects. Strength b, default 2. Where the rule is not known, the trim lie. Needs the
    honest updates; costs 14 runs of the rule on at most 4096 coordinates. Source: after Fang, Cao,
    Jia and Gong, "Local model poisoning attacks to Byzantine-robust federated learning" (USENIX
    Security 2020); checked against public code.
    """

    name: ClassVar[str] = "fang"
    most_knowledge = Knowledge.OMNISCIENT
    least_knowledge = Knowledge.HISTORY
    leaves = EvidenceKind.NOTHING
    default_strength = 2.0
    expected = Expectation(named=False, suspected=False, downweighted=False)

    def forge(self, view: VectorView) -> Tensor:
        rows_ND = self.rows_ND(view)
        if rows_ND is None:
            return view.own_D.clone()
        trim_D = beyond_extremes(rows_ND, self.strength, view.generator(self.name))
        if view.rule is None or len(rows_ND) < view.n - view.f:
            return trim_D
        rows_NS, sign_D = searched(rows_ND), rows_ND.mean(dim=0).sign()
        lengths = [
            2.0 * float(rows_ND.double().square().mean(dim=1).sqrt().max()) * 0.5**i
            for i in range(HALVINGS + 1)
        ]
        lies = [trim_D, *(-length * sign_D for length in lengths)]
        return max(
            lies, key=lambda lie_D: moved(rows_NS, searched(lie_D[None])[0], view.f, view.rule)
        )


def moved(rows_NS: Tensor, lie_S: Tensor, f: int, rule: KnownRule | None) -> float:
    """sᵀ(μ − rule(honest rows, f copies of the lie)): how far the rule goes against s."""
    assert rule is not None
    mean_S = rows_NS.mean(dim=0)
    aggregate_S = rule(torch.cat([rows_NS, lie_S.expand(f, -1)]))
    found = float((mean_S.sign() * (mean_S - aggregate_S)).double().sum())
    return found if math.isfinite(found) else -math.inf


def beyond_extremes(rows_ND: Tensor, b: float, generator: torch.Generator) -> Tensor:
    """The trim lie (float32 D): uniform between the extreme value against s and where b takes it,
    which is away from all honest values."""
    up_D = rows_ND.mean(dim=0) <= 0.0
    edge_D = torch.where(up_D, rows_ND.max(dim=0).values, rows_ND.min(dim=0).values)
    outward_D = (edge_D > 0.0) == up_D
    far_D = torch.where(outward_D, b * edge_D, edge_D / b)
    share_D = torch.rand(len(edge_D), generator=generator).to(edge_D.device)
    return edge_D + share_D * (far_D - edge_D)
