"""Lend a loop's own model and optimizers to a replay, and put them back as they were.

A step function may refer to them in many ways, and a sharded or compiled model cannot be copied. So
a replay runs on the same objects. Weights wait on the host meanwhile, and optimizer state in place.
"""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from torchbft.pytorch.round.optimizers.inner_optimizer import unwrap_scheduler
from torchbft.pytorch.round.optimizers.optimizer_state import (
    hookables,
    optimizer_chain,
    param_groups,
)
from torchbft.tensors.dtensors import local_values, reshard

MAX_ATTRIBUTE_VALUES = 1 << 16
"""A module's plain tensor is a statistic, such as a metric's, up to this size, and else a cache."""

_HOOKS = ("_optimizer_step_pre_hooks", "_optimizer_step_post_hooks")


class TrainingState:
    """What training changes in a model and its optimizers, as it is now.

    Args:
        model: The model.
        optimizers: Its optimizers.
        schedulers: Their schedulers.
        moving: The parameters whose values are kept.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        schedulers: Sequence[LRScheduler],
        moving: Collection[Tensor],
    ) -> None:
        reshard(model)
        self._model = model
        self._flags = [(p, p.requires_grad, p.grad) for p in model.parameters()]
        tables: list[dict[Any, Any]] = [module._buffers for module in model.modules()]
        tables += {id(x.state): x.state for y in optimizers for x in optimizer_chain(y)}.values()
        tables += [group for optimizer in optimizers for group in param_groups(optimizer)]
        self._tables = [(table, dict(table)) for table in tables]
        self._attributes = [
            (vars(module), key, value)
            for module in model.modules()
            for key, value in vars(module).items()
            if value is None or isinstance(value, int | float | list | Tensor)
        ]
        values = [value for _, _, value in self._attributes]
        public = (x for m in model.modules() for key, x in vars(m).items() if key[0] != "_")
        for table in (x for x in public if type(x) in (dict, defaultdict)):
            self._tables.append((table, dict(table)))
            values += table.values()
        self._lists = [(value, [*value]) for value in values if isinstance(value, list)]
        small = (x for x in values if isinstance(x, Tensor) and x.numel() <= MAX_ATTRIBUTE_VALUES)
        tensors = [*moving, *model.buffers(), *(x for x in small if _is_writable(x))]
        self._values = [(x, local_values(x).to("cpu", copy=True)) for x in tensors]
        own = [*map(unwrap_scheduler, schedulers)]
        self._schedulers = [(each, copy.deepcopy(each.state_dict())) for each in own]

    def restore(self) -> None:
        """Put everything back."""
        reshard(self._model)
        for scheduler, state in self._schedulers:
            scheduler.load_state_dict(state)
        for table, entries in self._tables:
            table.clear()
            table.update(entries)
        for attributes, key, value in self._attributes:
            attributes[key] = value
        for items, before in self._lists:
            items[:] = before
        for tensor, values in self._values:
            if _is_writable(tensor) and local_values(tensor).shape == values.shape:
                local_values(tensor).copy_(values)
        for parameter, is_trained, gradient in self._flags:
            parameter.requires_grad, parameter.grad = is_trained, gradient


def _is_writable(tensor: Tensor) -> bool:
    """An expanded tensor has one value in several places."""
    values = local_values(tensor)
    is_dense = values.layout == torch.strided and not values.is_inference()
    return is_dense and all(x or n < 2 for x, n in zip(values.stride(), values.shape, strict=True))


class ReplayHooks:
    """Lets a replay's step hooks take the place of the member's. The script's own hooks stay."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        targets = [target for optimizer in optimizers for target in hookables(optimizer)]
        self._tables: list[dict[int, Any]] = [getattr(x, name) for x in targets for name in _HOOKS]
        self._own: list[dict[int, Any]] = [{} for _ in self._tables]

    @contextmanager
    def collecting(self) -> Iterator[None]:
        """Take the hooks that the block registers as the replay's, and remove them."""
        before = [set(table) for table in self._tables]
        yield
        for table, known, own in zip(self._tables, before, self._own, strict=True):
            own.update({key: table.pop(key) for key in [*table] if key not in known})

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Replace the member's hooks for the duration of the block."""
        before = [dict(table) for table in self._tables]
        for table, hooks, own in zip(self._tables, before, self._own, strict=True):
            table.clear()
            for key, hook in hooks.items():
                is_members = getattr(hook, "__module__", "").startswith("torchbft.")
                table.update(own if is_members else {key: hook})
        try:
            yield
        finally:
            for table, hooks in zip(self._tables, before, strict=True):
                table.clear()
                table.update(hooks)
