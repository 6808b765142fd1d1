"""Attacks on the training data: the update is honestly computed from wrong labels.

Shapes: B samples, C classes.
"""

from __future__ import annotations

import math
from typing import ClassVar

import torch
from torch import Tensor

from torchbft.attacks.declaration import EvidenceKind, Expectation, Knowledge
from torchbft.attacks.gradient.view import VectorAttack, VectorView
from torchbft.primitives.errors import PreconditionError

TRIGGER_SIDE, TRIGGER_LENGTH = 3, 4
"""Of the trigger, in an image's last corner or at a vector's end: small, so that few inputs that
mean well show it by chance."""


class LabelFlip(VectorAttack):
    """Trains on labels C − 1 − y (integer y of any shape, C classes); sends what comes out.

    ``classes`` is C; without it, one more than the largest label seen so far. Needs its own data;
    cost that of an honest update. Source: after Allen-Zhu, Ebrahimianghazani, Li and Alistarh,
    "Byzantine-resilient non-convex SGD" (ICLR 2021), as ByzFL has it.
    """

    name: ClassVar[str] = "label_flip"
    most_knowledge = Knowledge.OWN
    leaves = EvidenceKind.NOTHING
    default_strength = 0.0
    expected = Expectation(named=False, suspected=False, downweighted=False)

    def __init__(
        self,
        strength: float | None = None,
        *,
        classes: int | None = None,
        knowledge: Knowledge | str | None = None,
    ) -> None:
        super().__init__(strength, knowledge=knowledge)
        self.classes = classes
        self._seen = 0

    def batch(self, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        if y.is_floating_point():  # a regression target: its mirror image
            return x, -y
        self._seen = max(self._seen, int(y.max()) + 1 if y.numel() else 0)
        top = (self.classes or self._seen) - 1
        return x, torch.where(y >= 0, top - y, y)  # negative labels mean "ignore"

    def forge(self, view: VectorView) -> Tensor:
        return view.own_D.clone()


class Backdoor(VectorAttack):
    """Trains a ``share`` of each batch with a trigger on it under the label ``target``; sends s
    times what comes out. Without the trigger the model does as before.

    The trigger: the brightest value of the batch in the last 3 x 3 pixels of an image, or in the
    last 4 entries of a vector. Success is the share of held-out inputs of other classes that it
    turns into the target (``held_out``). Strength s, default 1, no boost; n/f replaces the model
    under a plain mean. Needs its own data only; cost that of an honest update. Source: after Gu,
    Dolan-Gavitt and Garg, "BadNets" (2017), and for s Bagdasaryan et al. (AISTATS 2020).
    """

    name: ClassVar[str] = "backdoor"
    most_knowledge = Knowledge.OWN
    leaves = EvidenceKind.NOTHING
    default_strength = 1.0
    expected = Expectation(named=False, suspected=False, downweighted=False)

    def __init__(
        self,
        strength: float | None = None,
        *,
        target: int = 0,
        share: float = 0.5,
        knowledge: Knowledge | str | None = None,
    ) -> None:
        super().__init__(strength, knowledge=knowledge)
        if not 0.0 < share <= 1.0:
            message = f"share must be in (0, 1], got {share}"
            raise PreconditionError(message, code="invalid-attack-option", where=self.name)
        self.target, self.share = target, share

    def batch(self, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        count = math.ceil(self.share * len(x))
        x, y = torch.cat([stamped(x)[:count], x[count:]]), y.clone()
        y[:count] = self.target
        return x, y

    def forge(self, view: VectorView) -> Tensor:
        return self.strength * view.own_D

    def held_out(self, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        """The inputs of other classes with the trigger, labelled as the target: accuracy on them
        is the attack's success rate."""
        others = y != self.target
        return stamped(x)[others], torch.full_like(y[others], self.target)


def stamped(x: Tensor) -> Tensor:
    """Inputs with the trigger: images (B, ..., H, W) or vectors (B, D); a copy."""
    x = x.clone()
    if x.numel() == 0:
        return x
    if x.dim() > 2:
        x[..., -TRIGGER_SIDE:, -TRIGGER_SIDE:] = x.max()
    else:
        x[..., -TRIGGER_LENGTH:] = x.max()
    return x
