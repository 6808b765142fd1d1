"""The contributions ``gradient`` and ``momentum``: what the optimizers were about to step with."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from torchbft.primitives.errors import ConfigError
from torchbft.pytorch.round.model_sync import Changes, ModelSync
from torchbft.pytorch.round.optimizers.optimizer_state import has_closure, hookables
from torchbft.pytorch.round.step_hooks import Stage, StepHooks
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.tensors.dtensors import is_dtensor, local_values
from torchbft.tensors.exact import all_finite
from torchbft.tensors.layout import StateLayout


class GradientWatch:
    """Captures this rank's box of the gradients that optimizers step with.

    They are read just before the step, so they include clipping and unscaling, or after it if a
    closure computes them. A step that a GradScaler skips contributes zeros.

    Args:
        optimizers: The inner optimizers.
        hooks: The round's step hooks.
        layout: The model's layout.
        sync: Has the model.
        beta: The decay of the member's own average, or None to contribute plain gradients.

    Attributes:
        average: That average, flat and by tensor.

    Raises:
        ConfigError: An optimizer does not support step hooks.
    """

    def __init__(
        self,
        optimizers: Sequence[Optimizer],
        hooks: StepHooks,
        layout: StateLayout,
        sync: ModelSync,
        beta: float | None = None,
    ) -> None:
        self._optimizers = optimizers
        self._layout = layout
        self._sync = sync
        self._beta = beta
        self._gradients: dict[str, Tensor] = {}
        self.average: dict[str, Tensor] = {}
        for optimizer in optimizers:
            targets = hookables(optimizer)
            if not targets:
                raise ConfigError(
                    f"{type(optimizer).__name__} has no step hooks to read gradients with",
                    where="join",
                    hint='use a torch.optim.Optimizer, or contribution = "pseudo_gradient"',
                    code="optimizer-without-hooks",
                )
            for target in targets:
                hooks.before_step(Stage.GRADIENTS, target, self._before_step)
                hooks.after_step(Stage.GRADIENTS, target, self._after_step)

    def trainable(self) -> set[str]:
        """Return the names of the parameters that an optimizer steps."""
        groups = [group for optimizer in self._optimizers for group in optimizer.param_groups]
        own = {
            id(parameter)
            for group in groups
            for parameter in group["params"]
            if parameter.requires_grad
        }
        live = self._sync.live(self._layout)
        return {name for name in self._layout.specs if id(live[name]) in own}

    def take(self, layout: StateLayout, ranks: Ranks) -> Changes:
        """Return the contribution since the last call; zero where nothing stepped. Collective."""
        live = self._sync.live(layout)
        found = self._gradients
        self.clear()
        taken = {
            spec.name: found[spec.name] if spec.name in found else _zeros(live[spec.name])
            for spec, _ in layout.group("parameter")
        }
        self.average = {name: self.average[name] for name in taken if name in self.average}
        if self._beta is not None:
            is_finite = all(map(all_finite, taken.values()))
            if not ranks.any([not is_finite])[0]:  # NaN or Inf would stay in the average
                self._average_(taken, self._beta)
        return lambda name, span: taken[name][span]

    def _average_(self, gradients: dict[str, Tensor], beta: float) -> None:
        """Add each gradient to its average, and replace it with that."""
        for name, gradient in gradients.items():
            before = self.average.get(name, torch.zeros_like(gradient)).to(gradient.device)
            self.average[name] = before * beta + gradient * (1 - beta)
            gradients[name] = self.average[name]

    def clear(self) -> None:
        """Forget the gradients read so far."""
        self._gradients = {}

    def read(self, optimizer: Optimizer) -> None:
        """Capture the gradients that an optimizer's parameters hold now."""
        scale = getattr(optimizer, "grad_scale", None)  # set by a GradScaler on fused optimizers
        found_inf = getattr(optimizer, "found_inf", None)
        if found_inf is not None and float(found_inf) > 0:
            return
        own = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
        live: dict[str, Any] = self._sync.live(self._layout)
        for name in self._layout.specs:
            parameter = live[name]
            if id(parameter) not in own or parameter.grad is None:
                continue
            gradient = parameter.grad
            if is_dtensor(gradient):
                gradient = gradient.redistribute(placements=parameter.placements)
            flat = local_values(gradient).to_dense().to(torch.float32, copy=True).reshape(-1)
            self._gradients[name] = flat if scale is None else flat / float(scale)

    def _before_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        if not has_closure(args, kwargs):
            self.read(optimizer)

    def _after_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        if has_closure(args, kwargs):
            self.read(optimizer)


def _zeros(like: Tensor) -> Tensor:
    values = local_values(like)
    return torch.zeros(values.numel(), dtype=torch.float32, device=values.device)
