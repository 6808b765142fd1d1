"""Reset an inner optimizer between rounds, including state that it keeps in unusual places."""

from __future__ import annotations

import copy
import logging
import math
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, is_dataclass
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import SGD, Adagrad, Optimizer

from torchbft.pytorch.round.optimizers.cleared_state import clear_state
from torchbft.pytorch.round.step_hooks import Stage, StepHooks
from torchbft.tensors.dtensors import local_values

OPTIONS = frozenset({"lr", "initial_lr", "momentum", "betas", "weight_decay", "eps"})
"""Entries of a param group that the script or a scheduler sets, and that are never state."""

_ABSENT = object()

_log = logging.getLogger(__name__)


def optimizer_chain(optimizer: Optimizer) -> list[Optimizer]:
    """Return ``optimizer`` and the optimizers that it wraps, outermost first.

    An optimizer is anything with ``param_groups`` and ``state``. The search enters attributes,
    containers, records and objects with a ``step`` method. It enters no other object, since a
    reference to a trainer or a model would lead to unrelated optimizers. A wrapper without a
    ``state``, such as torchao's ``CPUOffloadOptimizer``, is left out.
    """
    chain = [optimizer]
    seen = {id(optimizer): optimizer}
    queue = deque[Any](attributes(optimizer).values())
    while queue:
        value = queue.popleft()
        if id(value) in seen or isinstance(value, Tensor | nn.Module | type):
            continue
        seen[id(value)] = value
        if isinstance(value, Mapping):
            queue.extend(value.values())
        elif isinstance(value, list | tuple | deque):
            queue.extend(value)
        elif hasattr(value, "param_groups") and hasattr(value, "state"):
            chain.append(value)
            queue.extend(attributes(value).values())
        elif hasattr(value, "step") or is_dataclass(value) or isinstance(value, SimpleNamespace):
            queue.extend(attributes(value).values())
    return chain[1:] if len(chain) > 1 and not hasattr(optimizer, "state") else chain


def attributes(value: object) -> dict[str, Any]:
    """Return an object's own attributes, including those in ``__slots__``."""
    state = object.__getstate__(value)
    # With slots, the state is a pair of dictionaries. Any of them may be None.
    parts: Iterable[Any] = state if isinstance(state, tuple) else (state,)
    return {name: item for part in parts for name, item in (part or {}).items()}


def param_groups(optimizer: Optimizer) -> list[dict[str, Any]]:
    """Return the param groups of an optimizer and of those that it wraps, each once."""
    return _groups_of(optimizer_chain(optimizer))


def _groups_of(chain: Iterable[Optimizer]) -> list[dict[str, Any]]:
    groups = {id(group): group for optimizer in chain for group in optimizer.param_groups}
    return [*groups.values()]


def hookables(optimizer: Optimizer) -> list[Optimizer]:
    """Return the outermost optimizers in the chain that support step hooks.

    Wrappers such as Accelerate's subclass ``Optimizer`` without initialising it.
    """
    found = []
    covered: set[int] = set()
    for wrapped in optimizer_chain(optimizer):
        if id(wrapped) not in covered and "_optimizer_step_pre_hooks" in attributes(wrapped):
            found.append(wrapped)
            covered.update(map(id, optimizer_chain(wrapped)))
    return found


def has_scheduler(optimizer: Optimizer) -> bool:
    """Return whether a scheduler has left its mark. A script may set ``initial_lr`` by itself."""
    steps = (getattr(each, "step", None) for each in optimizer_chain(optimizer))
    return any(hasattr(step, "_wrapped_by_lr_sched") for step in steps)


def hookable(optimizer: Optimizer) -> Optimizer | None:
    """Return the first of ``hookables``, if there is one."""
    return next(iter(hookables(optimizer)), None)


def has_closure(args: Any, kwargs: Any) -> bool:
    """Return whether the arguments that a step hook receives include a closure."""
    return any(map(callable, (*args[1:], kwargs.get("closure"))))


