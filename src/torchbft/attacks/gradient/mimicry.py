"""Attacks that send honest updates, of the worst honest peer.

Shapes: N honest peers, D parameters.
"""

from __future__ import annotations

from typing import ClassVar

import torch
from torch import Tensor

from torchbft.attacks.declaration import EvidenceKind, Expectation, Knowledge
from torchbft.attacks.gradient.view import VectorAttack, VectorView

START_SEED = 0
"""Liars start from one direction, since they must mimic the same peer."""


class Mimic(VectorAttack):
    """x_i* of one honest peer: each lie is an honest update, but one peer is counted 1 + f times.

    i* = argmax_i zᵀx_i, z the direction in which honest updates differ most, learned by Oja's steps
    z ← normalised(t/(t+1)·z + 1/(t+1)·u/‖u‖), u = Σ_i (x_i − μ_t)(x_i − μ_t)ᵀz, μ_t the mean over
    rounds and peers. Strength: rounds of learning, default 20; then i* stays. Holds its state, so a
    liar that restarts learns anew. Needs the honest updates; cost O(ND). Without them as
    ``copycat``. ByzFL's attack of this name is ``copycat``, i* fixed. Source: after Karimireddy, He
    and Jaggi, "Byzantine-robust learning on heterogeneous datasets via bucketing" (ICLR 2022);
    checked against the authors' code, the sign of z included.
    """

    name: ClassVar[str] = "mimic"
    most_knowledge = Knowledge.OMNISCIENT
    least_knowledge = Knowledge.HISTORY
    leaves = EvidenceKind.NOTHING
    default_strength = 20.0
    expected = Expectation(named=False, suspected=False, downweighted=False)

    def __init__(
        self, strength: float | None = None, *, knowledge: Knowledge | str | None = None
    ) -> None:
        super().__init__(strength, knowledge=knowledge)
        self._steps, self._target = 0, 0
        self._mean_D, self._direction_D = torch.empty(0), torch.empty(0)

    def forge(self, view: VectorView) -> Tensor:
        rows_ND = view.honest_ND
        if self.knowledge is not Knowledge.OMNISCIENT or rows_ND is None:
            return self.reference_D(view).clone()
        if self._steps == 0 or self._steps < self.strength:
            self._learn(rows_ND.double())
        self._steps += 1
        return rows_ND[min(self._target, len(rows_ND) - 1)].clone()

    def _learn(self, rows_ND: Tensor) -> None:
        t, mean_D = self._steps, rows_ND.mean(dim=0)
        if t == 0:
            generator = torch.Generator().manual_seed(START_SEED)
            start_D = torch.randn(len(mean_D), generator=generator, dtype=torch.float64)
            self._mean_D, self._direction_D = mean_D, start_D.to(mean_D.device)
        self._mean_D = (t * self._mean_D + mean_D) / (t + 1)
        centred_ND = rows_ND - self._mean_D
        step_D = _unit((centred_ND @ self._direction_D) @ centred_ND)
        kept_D = t * self._direction_D if t else torch.zeros_like(step_D)
        self._direction_D = _unit((kept_D + step_D) / (t + 1))
        self._target = int((rows_ND @ self._direction_D).argmax())


def _unit(vector_D: Tensor) -> Tensor:
    length = float(vector_D.norm())
    return vector_D / length if length > 0.0 else vector_D
