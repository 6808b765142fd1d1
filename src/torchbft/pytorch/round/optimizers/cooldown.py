"""Lower the learning rates in the last round, so that running statistics fit the final weights.

A member gathers its statistics on its own weights, which drift far from the others' if its data is
skewed. At a low rate, all members gather them on nearly the weights that the run ends with.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import nn
from torch.optim import Optimizer

from torchbft.primitives.runspec import Training
from torchbft.pytorch.round.optimizers.optimizer_state import hookables, param_groups
from torchbft.pytorch.round.step_hooks import Stage, StepHooks
from torchbft.tensors.state import AgreedState


class Cooldown:
    """Applies ``training.cooldown`` only within each step, so schedulers keep their own rates."""

    def __init__(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        hooks: StepHooks,
        training: Training,
    ) -> None:
        self._model = model
        self._optimizers = optimizers
        self._training = training
        self._layers: list[nn.Module] = []
        self._hooks = hooks
        self._own_rates: list[tuple[dict[str, Any], Any]] = []

    def begin(self, state: AgreedState, rounds_ahead: int = 0) -> None:
        """Prepare the round that starts from a state, or with overlap a later one."""
        self.end()
        training = self._training
        number = state.inner_step // training.inner_steps + rounds_ahead
        if not training.cooldown or number != training.rounds - 1:
            return
        if not any(name.endswith("running_var") for name in state.layout.specs):
            return
        modules = self._model.modules()
        self._layers = [
            module for module in modules if getattr(module, "running_var", None) is not None
        ]
        for optimizer in self._optimizers:
            for target in hookables(optimizer):
                self._hooks.before_step(Stage.COOLDOWN, target, self._lower)
                self._hooks.after_step(Stage.COOLDOWN, target, self._restore)

    def end(self) -> None:
        """Leave the optimizers alone from now on."""
        self._restore()
        self._hooks.remove(Stage.COOLDOWN)

    def _lower(self, optimizer: Optimizer, *_: object) -> None:
        self._restore()  # the last step may have raised
        if not any(layer.training for layer in self._layers):
            return
        for group in param_groups(optimizer):
            if (rate := group.get("lr")) is not None:
                self._own_rates.append((group, rate))
                group["lr"] = rate * self._training.cooldown

    def _restore(self, *_: object) -> None:
        while self._own_rates:
            group, rate = self._own_rates.pop()
            group["lr"] = rate
