"""Temporary hooks that report what a training loop does: forward, backward and optimizer step."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from torchbft.pytorch.judging import is_judging
from torchbft.pytorch.round.optimizers.optimizer_state import has_closure, hookable
from torchbft.pytorch.round.step_hooks import Stage, StepHooks


class TrainingObserver:
    """Receives the events of ``ActivityHooks``. Subclasses override what they need."""

    def before_forward(self, inputs: object) -> None:
        """The outermost module of the model is about to run with gradients enabled."""

    def after_forward(self) -> None:
        """That forward pass returned or raised."""

    def on_backward(self) -> None:
        """A parameter received its gradient."""

    def before_step(self, has_closure: bool) -> None:
        """An optimizer is about to step. With a closure, its forward pass is still to come."""


class _Hook:
    """A hook that is inert in copies of the model and for a judge, and in no compiled graph."""

    def __init__(
        self,
        function: Callable[..., None] | None = None,
        on_trace: Callable[[], bool] | None = None,
    ) -> None:
        self._function = function
        self._on_trace = on_trace

    def __call__(self, *arguments: Any) -> None:
        if torch.compiler.is_compiling():
            if self._on_trace is not None:
                self._on_trace()
        elif self._function is not None and not is_judging():
            self._function(*arguments)

    def __reduce__(self) -> tuple[type[_Hook], tuple[()]]:
        return _Hook, ()


class ActivityHooks:
    """Forwards events to ``observer``, which may be replaced, until the hooks are removed.

    ``on_trace`` is called whenever ``torch.compile`` traces a module with gradients enabled.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        observer: TrainingObserver,
        on_trace: Callable[[], None] | None = None,
    ) -> None:
        self.observer = observer
        self._on_trace = on_trace and _called_while_tracing(on_trace)
        self.latest_module: nn.Module | None = None
        """The outermost module of the latest forward pass."""
        self._outermost: nn.Module | None = None
        self._saw_forward = False
        self._saw_backward = False
        # Only the DDP wrapper is called by all ranks alike.
        modules = [model] if isinstance(model, DistributedDataParallel) else model.modules()
        self._on_modules = {
            id(module): self._register_on(module)
            for module in modules
            if not isinstance(module, torch.jit.ScriptModule)
        }
        self._on_parameters: list[RemovableHandle] = [
            parameter.register_post_accumulate_grad_hook(_Hook(self._backward))  # type: ignore[no-untyped-call]
            for parameter in model.parameters()
            if parameter.requires_grad
        ]
        self._on_optimizers = StepHooks()
        for target in map(hookable, optimizers):
            if target is not None:
                self._on_optimizers.before_step(Stage.ACTIVITY, target, _Hook(self._step))

    def reduce(self) -> None:
        """Remove the hooks that slow training down.

        Module hooks that only ``torch.compile`` has seen stay: removing them would recompile.
        """
        _remove(self._on_parameters)
        if self._saw_forward or not self._saw_backward:
            self.remove_from_model()

    def remove_from_model(self) -> None:
        """Keep only the optimizer hooks."""
        _remove(self._on_parameters)
        while self._on_modules:
            _, handles = self._on_modules.popitem()
            _remove(handles)

    def remove(self) -> None:
        """Remove every hook."""
        self.remove_from_model()
        self._on_optimizers.close()

    def _register_on(self, module: nn.Module) -> list[RemovableHandle]:
        enter = _Hook(self._enter, self._on_trace)
        return [
            # A round must open before FSDP2's own hook gathers the weights.
            module.register_forward_pre_hook(enter, prepend=True, with_kwargs=True),
            module.register_forward_hook(_Hook(self._exit), always_call=True),
        ]

    def _enter(self, module: nn.Module, *inputs: object) -> None:
        if self._outermost is not None or not torch.is_grad_enabled():
            return
        if not self._saw_forward:  # before any submodule is compiled with its hooks
            for inner in itertools.islice(module.modules(), 1, None):
                _remove(self._on_modules.pop(id(inner), []))
        self._saw_forward = True
        self.observer.before_forward(inputs)
        self._outermost = module
        self.latest_module = module

    def _exit(self, module: nn.Module, *_: object) -> None:
        if module is self._outermost:
            self._outermost = None
            self.observer.after_forward()

    def _backward(self, parameter: Tensor) -> None:
        self._saw_backward = True
        self.observer.on_backward()

    def _step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        self.observer.before_step(has_closure(args, kwargs))


def _called_while_tracing(function: Callable[[], None]) -> Callable[[], bool]:
    """The compiler runs a function with a constant result once, and leaves it out of the graph."""

    def call() -> bool:
        if torch.is_grad_enabled() and not is_judging():
            function()
        return True

    marked: Callable[[], bool] = torch.compiler.assume_constant_result(call)  # type: ignore[no-untyped-call]
    return marked


def _remove(handles: list[RemovableHandle]) -> None:
    while handles:
        handles.pop().remove()
