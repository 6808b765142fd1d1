"""Copies of a model that compute with their own weights."""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from types import CellType, FunctionType, MethodType
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_forward_hook, register_module_forward_pre_hook
from torch.utils._pytree import tree_leaves, tree_map_only

from torchbft.pytorch.randomness import seeding
from torchbft.pytorch.tuning.search import changing_tensors, load_tensors, restoring

TOLERANCE = 1e-2
"""The relative error of a copy's outputs. An accelerator may round differently in each call."""


def copy_model(model: nn.Module) -> nn.Module:
    """Share the frozen parameters, and objects such as loggers, which may not allow a copy."""
    copies: dict[int, Any] = {id(x): x for x in model.parameters() if not x.requires_grad}
    for module in model.modules():
        for value in () if isinstance(module, torch.jit.ScriptModule) else vars(module).values():
            if not (callable(value) or isinstance(value, Tensor | dict | list | tuple | set)):
                copies[id(value)] = value
            for each in tree_leaves(value):
                if isinstance(each, Tensor) and not each.is_leaf:  # the result of a forward pass
                    copies[id(each)] = each.detach().clone()
    result = copy.deepcopy(model, copies)
    modules = dict(zip(map(id, model.modules()), result.modules(), strict=True))
    for module in result.modules():
        attributes = vars(module)
        for holder in (attributes, *(x for x in attributes.values() if isinstance(x, dict | list))):
            for key, value in [
                *(holder.items() if isinstance(holder, dict) else enumerate(holder))
            ]:
                if _is_function(value):
                    holder[key] = _rebind(value, modules)
    return result


@contextmanager
def answering_as(model: nn.Module, copied: nn.Module) -> Iterator[None]:
    """Give a model the weights of its copy, but only while one of its modules is called.

    A script's loss and callbacks may know only that model. Whatever they save of it has its own
    weights. The hooks are global, so that they are no part of a model that is copied or pickled.
    """
    tensors = ([*each.parameters(), *each.buffers()] for each in (model, copied))
    pairs = [*zip(*tensors, strict=True)]
    modules = set(model.modules())
    depth = 0

    def swap(change: int, module: nn.Module, *_: object) -> None:
        nonlocal depth
        if module not in modules or torch._C._is_tracing() or torch.compiler.is_compiling():
            return
        depth += change
        if depth == max(change, 0):  # the outermost call has begun or ended
            torch.clear_autocast_cache()
            for one, other in pairs:
                one.data, other.data = other.data, one.data

    def swapping(method: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(method)
        def call(module: nn.Module, *args: Any, **kwargs: Any) -> Any:
            swap(1, module)
            try:
                return method(module, *args, **kwargs)
            finally:
                swap(-1, module)

        return call

    with (
        torch.compiler.set_stance("force_eager"),
        register_module_forward_pre_hook(functools.partial(swap, 1)),
        register_module_forward_hook(functools.partial(swap, -1), always_call=True),
        ExitStack() as stack,
    ):
        for name in ("forward", "training_step", "validation_step"):  # no hook sees such a call
            if isinstance(method := getattr(type(model), name, None), FunctionType):
                stack.enter_context(patch.object(type(model), name, swapping(method)))
        yield


@torch.no_grad()
def is_faithful(copied: nn.Module, model: nn.Module, use: Callable[[], object]) -> bool:
    """Return whether a copy gives the outputs that the model would give with the copy's weights.

    ``use`` calls the model, or a part of it, which shows what the arguments of a call are.
    """
    twins = dict(zip(model.modules(), copied.modules(), strict=True))
    hooks = ExitStack()
    verdicts = []

    def compare(module: nn.Module, args: Any, kwargs: Any) -> None:
        hooks.close()
        found = _outputs(twins[module], args, kwargs)
        with restoring(model):
            load_tensors(model, changing_tensors(copied))
            expected = _outputs(module, args, kwargs)
        verdicts.append(
            len(found) == len(expected) and all(map(_is_close, found, expected, strict=True))
        )

    with hooks, restoring(model), torch.compiler.set_stance("force_eager"):
        for module in twins:
            if not isinstance(module, torch.jit.ScriptModule) and any(
                True for _ in module.parameters()
            ):
                hooks.enter_context(
                    module.register_forward_pre_hook(compare, with_kwargs=True, prepend=True)
                )
        model.eval()
        use()
    return all(verdicts)


def _outputs(module: nn.Module, args: Any, kwargs: Any) -> list[Tensor]:
    args, kwargs = tree_map_only(Tensor, torch.clone, (args, kwargs))  # a layer may work in place
    torch.clear_autocast_cache()
    with seeding(0, ()):
        outputs = tree_leaves(module(*args, **kwargs))
    return [
        each.float() for each in outputs if isinstance(each, Tensor) and each.is_floating_point()
    ]


def _is_close(found: Tensor, expected: Tensor) -> bool:
    found, expected = (each.nan_to_num(0, 0, 0) for each in (found, expected))
    return bool((found - expected).norm() <= TOLERANCE * expected.norm())


def _is_function(value: object) -> bool:
    return isinstance(value, FunctionType | MethodType | functools.partial)


def _rebind(value: Any, copies: dict[int, Any]) -> Any:
    """Return a function that refers to the copies of the modules that ``value`` refers to.

    TRL and Accelerate replace ``forward`` by a closure over the model, which ``deepcopy`` keeps.
    A hook may be one too.
    """
    if id(value) in copies or not _is_function(value):
        return copies.get(id(value), value)
    copies[id(value)] = value  # a function may refer to itself
    result: Any
    if isinstance(value, MethodType):
        result = MethodType(_rebind(value.__func__, copies), _rebind(value.__self__, copies))
    elif isinstance(value, functools.partial):
        arguments = (_rebind(each, copies) for each in value.args)
        result = functools.partial(_rebind(value.func, copies), *arguments, **value.keywords)
    else:
        cells = tuple(_rebind_cell(cell, copies) for cell in value.__closure__ or ())
        result = FunctionType(value.__code__, value.__globals__, None, value.__defaults__, cells)
        result.__kwdefaults__ = value.__kwdefaults__
    if not isinstance(value, MethodType):
        vars(result).update(vars(value))
    copies[id(value)] = result
    return result


def _rebind_cell(cell: CellType, copies: dict[int, Any]) -> CellType:
    try:
        contents = cell.cell_contents
    except ValueError:  # the variable is not set
        return cell
    rebound = _rebind(contents, copies)
    return cell if rebound is contents else CellType(rebound)
