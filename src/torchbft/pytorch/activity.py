"""Temporary hooks that report what a training loop does: forward, backward and optimizer step."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle


class TrainingObserver:
    """Receives the events of ``ActivityHooks``. Subclasses override what they need."""

    def before_forward(self, inputs: object) -> None:
        """The outermost module of the model is about to run with gradients enabled."""

    def after_forward(self) -> None:
        """That forward pass returned or raised."""

    def on_backward(self) -> None:
        """A parameter received its gradient."""

    def before_step(self) -> None:
        """An optimizer is about to step."""


class _Hook:
    """A module hook that is inert in copies of the model and invisible to ``torch.compile``."""

    def __init__(self, function: Callable[..., None] | None = None) -> None:
        self._function = function

    def __call__(self, *arguments: Any) -> None:
        if not torch.compiler.is_compiling() and self._function is not None:
            self._function(*arguments)

    def __reduce__(self) -> tuple[type[_Hook], tuple[()]]:
        return _Hook, ()


class ActivityHooks:
    """Forwards events to ``observer``, which may be replaced, until the hooks are removed."""

    def __init__(
        self, model: nn.Module, optimizers: Sequence[Optimizer], observer: TrainingObserver
    ) -> None:
        self.observer = observer
        self._outermost: nn.Module | None = None
        self._on_model: list[RemovableHandle] = []
        # Only the DDP wrapper is called by all ranks alike.
        modules = [model] if isinstance(model, DistributedDataParallel) else model.modules()
        for module in modules:
            if not isinstance(module, torch.jit.ScriptModule):
                self._on_model += [
                    module.register_forward_pre_hook(_Hook(self._enter), with_kwargs=True),
                    module.register_forward_hook(_Hook(self._exit), always_call=True),
                ]
        backward = _Hook(lambda _: self.observer.on_backward())
        self._on_model += [
            parameter.register_post_accumulate_grad_hook(backward)  # type: ignore[no-untyped-call]
            for parameter in model.parameters()
            if parameter.requires_grad and not nn.parameter.is_lazy(parameter)
        ]
        self._on_optimizers = [
            inner.register_step_pre_hook(_Hook(lambda *_: self.observer.before_step()))
            for inner in map(_unwrap, optimizers)
            if hasattr(inner, "_optimizer_step_pre_hooks")
        ]

    def remove_from_model(self) -> None:
        """Keep only the optimizer hooks, which cost nothing measurable."""
        while self._on_model:
            self._on_model.pop().remove()

    def remove(self) -> None:
        """Remove every hook."""
        self.remove_from_model()
        while self._on_optimizers:
            self._on_optimizers.pop().remove()

    def _enter(self, module: nn.Module, *inputs: object) -> None:
        if self._outermost is None and torch.is_grad_enabled():
            self.observer.before_forward(inputs)
            self._outermost = module

    def _exit(self, module: nn.Module, *_: object) -> None:
        if module is self._outermost:
            self._outermost = None
            self.observer.after_forward()


def _unwrap(optimizer: Optimizer) -> Optimizer:
    """Return the optimizer inside the wrappers of Accelerate, Lightning or Opacus."""
    for name in ("optimizer", "original_optimizer"):
        if isinstance(inner := getattr(optimizer, name, None), Optimizer):
            return _unwrap(inner)
    return optimizer