def around_gradients(function: Callable[[Optimizer], None]) -> Callable[..., Any]:
    """Return a step pre-hook that calls ``function`` once the step's gradients exist."""

    def hook(optimizer: Optimizer, args: Any, kwargs: Any) -> tuple[Any, Any] | None:
        if not has_closure(args, kwargs):
            function(optimizer)
            return None
        closure = kwargs.get("closure") or args[1]

        def wrapped() -> Any:
            loss = closure()
            function(optimizer)
            return loss

        if kwargs.get("closure"):
            return args, {**kwargs, "closure": wrapped}
        return (args[0], wrapped, *args[2:]), kwargs

    return hook


def max_abs(tensor: Tensor) -> float:
    """Return the largest magnitude in this rank's part of a dense real tensor, or NaN."""
    values = local_values(tensor)
    if not values.numel():
        return 0.0
    low, high = torch.aminmax(values)
    return float(torch.maximum(low.abs(), high.abs()))


@dataclass(slots=True)
class _GroupEntry:
    """An entry of a param group before a step.

    Attributes:
        value: The object that the group held.
        version: If that is a tensor, its count of in-place changes.
        saved: Its value then.
    """

    value: Any
    version: int
    saved: Any


_ABSENT_ENTRY = _GroupEntry(_ABSENT, 0, _ABSENT)


class OptimizerState:
    """Everything that an optimizer accumulates while it steps.

    That is ``optimizer.state``, the state of the optimizers that it wraps, and the entries of
    ``param_groups`` that ``step()`` itself changes, such as the step count of Apex's FusedAdam.

    Args:
        optimizer: The outermost optimizer.
        hooks: The round's step hooks.
        is_kept: The run keeps the state, so a reset is an exception and needs no advice.
    """

    def __init__(self, optimizer: Optimizer, hooks: StepHooks, *, is_kept: bool = False) -> None:
        self._chain = optimizer_chain(optimizer)
        self.name = type(self._chain[-1]).__name__
        # A wrapper that forwards ``state`` is represented by the optimizer that owns it.
        owners = {id(wrapped.state): wrapped for wrapped in self._chain}
        self._initial = [(owner, _initial_state(owner)) for owner in owners.values()]
        self._before_step: list[dict[str, _GroupEntry]] = []
        self._group_state: dict[tuple[int, str], Any] = {}
        """Initial values of the entries that ``step()`` changes, by group index and key."""
        self._warned = is_kept
        for target in hookables(optimizer):
            hooks.before_step(Stage.OPTIMIZER_STATE, target, self._on_step)
            hooks.after_step(Stage.OPTIMIZER_STATE, target, self._compare_groups)

    def reset(self) -> None:
        """Put the optimizer into the state that it had before its first step."""
        for owner, initial in self._initial:
            current = {key: owner.state[key] for key in initial if key in owner.state}
            clear_state(owner)
            owner.state.update(_restored(initial, current))
        if self._group_state:
            self._reset_groups()
            self._warn_of_group_state()

    def _reset_groups(self) -> None:
        groups = _groups_of(self._chain)
        for (index, key), value in self._group_state.items():
            if index >= len(groups):
                continue
            if value is _ABSENT:
                groups[index].pop(key, None)
            else:
                groups[index][key] = copy.deepcopy(value)

    def _warn_of_group_state(self) -> None:
        if self._warned:
            return
        self._warned = True
        _log.warning(
            "%s keeps state in its param groups (%s), which is reset every round like its other"
            ' state. If it must adapt over the whole run, set inner_state = "keep" in the run'
            " file",
            self.name,
            ", ".join(sorted({key for _, key in self._group_state})),
        )

    def is_finite(self) -> bool:
        """Return whether the per-parameter state is free of NaN and Inf."""
        for owner, _ in self._initial:
            for state in owner.state.values():
                if isinstance(state, dict) and not all(map(_is_finite, state.values())):
                    return False
        return True

    def is_missing(self) -> bool:
        """Return whether the optimizer accumulates state, but has not stepped or loaded any."""
        owner, _ = self._initial[-1]
        if type(owner) is SGD and not any(group["momentum"] for group in owner.param_groups):
            return False
        return not any(map(_has_stepped, owner.state.values()))

    def _on_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> tuple[Any, Any]:
        """A closure is the user's code, so what it changes in a group is not optimizer state."""
        self._snapshot_groups()
        if callable(kwargs.get("closure")):
            kwargs = {**kwargs, "closure": self._excluding(kwargs["closure"])}
        elif len(args) == 2 and callable(args[1]):
            args = (args[0], self._excluding(args[1]))
        return args, kwargs

    def _excluding(self, closure: Callable[..., Any]) -> Callable[..., Any]:
        def wrapped(*args: Any, **kwargs: Any) -> Any:
            self._compare_groups()
            loss = closure(*args, **kwargs)
            self._snapshot_groups()
            return loss

        return wrapped

    def _snapshot_groups(self) -> None:
        self._before_step = [
            {key: _entry_of(value) for key, value in _options(group)}
            for group in _groups_of(self._chain)
        ]

    def _compare_groups(self, *_: Any) -> None:
        """Take the entries that have changed since ``_snapshot_groups`` for state."""
        groups = zip(_groups_of(self._chain), self._before_step, strict=False)
        for index, (group, entries) in enumerate(groups):
            for key, value in _options(group):
                before = entries.get(key, _ABSENT_ENTRY)
                if isinstance(value, int | float) and value == before.value:
                    continue
                if value is not before.value or _version(value) != before.version:
                    self._group_state.setdefault((index, key), before.saved)


