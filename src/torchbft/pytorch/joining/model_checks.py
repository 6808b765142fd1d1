"""Check at ``join`` that members can agree on a model's state, and report what they will not share.

Members agree on dense parameters and persistent buffers. State that makes a run impossible raises
an error. ``round/script/unshared.py`` watches the state that stays at each member.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from torchbft.primitives.configuration import accept_hint, is_accepted
from torchbft.primitives.errors import ConfigError, MisuseError
from torchbft.primitives.wording import first_few
from torchbft.pytorch.joining.inventory import ModelInventory
from torchbft.pytorch.round.optimizers.inner_optimizer import unwrap_scheduler
from torchbft.pytorch.round.optimizers.optimizer_state import (
    has_scheduler,
    hookable,
    max_abs,
    optimizer_chain,
)
from torchbft.pytorch.round.optimizers.weight_copies import (
    find_mirrors,
    has_modes,
    is_in_train_mode,
)
from torchbft.pytorch.round.script.unshared import extra_state
from torchbft.pytorch.round.step_hooks import Stage, StepHooks
from torchbft.tensors.dtensors import local_values
from torchbft.tensors.layout import FLOAT_DTYPES, INT_DTYPES
from torchbft.tensors.quantized import keep_layout_, plain_parts

_SUPPORTED_DTYPES = {*FLOAT_DTYPES.values(), *INT_DTYPES.values()}
_IF_CONSTANT = "a buffer that never changes can be registered with persistent=False"

_log = logging.getLogger(__name__)


def check_model(
    inventory: ModelInventory,
    optimizers: Sequence[Optimizer],
    schedulers: Sequence[LRScheduler],
    *,
    is_followed: bool = False,
    has_values: bool = True,
    hooks: StepHooks | None = None,
) -> None:
    """Check the state of a model, its optimizers and its schedulers, without copying the model.

    A param group that is added with parameters from outside the model only shows during training.
    An optimizer hook raises for that.

    Args:
        inventory: The model that the members agree on.
        optimizers: Its inner optimizers.
        schedulers: Their learning-rate schedulers.
        is_followed: The optimizers' copies of the weights will follow the agreed model.
        has_values: The model's own weights matter.
        hooks: Takes that hook. Without it, training is not watched.

    Raises:
        MisuseError: A tensor is lazy, on the meta device, or of an unsupported type or dtype.
        ConfigError: Anything else cannot work, such as a sparse, flattened or non-finite tensor.
    """
    model = inventory.model
    tensors = dict(_plain_tensors(inventory))
    for name, tensor in tensors.items():
        _check_kind(name, tensor)
    keep_layout_(model)
    _check_interfaces(optimizers, schedulers)
    mirrors = find_mirrors(model, optimizers) if is_followed else {}
    _check_owned(inventory.parameters.values(), optimizers, mirrors)
    if has_values:
        _check_values(tensors)
    _check_modes(optimizers, is_followed=is_followed)
    for warning in (*_model_warnings(inventory), *_optimizer_warnings(optimizers, schedulers)):
        _log.warning("%s", warning)
    if hooks is None:
        return
    watch = _GroupWatch(model, optimizers, mirrors)
    for optimizer in optimizers:
        if (target := hookable(optimizer)) is not None:
            hooks.after_step(Stage.MODEL_CHECKS, target, watch.after_step)


def _plain_tensors(inventory: ModelInventory) -> Iterator[tuple[str, Tensor]]:
    """Yield each parameter and persistent buffer, or its parts if it is quantized."""
    for name, tensor in (*inventory.parameters.items(), *inventory.buffers.items()):
        module, dot, attribute = name.rpartition(".")
        for key, part in plain_parts(attribute, tensor):
            yield module + dot + key, part


def _check_kind(name: str, tensor: Tensor) -> None:
    if (lazy := is_lazy(tensor)) or tensor.is_meta:
        raise MisuseError(
            f"tensor {name!r} has no values yet: it is {'lazy' if lazy else 'on the meta device'}",
            where="join",
            hint="run one batch through the model before you create the optimizer and join"
            if lazy
            else "load the weights onto a real device before join, without CPU or disk offloading",
            code="uninitialized-tensor",
        )
    is_flat = getattr(tensor, "_is_flat_param", False) or hasattr(tensor, "_fsdp_flattened")
    if is_flat or hasattr(tensor, "ds_id"):
        raise ConfigError(
            f"tensor {name!r} is flattened by FSDP1 or DeepSpeed, which hides its shape",
            where="join",
            hint="shard the model with torch.distributed.fsdp.fully_shard (FSDP2) instead",
            code="sharded-tensor",
        )
    if tensor.layout != torch.strided or tensor.is_nested:
        raise ConfigError(
            f"tensor {name!r} is not dense: its layout is {tensor.layout}",
            where="join",
            hint=f"store it with to_dense() (sparse gradients are supported); {_IF_CONSTANT}",
            code="sparse-tensor",
        )
    values = getattr(tensor, "_local_tensor", tensor)
    if type(values) not in (Tensor, nn.Parameter) and values.numel() and not values.data_ptr():
        raise MisuseError(
            f"tensor {name!r} is a {type(values).__name__}, which hides its values",
            where="join",
            hint="a quantized weight must be frozen and not sharded: train an adapter such as LoRA"
            " on it. Convert other tensor subclasses to plain tensors",
            code="unsupported-tensor",
        )
    if tensor.dtype not in _SUPPORTED_DTYPES:
        remedy = (
            "store torch.view_as_real(tensor) and call torch.view_as_complex in forward"
            if tensor.is_complex()
            else "convert it to float32, bfloat16, float16 or a signed integer dtype"
        )
        raise MisuseError(
            f"tensor {name!r} has dtype {str(tensor.dtype).removeprefix('torch.')}, which peers"
            " cannot agree on",
            where="join",
            hint=f"{remedy}; {_IF_CONSTANT}",
            code="unsupported-dtype",
        )


def _check_values(tensors: dict[str, Tensor]) -> None:
    weights = {local_values(t).data_ptr() for t in tensors.values() if isinstance(t, nn.Parameter)}
    for name, tensor in tensors.items():
        if not tensor.is_floating_point() or local_values(tensor).numel() == 0:
            continue
        is_buffer = not isinstance(tensor, nn.Parameter)
        if is_buffer and local_values(tensor).data_ptr() in weights:
            raise ConfigError(
                f"buffer {name!r} shares the memory of a parameter, but is averaged separately",
                where="join",
                hint="register a clone of it, or register it with persistent=False",
                code="aliased-buffer",
            )
        if not max_abs(tensor) <= torch.finfo(torch.float32).max:
            raise ConfigError(
                f"{name!r} holds infinity or NaN in float32, so every update would be rejected",
                where="join",
                hint="make a mask boolean or register it with persistent=False; run one batch to"
                " initialise a running minimum or maximum"
                if is_buffer
                else "check the initialisation, or the checkpoint that the model was loaded from",
                code="non-finite-tensor",
            )


def _check_interfaces(optimizers: Sequence[Optimizer], schedulers: Sequence[LRScheduler]) -> None:
    for optimizer in optimizers:
        _require(optimizer, "optimizer", ("param_groups",))
        _require(optimizer_chain(optimizer)[0], "optimizer", ("state",))
    for scheduler in schedulers:
        needed = ("optimizer", "step", "state_dict", "load_state_dict")
        _require(unwrap_scheduler(scheduler), "scheduler", needed)


def _require(value: object, role: str, attributes: Sequence[str]) -> None:
    if missing := [name for name in attributes if not hasattr(value, name)]:
        raise ConfigError(
            f"the {role} is a {type(value).__name__}, which has no {', '.join(missing)}",
            where="join",
            hint=f"pass the torch.optim {role} itself: join(run, model, optimizer, scheduler)",
            code="bad-optimizer",
        )


def _check_owned(
    parameters: Iterable[Tensor], optimizers: Sequence[Optimizer], mirrors: Collection[Tensor]
) -> None:
    owned = {id(parameter) for parameter in (*parameters, *mirrors)}
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    if foreign := sum(id(x) not in owned for group in groups for x in group["params"]):
        raise ConfigError(
            f"the optimizer steps {foreign} parameters that are not in the model",
            where="join",
            hint="put all modules that train into one nn.ModuleDict before join, frozen until they"
            " are needed; parameters that a member keeps to itself need a separate optimizer that"
            " is not passed to join",
            code="foreign-parameters",
        )


def _model_warnings(inventory: ModelInventory) -> Iterator[str]:
    if extra := [name for name, _ in extra_state(inventory.model)]:
        yield (
            f"extra state is not part of the agreed model or of its export:"
            f" {first_few(map(repr, extra))}. Load the export with strict=False"
        )
    if wide := [name for name, p in inventory.parameters.items() if p.dtype == torch.float64]:
        yield (
            f"float64 parameters are rounded to float32 when members agree on them:"
            f" {first_few(map(repr, wide))}. Call model.float() to train in the precision that"
            " is kept"
        )


def _check_modes(optimizers: Sequence[Optimizer], *, is_followed: bool) -> None:
    for optimizer in optimizers:
        inner = optimizer_chain(optimizer)[-1]
        name = type(inner).__name__
        is_known = is_followed and is_in_train_mode(inner) is not None
        if has_modes(inner) and not (is_known or is_accepted(name)):
            raise ConfigError(
                f"{name} keeps its own average of the weights, which is not agreed, so"
                " optimizer.eval() would replace the agreed model with a local one",
                where="join",
                hint="use an optimizer without train and eval modes, such as AdamW."
                f" If you take the model only from torchbft export, {accept_hint(name)}",
                code="average-not-agreed",
            )


def _optimizer_warnings(
    optimizers: Sequence[Optimizer], schedulers: Sequence[LRScheduler]
) -> Iterator[str]:
    if not schedulers and any(map(has_scheduler, optimizers)):
        yield (
            "the optimizer has a learning-rate scheduler that join has not found, so this member"
            " cannot continue the schedule after a restart. Pass it as"
            " join(..., scheduler=scheduler)"
        )


class _GroupWatch:
    """Rejects a param group that is added with parameters from outside the model."""

    def __init__(
        self, model: nn.Module, optimizers: Sequence[Optimizer], mirrors: Collection[Tensor]
    ) -> None:
        self._model = model
        self._optimizers = optimizers
        self._mirrors = mirrors
        self._groups = self._count_groups()

    def after_step(self, *_: Any) -> None:
        if (groups := self._count_groups()) != self._groups:
            _check_owned(self._model.parameters(), self._optimizers, self._mirrors)
            self._groups = groups

    def _count_groups(self) -> int:
        return sum(len(optimizer.param_groups) for optimizer in self._optimizers)
