"""The forward hook that shifts a layer's logits. It holds the class shares, but no labels.

Shape suffixes: C outputs of the layer, M modes (evaluation and training).
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor, nn

from torchbft.pytorch.classes.checks import PriorChecks
from torchbft.pytorch.judging import is_judging
from torchbft.tensors.layout import named_tensors


@dataclass(eq=False)
class LogitShift:
    """Adds a prior to the logits, and gives no gradient to a class that the site lacks.

    Such a gradient is tiny, but Adam would scale it up to a full step, and undo what other sites
    teach about the class. It does flow where the site would predict that class. Otherwise an
    attacker could raise the class everywhere, and no site's training would bring it back.

    Attributes:
        lacking_C: -1 for an output that is never positive at this site, 1 for a sigmoid that is
            never negative, and otherwise 0. None if all are 0.
        is_scarce_C: The outputs of which the site has hardly any label. Tuning leaves them alone.
        is_exclusive: The outputs compete in a softmax.
        has_channels: The outputs are the second dimension, and not the last.
        checks: Test the first training batch.
        is_public: The counts need no protection.
        is_tuning: Passes train the model, although they run like a judge's.
        is_folded: The layers' biases hold the prior for the moment.
        layers: The layer that got this hook, and its copies.
    """

    shifts_MC: Tensor
    lacking_C: Tensor | None
    is_scarce_C: Tensor
    is_exclusive: bool
    has_channels: bool
    checks: PriorChecks
    is_public: bool = False
    is_tuning: bool = False
    is_enabled: bool = True
    is_folded: bool = False
    layers: WeakSet[nn.Module] = field(default_factory=WeakSet)

    def __call__(self, layer: nn.Module, inputs: object, logits: Tensor) -> Tensor:
        """Return the shifted logits."""
        if not self.is_enabled:
            return logits
        if self.shifts_MC.device != logits.device:
            self.shifts_MC = self.shifts_MC.to(logits.device)
            self.lacking_C = None if self.lacking_C is None else self.lacking_C.to(logits.device)
        shape = (-1, *[1] * (logits.ndim - 2)) if self.has_channels else (-1,)
        shifted = logits + self.shifts_MC[int(layer.training)].to(logits.dtype).view(shape)
        if not shifted.requires_grad:
            return shifted
        is_eager = not torch.compiler.is_compiling()
        needs_true_slope = is_eager and is_judging() and not self.is_tuning
        if not needs_true_slope:
            self.checks.has_run = True
        if self.lacking_C is not None and not needs_true_slope:
            shifted = self._detach_lacking(shifted, self.lacking_C.view(shape))
        if is_eager:
            self.checks.see_logits(layer, shifted)
        return shifted

    def _detach_lacking(self, shifted: Tensor, lacking: Tensor) -> Tensor:
        if self.is_exclusive:
            best = shifted.amax(1 if self.has_channels else -1, keepdim=True)
            is_detached = (lacking != 0) & (shifted < best)
        else:
            is_detached = lacking * shifted > 0
        return torch.where(is_detached, shifted.detach(), shifted)

    def __deepcopy__(self, memo: dict[int, Any]) -> LogitShift:
        """Copies of the layer, such as a tuned model's or PEFT's, follow the same prior."""
        if self.is_folded:  # the copy's bias keeps the prior
            return replace(self, layers=WeakSet())
        self.layers.update([memo[id(layer)] for layer in self.layers if id(layer) in memo])
        return self

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"layers": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, layers=WeakSet())


def shifts_of(model: nn.Module) -> Iterator[tuple[nn.Module, int, LogitShift]]:
    """Yield each layer that has a prior, the key of that hook, and the hook."""
    for module in model.modules():
        for key, hook in [*module._forward_hooks.items()]:
            if isinstance(hook, LogitShift):
                yield module, key, hook


def has_prior(model: nn.Module) -> bool:
    """Return whether any layer of a model has a prior."""
    return any(shifts_of(model))


def check_priors(model: nn.Module) -> None:
    """At the end of a round, raise MisuseError if training has not used one of the priors."""
    for _, _, hook in shifts_of(model):
        if hook.is_enabled:
            hook.checks.end_round()
    for module in model.modules():  # its output layer may have been replaced, with the prior
        for method in module._forward_hooks.values():
            if isinstance(checks := getattr(method, "__self__", None), PriorChecks):
                checks.end_round()


def lacks_a_class(model: nn.Module) -> bool:
    """Return whether a model has the prior of a site that lacks a class."""
    return any(hook.lacking_C is not None for _, _, hook in shifts_of(model))


def folded_biases(model: nn.Module) -> dict[str, Tensor] | None:
    """Return by name the biases that would hold a model's priors, or None if a layer has none."""
    tensors = named_tensors(model)
    found = {}
    for layer, _, hook in shifts_of(model):
        if not hook.is_enabled:
            continue
        bias_C = getattr(layer, "bias", None)
        names = [name for name, tensor in tensors.items() if tensor is bias_C]  # it may be tied
        if bias_C is None or not names or bias_C.shape != hook.shifts_MC.shape[1:]:
            return None
        found[names[0]] = (bias_C.detach() + hook.shifts_MC[0].to(bias_C)).cpu()
    return found


@contextmanager
def tuning(model: nn.Module) -> Iterator[None]:
    """Let a model's priors work as in training within this context."""
    with ExitStack() as stack:
        for _, _, hook in shifts_of(model):
            stack.callback(setattr, hook, "is_tuning", hook.is_tuning)
            hook.is_tuning = True
        yield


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
