"""The table in which a module lists its replacements for ATen operators."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor

from torchbft.primitives.errors import ConfigError
from torchbft.tensors.exact import Array

Kernel = Callable[..., Any]
"""Takes the ATen operator, and then that operator's arguments."""

INTEGER_DTYPES = frozenset(
    (torch.bool, torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64)
)


class KernelTable(dict[str, Kernel]):
    """Kernels by operator name: ``"sum"`` for all overloads, or ``"sum.default"`` for one.

    A kernel never modifies its arguments, and also serves the in-place form of its operator.
    """

    def on_tensors[Function: Callable[..., Any]](
        self, *names: str
    ) -> Callable[[Function], Function]:
        """Register a function of the operator and its arguments."""

        def register(function: Function) -> Function:
            self.update(dict.fromkeys(names, function))
            return function

        return register

    def on_arrays[Function: Callable[..., Any]](
        self, *names: str
    ) -> Callable[[Function], Function]:
        """Register a function that takes and returns NumPy arrays in place of tensors."""

        def register(function: Function) -> Function:
            def kernel(_: Any, *args: Any, **kwargs: Any) -> Any:
                named = {key: _unwrap(value) for key, value in kwargs.items()}
                result = function(*map(_unwrap, args), **named)
                return tuple(map(_wrap, result)) if isinstance(result, tuple) else _wrap(result)

            self.update(dict.fromkeys(names, kernel))
            return function

        return register


def to_array(tensor: Tensor) -> Array:
    """Return a NumPy view of a CPU tensor of float32, integers or booleans."""
    dtype = tensor.dtype
    if not tensor.is_cpu or (dtype != torch.float32 and dtype not in INTEGER_DTYPES):
        raise tensor_error(tensor, caller())
    return tensor.numpy(force=True)


def _unwrap(value: Any) -> Any:
    if isinstance(value, torch.dtype) and value != torch.float32:
        raise operation_error(f"a result of type {value}")
    return to_array(value) if isinstance(value, Tensor) else value


def _wrap(array: Array | None) -> Tensor | None:
    return None if array is None else torch.from_numpy(np.asarray(array, np.float32))


def operation_error(name: str) -> ConfigError:
    """Return the error for an operation that has no reproducible implementation."""
    return ConfigError(
        f"exact arithmetic does not support {name}",
        where=caller(),
        hint="rewrite it with the operations in docs/reference/exact.md",
        code="inexact-operation",
    )


def tensor_error(tensor: Tensor, where: str) -> ConfigError:
    """Return the error for a tensor of an unsupported dtype or device."""
    return ConfigError(
        f"exact arithmetic needs float32 on the CPU, got {tensor.dtype} on {tensor.device}",
        where=where,
        hint="convert the model and its inputs with .float().cpu(), and do not use autocast",
        code="inexact-tensor",
    )


def caller() -> str:
    """Return ``file:line`` of the innermost frame outside torch and this package."""
    frame = inspect.currentframe()
    while frame is not None:
        if not f"{frame.f_globals.get('__name__')}.".startswith(("torch.", "torchbft.exact.")):
            return f"{frame.f_code.co_filename}:{frame.f_lineno}"
        frame = frame.f_back
    return ""
