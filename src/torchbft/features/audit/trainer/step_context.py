"""Find what a step can read or change besides its model, its optimizers and its batch."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from torch import nn
from torch.optim.lr_scheduler import LRScheduler

from torchbft.pytorch.extensions.loop_step import LoopStep
from torchbft.pytorch.round.model_sync import checksum
from torchbft.pytorch.round.optimizers.inner_optimizer import step_count
from torchbft.tensors.quantized import plain_parts

MAX_ENTRIES = 256
"""A larger dictionary is data, and not settings."""


def referenced(function: Any) -> dict[str, Any]:
    """Return the variables that a function names, and the attributes of its object."""
    while isinstance(function, functools.partial):
        function = function.func
    with suppress(TypeError, ValueError):
        found = inspect.getclosurevars(inspect.unwrap(function))
        owner = getattr(function, "__self__", None)
        return {**found.globals, **found.nonlocals, **getattr(owner, "__dict__", {})}
    return dict(getattr(function, "__dict__", {}))


def settings(model: nn.Module, step: LoopStep) -> dict[str, object]:
    """Return the numbers that a script may change between rounds, by the name that it uses."""
    found = dict(_numbers("", referenced(step.function), depth=1))
    found |= _numbers("dataset.", getattr(step.dataset, "__dict__", {}), depth=2)
    found |= _numbers("collate_fn.", getattr(step.collate, "__dict__", {}), depth=1)
    for name, module in model.named_modules(prefix="model"):
        public = {key: value for key, value in vars(module).items() if not key.startswith("_")}
        found |= _numbers(f"{name}.", public, depth=0)
    return {name: value for name, value in found.items() if not name.endswith(".training")}


def _numbers(prefix: str, values: Mapping[Any, Any], depth: int) -> Iterator[tuple[str, object]]:
    for name, value in values.items():
        if isinstance(value, int | float):
            yield f"{prefix}{name}", value
        elif depth and not (inspect.ismodule(value) or _is_ours(value)):
            inner = value if isinstance(value, dict) else getattr(value, "__dict__", {})
            if len(inner) <= MAX_ENTRIES:
                yield from _numbers(f"{prefix}{name}.", inner, depth - 1)


def _is_ours(value: object) -> bool:
    return type(value).__module__.startswith("torchbft.")


def other_state(step: LoopStep) -> dict[str, object]:
    """Return a summary of each model and scheduler that a step function names."""
    found: dict[str, object] = {}
    for name, value in referenced(step.function).items():
        if isinstance(value, nn.Module):
            found[name] = [
                checksum(part)
                for parameter in value.parameters()
                for _, part in plain_parts("", parameter)
            ]
        elif isinstance(value, LRScheduler):
            found[name] = step_count(value)
    return found
