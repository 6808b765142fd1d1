"""Lend a loop's own model and optimizers to a side job, and put them back as they were.

A step function may refer to them in many ways, and a sharded or compiled model cannot be copied. So
the job runs on the same objects. Weights wait on the host meanwhile, and optimizer state in place.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Any, NamedTuple, TypeGuard

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from torchbft.pytorch.features.object_graph import ObjectGraph
from torchbft.pytorch.round.model_sync import checksum
from torchbft.pytorch.round.optimizers.inner_optimizer import unwrap_scheduler
from torchbft.pytorch.round.optimizers.optimizer_state import (
    optimizer_chain,
    param_groups,
)
from torchbft.tensors.dtensors import is_dtensor, is_writable, local_values, reshard

MAX_STATISTIC_VALUES = 1 << 16
"""A plain tensor up to this size may be a statistic, such as a metric's."""
MAX_BANK_VALUES = 1 << 24
"""Up to this size, one that has been written in place may be a queue or a memory bank."""


class _SavedParameter(NamedTuple):
    parameter: Tensor
    requires_grad: bool
    gradient: Tensor | None


class SavedValues:
    """Copies of some tensors, on the host."""

    def __init__(self, tensors: Iterable[Tensor]) -> None:
        self._values = [(each, local_values(each).to("cpu", copy=True)) for each in tensors]

    def restore(self, is_needed: Callable[[Tensor], bool] = lambda _: True) -> None:
        """Write them back, without counting that as a change that autograd would reject."""
        for tensor, values in self._values:
            live = local_values(tensor)
            if is_writable(tensor) and live.shape == values.shape and is_needed(tensor):
                live.data.copy_(values)


class TrainingState:
    """What training changes in a model and its optimizers, as it is now.

    Args:
        model: The model.
        optimizers: Its optimizers.
        schedulers: Their schedulers.
        moving: The tensors whose values are kept, besides buffers and statistics.
        watched: Further parameters of the model, which are written back only if they have changed.
        owners: Further objects whose state is kept. See ``ObjectGraph``.
        searched: The functions that will be called.

    Attributes:
        generators: The random generators that all of these hold. Their state is not kept.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        schedulers: Sequence[LRScheduler],
        moving: Collection[Tensor],
        watched: Collection[Tensor] = (),
        owners: Sequence[object] = (),
        searched: Sequence[object] = (),
    ) -> None:
        reshard(model)
        self._model = model
        self._parameters = [_SavedParameter(p, p.requires_grad, p.grad) for p in model.parameters()]
        graph = ObjectGraph([model, *owners], searched)
        self.generators = graph.generators
        certain = {*moving, *model.buffers()}
        possible = {*watched, *_changeable_tensors(graph, model)} - certain
        self._values = SavedValues(certain | possible)
        self._checksums = {x: checksum(x) for x in possible if x.numel() > MAX_STATISTIC_VALUES}

        # Each of these pairs a live object with a copy of its contents.
        self._namespaces = [(each, dict(each)) for each in graph.namespaces]
        containers = (*graph.containers, *_optimizer_dicts(optimizers))
        self._containers = [(each, copy.copy(each)) for each in containers]
        self._schedulers = [
            (each, copy.deepcopy(each.state_dict())) for each in map(unwrap_scheduler, schedulers)
        ]

    def restore(self) -> None:
        """Put everything back."""
        reshard(self._model)
        for scheduler, state in self._schedulers:
            scheduler.load_state_dict(state)
        # A new attribute stays. It is usually a cache, or marks a setup that cannot be undone.
        for namespace, attributes in self._namespaces:
            namespace.update(attributes)
        for container, contents in self._containers:
            container.clear()
            refill = getattr(container, "extend", None) or container.update
            refill(contents)
        self._values.restore(self._may_differ)
        for parameter, requires_grad, gradient in self._parameters:
            parameter.requires_grad = requires_grad
            parameter.grad = gradient

    def _may_differ(self, tensor: Tensor) -> bool:
        return tensor not in self._checksums or checksum(tensor) != self._checksums[tensor]


def changeable_parameters(model: nn.Module) -> list[Tensor]:
    """Return the parameters that a loss may write, as far as that is known before a round."""
    reshard(model)
    shapes = _trained_shapes(model)
    return [each for each in model.parameters() if _is_plain(each) and _may_change(each, shapes)]


def _changeable_tensors(graph: ObjectGraph, model: nn.Module) -> Iterator[Tensor]:
    """Yield what may be state, besides the model's parameters. The rest is data or a cache."""
    known = {*model.parameters()}
    shapes = _trained_shapes(model)
    averages = (each for each in graph.listed if _is_plain(each) and each.shape in shapes)
    for value in (*graph.tensors, *averages):
        tensor = _as_tensor(value) if isinstance(value, np.ndarray) else value
        if _is_plain(tensor) and tensor not in known and _may_change(tensor, shapes):
            yield tensor


def _as_tensor(array: np.ndarray[Any, Any]) -> Tensor | None:
    is_usable = array.flags.carray and array.dtype.kind in "fib" and array.dtype.isnative
    return torch.from_numpy(array) if is_usable else None


def _trained_shapes(model: nn.Module) -> set[torch.Size]:
    return {parameter.shape for parameter in model.parameters() if parameter.requires_grad}


def _is_plain(tensor: Any) -> TypeGuard[Tensor]:
    is_known = type(tensor) in (Tensor, nn.Parameter) or is_dtensor(tensor)
    return is_known and not (tensor.is_meta or tensor.is_nested) and is_writable(tensor)


def _may_change(tensor: Tensor, trained_shapes: set[torch.Size]) -> bool:
    """A tensor with the shape of a trained parameter may be its moving average."""
    was_written = tensor._version > 0 and not isinstance(tensor, nn.Parameter)
    limit = MAX_BANK_VALUES if was_written else MAX_STATISTIC_VALUES
    return tensor.numel() <= limit or tensor.shape in trained_shapes


def _optimizer_dicts(optimizers: Sequence[Optimizer]) -> list[dict[Any, Any]]:
    """Return each ``state``, once even if a wrapper forwards it, and each param group."""
    chain = [each for optimizer in optimizers for each in optimizer_chain(optimizer)]
    states = {id(each.state): each.state for each in chain}
    groups = [group for optimizer in optimizers for group in param_groups(optimizer)]
    return [*states.values(), *groups]
