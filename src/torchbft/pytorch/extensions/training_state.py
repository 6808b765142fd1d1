"""Lend a loop's own model and optimizers to a side job, and put them back as they were.

A step function may refer to them in many ways, and a sharded or compiled model cannot be copied. So
the job runs on the same objects. Weights wait on the host meanwhile, and optimizer state in place.
"""

from __future__ import annotations

import copy
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any, NamedTuple, TypeGuard

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from torchbft.pytorch.extensions.object_graph import ObjectGraph
from torchbft.pytorch.extensions.saved_objects import SavedObjects
from torchbft.pytorch.round.model_sync import checksum
from torchbft.pytorch.round.optimizers.inner_optimizer import unwrap_scheduler
from torchbft.pytorch.round.optimizers.optimizer_state import (
    optimizer_chain,
    param_groups,
)
from torchbft.pytorch.sharding.transfer import copy_, host_copy
from torchbft.tensors.dtensors import is_dtensor, is_writable, local_values, reshard

MAX_STATISTIC_VALUES = 1 << 16
"""A plain tensor up to this size may be a statistic, such as a metric's."""
MAX_BANK_VALUES = 1 << 24
"""Up to this size, one that has been written in place may be a queue or a memory bank."""

_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class _SavedParameter(NamedTuple):
    parameter: Tensor
    requires_grad: bool
    gradient: Tensor | None


class SavedValues:
    """Copies of some tensors, on the host."""

    def __init__(self, tensors: Iterable[Tensor]) -> None:
        self._values = {tensor: host_copy(local_values(tensor)) for tensor in tensors}

    def restore(self) -> None:
        """Write them back, without counting that as a change that autograd would reject."""
        for tensor, values in self._values.items():
            live = local_values(tensor)
            fits = is_writable(tensor) and live.shape == values.shape
            if fits and self._may_differ(tensor, values):
                copy_(live.data, values)

    def _may_differ(self, tensor: Tensor, values: Tensor) -> bool:
        return True


class WatchedValues(SavedValues):
    """Copies of tensors that seldom change, and that may be mapped read-only from a file.

    A tensor that is still as ``earlier`` has it, such as a frozen teacher's, is not copied again.
    """

    def __init__(self, tensors: Collection[Tensor], earlier: WatchedValues | None = None) -> None:
        kept = {x for x in tensors if earlier is not None and earlier._has_current(x)}
        changed = [tensor for tensor in tensors if tensor not in kept]
        super().__init__(changed)
        self._marks = {x: (x._version, checksum(x)) for x in changed if _is_remote_weight(x)}
        if earlier is not None:
            self._values |= {x: earlier._values[x] for x in kept}
            self._marks |= {x: earlier._marks[x] for x in kept if x in earlier._marks}

    def _has_current(self, tensor: Tensor) -> bool:
        values = self._values.get(tensor)
        if values is None or local_values(tensor).shape != values.shape:
            return False
        return not self._may_differ(tensor, values)

    def _may_differ(self, tensor: Tensor, values: Tensor) -> bool:
        if tensor in self._marks:
            return self._marks[tensor] != (tensor._version, checksum(tensor))
        live = local_values(tensor)
        if not live.is_cpu or not _is_plain(live) or live.is_quantized:
            return True
        if live.is_floating_point() and live.dtype == values.dtype:  # NaN must equal itself
            bits = _INTEGERS[live.element_size()]
            return not torch.equal(live.view(bits), values.view(bits))
        return not torch.equal(live, values)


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
        earlier: The ``watched_values`` of an earlier state, whose copies may still be current.

    Attributes:
        generators: The random generators that all of these hold. Their state is not kept.
        watched_values: The copies of the tensors that seldom change.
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
        earlier: WatchedValues | None = None,
    ) -> None:
        reshard(model)
        self._model = model
        self._parameters = [_SavedParameter(p, p.requires_grad, p.grad) for p in model.parameters()]
        graph = ObjectGraph([model, *owners], searched)
        self.generators = graph.generators
        self._moving = SavedValues(moving)
        possible = {*watched, *model.buffers(), *_changeable_tensors(graph, model)}
        self._watched = possible.difference(moving)
        self.watched_values = WatchedValues(self._watched, earlier)
        self._arrays = [
            (tensor, tensor.copy()) for tensor in graph.tensors if _is_small_array(tensor)
        ]
        self._objects = SavedObjects(graph, _optimizer_dicts(optimizers))
        self._schedulers = [
            (scheduler, copy.deepcopy(scheduler.state_dict()))
            for scheduler in map(unwrap_scheduler, schedulers)
        ]

    def accept_values(self) -> None:
        """Keep the present values of the watched tensors, after some were loaded on purpose."""
        self.watched_values = WatchedValues(self._watched, self.watched_values)
        self._arrays = [(array, array.copy()) for array, _ in self._arrays]  # some may view weights

    def restore(self) -> None:
        """Put everything back. A new attribute stays."""
        reshard(self._model)
        for scheduler, state in self._schedulers:
            scheduler.load_state_dict(state)
        self._objects.restore()
        self._moving.restore()
        self.watched_values.restore()
        for array, values in self._arrays:
            if array.shape == values.shape:
                np.copyto(array, values)
        for parameter, requires_grad, gradient in self._parameters:
            parameter.requires_grad = requires_grad
            parameter.grad = gradient

    def roll_back(self) -> None:
        """Put everything back, and remove new attributes, buffers, hooks and submodules."""
        self._objects.remove_additions()
        self.restore()


def changeable_parameters(model: nn.Module) -> list[Tensor]:
    """Return the parameters that a loss may write, as far as that is known before a round."""
    reshard(model)
    shapes = _trained_shapes(model)
    return [
        parameter
        for parameter in model.parameters()
        if _is_plain(parameter) and _may_change(parameter, shapes)
    ]


def _changeable_tensors(graph: ObjectGraph, model: nn.Module) -> Iterator[Tensor]:
    """Yield what may be state, besides the model's parameters. The rest is data or a cache."""
    known = {*model.parameters()}
    shapes = _trained_shapes(model)
    count = len(known) + len([*model.buffers()])
    # A moving average may be a state_dict, in which tied tensors appear more than once.
    averages = (item for listed in graph.listed if len(listed) <= 2 * count for item in listed)
    for tensor in (*graph.tensors, *averages):
        is_other = isinstance(tensor, Tensor) and tensor not in known
        if is_other and _is_plain(tensor) and _may_change(tensor, shapes):
            yield tensor


def _is_remote_weight(tensor: Tensor) -> bool:
    """Return whether a checksum should stand in for a comparison with the host's copy."""
    is_weight = isinstance(tensor, nn.Parameter) or tensor.numel() > MAX_STATISTIC_VALUES
    return is_weight and not tensor.is_cpu and _is_plain(tensor)


def _is_small_array(value: Any) -> bool:
    is_array = type(value) is np.ndarray
    return is_array and value.flags.writeable and value.size <= MAX_STATISTIC_VALUES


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
    chain = [wrapped for optimizer in optimizers for wrapped in optimizer_chain(optimizer)]
    states = {id(wrapped.state): wrapped.state for wrapped in chain}
    groups = [group for optimizer in optimizers for group in param_groups(optimizer)]
    return [*states.values(), *groups]
