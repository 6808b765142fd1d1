"""Lend a loop's own model and optimizers to a side job, and put them back as they were.

A step function may refer to them in many ways, and a sharded or compiled model cannot be copied. So
the job runs on the same objects. Weights wait on the host meanwhile, and optimizer state in place.
"""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from torchbft.pytorch.round.optimizers.inner_optimizer import unwrap_scheduler
from torchbft.pytorch.round.optimizers.optimizer_state import (
    optimizer_chain,
    param_groups,
)
from torchbft.tensors.dtensors import is_writable, local_values, reshard

MAX_ATTRIBUTE_VALUES = 1 << 16
"""A module's plain tensor is a statistic, such as a metric's, up to this size, and else a cache."""


class _SavedParameter(NamedTuple):
    parameter: Tensor
    requires_grad: bool
    gradient: Tensor | None


class _SavedAttribute(NamedTuple):
    namespace: dict[str, Any]
    name: str
    value: Any


class TrainingState:
    """What training changes in a model and its optimizers, as it is now.

    Args:
        model: The model.
        optimizers: Its optimizers.
        schedulers: Their schedulers.
        moving: The tensors whose values are kept, besides buffers and statistics.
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
        self._parameters = [_SavedParameter(p, p.requires_grad, p.grad) for p in model.parameters()]
        self._attributes = [*_plain_attributes(model)]
        public_dicts = [*_public_dicts(model)]
        values = [attribute.value for attribute in self._attributes]
        for table in public_dicts:
            values += table.values()
        tables = [module._buffers for module in model.modules()]
        tables += _optimizer_dicts(optimizers)
        tables += public_dicts
        statistics = [value for value in values if _is_statistic(value)]
        tensors = {id(each): each for each in (*moving, *model.buffers(), *statistics)}.values()

        # Each of these pairs a live object with a copy of its contents.
        self._tables = [(table, dict(table)) for table in tables]
        self._lists = [(value, [*value]) for value in values if isinstance(value, list)]
        self._values = [(each, local_values(each).to("cpu", copy=True)) for each in tensors]
        self._schedulers = [
            (each, copy.deepcopy(each.state_dict())) for each in map(unwrap_scheduler, schedulers)
        ]

    def restore(self) -> None:
        """Put everything back."""
        reshard(self._model)
        for scheduler, state in self._schedulers:
            scheduler.load_state_dict(state)
        for table, entries in self._tables:
            table.clear()
            table.update(entries)
        for namespace, name, value in self._attributes:
            namespace[name] = value
        for items, before in self._lists:
            items[:] = before
        for tensor, values in self._values:
            if is_writable(tensor) and local_values(tensor).shape == values.shape:
                local_values(tensor).copy_(values)
        for parameter, requires_grad, gradient in self._parameters:
            parameter.requires_grad = requires_grad
            parameter.grad = gradient


def _plain_attributes(model: nn.Module) -> Iterator[_SavedAttribute]:
    for module in model.modules():
        for name, value in vars(module).items():
            if value is None or isinstance(value, int | float | list | Tensor):
                yield _SavedAttribute(vars(module), name, value)


def _public_dicts(model: nn.Module) -> Iterator[dict[Any, Any]]:
    for module in model.modules():
        for name, value in vars(module).items():
            if not name.startswith("_") and type(value) in (dict, defaultdict):
                yield value


def _optimizer_dicts(optimizers: Sequence[Optimizer]) -> list[dict[Any, Any]]:
    """Return each ``state``, once even if a wrapper forwards it, and each param group."""
    chain = [each for optimizer in optimizers for each in optimizer_chain(optimizer)]
    states = {id(each.state): each.state for each in chain}
    groups = [group for optimizer in optimizers for group in param_groups(optimizer)]
    return [*states.values(), *groups]


def _is_statistic(value: object) -> bool:
    if not isinstance(value, Tensor):
        return False
    return value.numel() <= MAX_ATTRIBUTE_VALUES and is_writable(value)
