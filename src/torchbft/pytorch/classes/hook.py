"""The forward hook that shifts a layer's logits. It holds the class shares, but no labels.

Shape suffixes: C outputs of the layer, M modes (evaluation and training).
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from torchbft.pytorch.judging import is_judging


@dataclass(eq=False)
class LogitShift:
    """Adds a prior to the logits, and gives no gradient to a class that the site lacks.

    Such a gradient is tiny, but Adam would scale it up to a full step, and undo what other sites
    teach about the class. It does flow where the site would predict that class. Otherwise an
    attacker could raise the class everywhere, and no site's training would bring it back.

    Attributes:
        lacking_C: -1 for an output that is never positive at this site, 1 for a sigmoid that is
            never negative, and otherwise 0. None if all are 0.
        is_exclusive: The outputs compete in a softmax.
        has_channels: The outputs are the second dimension, and not the last.
        is_public: The counts need no protection.
    """

    shifts_MC: Tensor
    lacking_C: Tensor | None
    is_exclusive: bool
    has_channels: bool
    is_public: bool = False
    is_enabled: bool = True

    def __call__(self, layer: nn.Module, inputs: object, logits: Tensor) -> Tensor:
        """Return the shifted logits."""
        if not self.is_enabled:
            return logits
        if self.shifts_MC.device != logits.device:
            self.shifts_MC = self.shifts_MC.to(logits.device)
            self.lacking_C = None if self.lacking_C is None else self.lacking_C.to(logits.device)
        shape = (-1, *[1] * (logits.ndim - 2)) if self.has_channels else (-1,)
        shifted = logits + self.shifts_MC[int(layer.training)].to(logits.dtype).view(shape)
        if self.lacking_C is None or not shifted.requires_grad:
            return shifted
        if not torch.compiler.is_compiling() and is_judging():  # a slope must be the true one
            return shifted
        lacking = self.lacking_C.view(shape)
        if self.is_exclusive:
            best = shifted.amax(1 if self.has_channels else -1, keepdim=True)
            is_detached = (lacking != 0) & (shifted < best)
        else:
            is_detached = lacking * shifted > 0
        return torch.where(is_detached, shifted.detach(), shifted)

    def __deepcopy__(self, memo: object) -> LogitShift:
        """Copies of the layer, such as a moving average or PEFT's, follow the same prior."""
        return self


def shifts_of(model: nn.Module) -> Iterator[tuple[nn.Module, int, LogitShift]]:
    """Yield each layer that has a prior, the key of that hook, and the hook."""
    for module in model.modules():
        for key, hook in [*module._forward_hooks.items()]:
            if isinstance(hook, LogitShift):
                yield module, key, hook


def has_prior(model: nn.Module) -> bool:
    """Return whether any layer of a model has a prior."""
    return any(shifts_of(model))


def lacks_a_class(model: nn.Module) -> bool:
    """Return whether a model has the prior of a site that lacks a class."""
    return any(hook.lacking_C is not None for _, _, hook in shifts_of(model))


@contextmanager
def disabling(hook: LogitShift) -> Iterator[None]:
    """Leave the logits as they are within this context."""
    was_enabled = hook.is_enabled
    hook.is_enabled = False
    try:
        yield
    finally:
        hook.is_enabled = was_enabled


@contextmanager
def without_priors(model: nn.Module) -> Iterator[None]:
    """Disable all of a model's priors within this context."""
    with ExitStack() as stack:
        for _, _, hook in shifts_of(model):
            stack.enter_context(disabling(hook))
        yield
