"""The outer optimizer, which takes one step per round on the aggregated pseudo-gradient.

``torch.optim`` is not used because it fuses multiplications and additions differently for each SIMD
width. Here every operation is rounded separately, so the result is bitwise identical on every CPU.

Shape suffix: D parameter values.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Protocol

from torch import Tensor

from torchbft.primitives.errors import PreconditionError


class OuterOptimizer(Protocol):
    """The interface that ``advance`` requires. The momentum is the only state allowed."""

    def step(
        self, parameters_D: Tensor, momentum_D: Tensor, pseudo_gradient_D: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Take one step without modifying the arguments.

        Args:
            parameters_D: The current parameters, float32.
            momentum_D: The momentum from the previous step, float32.
            pseudo_gradient_D: The aggregate of the round's updates, float32.

        Returns:
            The new parameters and the new momentum.
        """


@dataclass(frozen=True)
class OuterSGD:
    """SGD with momentum on the pseudo-gradient (DiLoCo, Douillard et al. 2023, algorithm 1).

    Starting from m = 0, each step computes m ← μ·m + g and θ ← θ − lr·m. With Nesterov momentum
    (Sutskever et al. 2013, in PyTorch's form, without dampening) it is θ ← θ − lr·(g + μ·m).

    Attributes:
        lr: The learning rate, greater than 0.
        momentum: μ, in [0, 1).
        nesterov: Use Nesterov momentum, which requires ``momentum > 0``.

    Raises:
        PreconditionError: An argument is out of range.
    """

    lr: float
    momentum: float = 0.0
    nesterov: bool = False

    def __post_init__(self) -> None:
        if not (math.isfinite(self.lr) and self.lr > 0):
            reason = f"lr must be positive and finite, got {self.lr}"
        elif not 0 <= self.momentum < 1:
            reason = f"momentum must be in [0, 1), got {self.momentum}"
        elif self.nesterov and self.momentum == 0:
            reason = "nesterov=True requires momentum > 0"
        else:
            return
        raise PreconditionError(reason, where="outer optimizer", code="invalid-outer-optimizer")

    def step(
        self, parameters_D: Tensor, momentum_D: Tensor, pseudo_gradient_D: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Return the new parameters and momentum. See ``OuterOptimizer.step``."""
        if self.momentum == 0:
            return parameters_D - pseudo_gradient_D * self.lr, momentum_D
        momentum_D = (momentum_D * self.momentum).add_(pseudo_gradient_D)
        direction_D = momentum_D
        if self.nesterov:
            direction_D = (momentum_D * self.momentum).add_(pseudo_gradient_D)
        return parameters_D - direction_D * self.lr, momentum_D


DILOCO = OuterSGD(lr=0.7, momentum=0.5, nesterov=True)
"""The default outer optimizer. DiLoCo's own momentum of 0.9 diverges in short runs."""