def _options(group: dict[str, Any]) -> list[tuple[str, Any]]:
    """The entries of a param group that may be state. The learning rate belongs to schedulers."""
    return [(key, value) for key, value in group.items() if key not in ("params", "lr")]


def _entry_of(value: object) -> _GroupEntry:
    if isinstance(value, Tensor):
        return _GroupEntry(value, value._version, value.clone())
    return _GroupEntry(value, 0, value)


def _version(value: object) -> int:
    return value._version if isinstance(value, Tensor) else 0


def _is_finite(value: object) -> bool:
    """Only tensors of floats with more than 8 bits are checked."""
    if isinstance(value, Tensor) and value.dtype.itemsize > 1 and value.is_floating_point():
        values = local_values(value._values() if value.is_sparse else value)
        return math.isfinite(values.sum()) or math.isfinite(max_abs(values))  # a sum is faster
    return True


def _has_stepped(state: object) -> bool:
    if not isinstance(state, dict):
        return False
    return "momentum_buffer" in state or float(state.get("step", 0)) != 0


def _initial_state(optimizer: Optimizer) -> dict[Any, Any]:
    """The state that the constructor created, as Adagrad's does. Earlier steps are left out."""
    if isinstance(optimizer, Adagrad):
        start = optimizer.defaults["initial_accumulator_value"]
        return {
            parameter: {"step": _filled(state["step"], 0), "sum": _filled(state["sum"], start)}
            for parameter, state in optimizer.state.items()
            if state
        }
    return {key: _saved(state) for key, state in optimizer.state.items() if not _has_stepped(state)}


def _filled(like: Tensor, value: float) -> Tensor:
    """A constant tensor that occupies the memory of one element."""
    return like.new_full((), value).expand(like.shape)


def _saved(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _saved(item) for key, item in value.items()}
    if type(value) is Tensor and value.layout == torch.strided and not value.any():
        return _filled(value, 0)
    return copy.deepcopy(value)


def _restored(saved: Any, current: Any) -> Any:
    """A value equal to ``saved``, which reuses the memory of ``current`` where it can."""
    if isinstance(saved, dict):
        old = current if isinstance(current, dict) else {}
        return {key: _restored(item, old.get(key)) for key, item in saved.items()}
    if not isinstance(saved, Tensor):
        return copy.deepcopy(saved)
    if isinstance(current, Tensor) and current.shape == saved.shape:
        return current.detach().copy_(saved)
    return saved.clone()
