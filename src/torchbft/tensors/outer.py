"""The outer optimizer, which takes one step per round on the aggregated pseudo-gradient.

``torch.optim`` is not used because it fuses multiplications and additions differently for each SIMD
width. Here every operation is rounded separately, so the result is bitwise identical on every CPU.

Shape suffixes: D parameter values, B values of one block.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Protocol

from torch import Tensor

from torchbft.primitives.errors import PreconditionError

STEP_VALUES = 1 << 17
"""Block size of the outer step, chosen so that its temporaries fit in a core's cache."""
FADING_ROUNDS = 3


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


@dataclass(frozen=True, kw_only=True)
class AdaptiveOuterSGD(OuterSGD):
    """``OuterSGD`` with a momentum that follows the members' disagreement.

    While the updates agree, the inner steps have done the work and momentum would overshoot. Once
    they disagree, averaging shrinks the step and momentum restores it. With the aggregate g:

        μ = momentum · (1 − agreement),    m ← μ·m + O(g),    θ ← θ − lr·(g + w·μ·m)

    O is ``orthogonalized``, or the identity. Without Nesterov momentum the last m is the one from
    before the round. The term μ·m is a guess that the next round corrects, so w falls from 1 to 0
    over the last ``FADING_ROUNDS`` rounds. With one member μ is 0.

    ``advance`` calls ``adaptive_step``. The inherited ``step`` uses the fixed momentum.

    Attributes:
        orthogonalize: Use O.
        rounds: The length of the run.
        inner_steps: The inner steps of a round.
    """

    orthogonalize: bool
    rounds: int
    inner_steps: int

    def factors(self, agreement: float, inner_step: int) -> tuple[float, float]:
        """Return μ and w·μ for the round that begins at ``inner_step``."""
        momentum = self.momentum * (1 - agreement)
        rounds_left = self.rounds - 1 - inner_step // self.inner_steps
        return momentum, momentum * min(max(rounds_left / FADING_ROUNDS, 0.0), 1.0)

    def adaptive_step(
        self,
        parameters_B: Tensor,
        momentum_B: Tensor,
        gradient_B: Tensor,
        orthogonal_B: Tensor | None,
        factors: tuple[float, float],
    ) -> tuple[Tensor, Tensor]:
        """Return the new parameters and momentum of a block, without modifying the arguments.

        Args:
            parameters_B: θ.
            momentum_B: m.
            gradient_B: g.
            orthogonal_B: O(g), or None if O is the identity.
            factors: The result of ``factors``.
        """
        decay, ahead = factors
        after_B = (momentum_B * decay).add_(gradient_B if orthogonal_B is None else orthogonal_B)
        direction_B = ((after_B if self.nesterov else momentum_B) * ahead).add_(gradient_B)
        return parameters_B - direction_B.mul_(self.lr), after_B


DILOCO = OuterSGD(lr=0.7, momentum=0.5, nesterov=True)
"""The outer optimizer of a run file without ``[outer]``. DiLoCo's own momentum of 0.9 diverges in
short runs."""
