"""Decide how each ATen operator runs: unchanged, through a replacement kernel, or not at all.

The lists are allowlists, so an operator that a later PyTorch adds is rejected.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from torchbft.exact import pointwise, pooling, products, reductions, sampling
from torchbft.exact.table import INTEGER_DTYPES, Kernel, caller, operation_error, tensor_error

Handler = Callable[..., Any]
"""Takes an operator's arguments and returns its result."""

_VIEWS = """
    alias as_strided detach diagonal expand lift_fresh permute select set slice split
    split_with_sizes squeeze t transpose unbind unfold unsafe_split unsqueeze view _reshape_alias
    _unsafe_view _local_scalar_dense is_same_size
"""
_COPIES = """
    cat clone constant_pad_nd copy embedding eye fill flip full full_like gather index index_select
    masked_fill masked_scatter masked_select new_full new_ones new_zeros nonzero ones ones_like
    repeat roll scalar_tensor scatter.src scatter.value select_backward slice_backward stack tril
    triu where zero zeros zeros_like _foreach_zero _to_copy
"""
_COMPARISONS = """
    all any argmax argmin eq equal ge gt isinf isnan isneginf isposinf le logical_and logical_not
    logical_or logical_xor lt max.dim min.dim ne threshold threshold_backward
"""
_CORRECTLY_ROUNDED = """
    abs ceil div.Scalar div.Tensor floor leaky_relu leaky_relu_backward mul neg nll_loss_backward
    nll_loss2d_backward reciprocal round.default sgn sign trunc _foreach_mul
"""
"""No product is added to anything, so there is nothing to fuse."""
_POOLING = """
    adaptive_max_pool2d adaptive_max_pool2d_backward avg_pool2d avg_pool2d_backward
    max_pool2d_with_indices max_pool2d_with_indices_backward
"""
"""One thread visits the windows of a channel in order, and only compares, adds and divides."""
_RANDOM_INTEGERS = "randint randint_like random randperm"
_UNINITIALIZED = "empty empty_like empty_strided new_empty new_empty_strided"
_ON_INTEGERS = """
    bitwise_and bitwise_not bitwise_or bitwise_xor cumsum div.Scalar_mode div.Tensor_mode
    floor_divide fmod index_add pow remainder repeat_interleave scatter_add sum
"""
"""These run unchanged if no argument is floating point."""

VIEWS = frozenset(_VIEWS.split())
UNCHANGED = frozenset(
    f"{_COPIES} {_COMPARISONS} {_CORRECTLY_ROUNDED} {_POOLING} {_RANDOM_INTEGERS}".split()
)
ON_INTEGERS = frozenset(_ON_INTEGERS.split())
KERNELS: dict[str, Kernel] = {
    **dict.fromkeys(_UNINITIALIZED.split(), lambda op, *args, **kw: op(*args, **kw).zero_()),
    **pointwise.KERNELS,
    **pooling.KERNELS,
    **products.KERNELS,
    **reductions.KERNELS,
    **sampling.KERNELS,
}

_FUNCTIONAL_NAMES = {"normal_": "normal_functional"}
"""In-place operators whose functional form is not simply the name without the underscore."""
_FUNCTIONAL_OVERLOADS = {"pow_.Scalar": "Tensor_Scalar", "pow_.Tensor": "Tensor_Tensor"}
_DTYPES = INTEGER_DTYPES | {torch.float32, torch.float64}


def find_handler(op: Any) -> Handler | None:
    """Return a reproducible implementation of an operator overload, or None if there is none."""
    if op.namespace != "aten":
        return op if op.namespace == "profiler" else None
    packet, overload = op.__name__.split(".")
    name = _FUNCTIONAL_NAMES.get(packet, packet.removesuffix("_"))
    overload = _FUNCTIONAL_OVERLOADS.get(op.__name__, overload)

    def key_in(table: Container[str]) -> str | None:
        return next((key for key in (f"{name}.{overload}", name) if key in table), None)

    if key_in(VIEWS):
        return op  # type: ignore[no-any-return]
    if key_in(UNCHANGED):
        return partial(_run_unchanged, op)
    handler: Handler | None = None
    if (key := key_in(KERNELS)) and not any(argument.is_out for argument in op._schema.arguments):
        if packet.endswith("_"):
            functional = getattr(torch.ops.aten, name)
            functional = getattr(functional, overload, functional)
            handler = partial(_run_in_place, op, KERNELS[key], functional)
        else:
            handler = partial(_run_kernel, KERNELS[key], op)
    if key_in(ON_INTEGERS):
        return partial(_run_by_dtype, op, handler or partial(reject, op))
    return handler


def reject(op: Any, *args: Any, **kwargs: Any) -> Any:
    """Raise the error that names an unsupported operator."""
    raise operation_error(str(op).removesuffix(".default"))


def _checked(result: Any) -> Any:
    if isinstance(result, Tensor) and not (result.dtype in _DTYPES and result.is_cpu):
        raise tensor_error(result, caller())
    return result


def _run_unchanged(op: Any, *args: Any, **kwargs: Any) -> Any:
    return _checked(op(*args, **kwargs))


def _run_kernel(kernel: Kernel, op: Any, *args: Any, **kwargs: Any) -> Any:
    with np.errstate(all="ignore"):  # like torch, overflow and divide by zero without a warning
        return _checked(kernel(op, *args, **kwargs))


def _run_in_place(
    op: Any, kernel: Kernel, functional: Any, x: Any, *args: Any, **kwargs: Any
) -> Any:
    result = _run_kernel(kernel, functional, x, *args, **kwargs)
    if isinstance(x, list):
        torch._foreach_copy_(x, result)
        return None
    if result.shape != x.shape or not torch.can_cast(result.dtype, x.dtype):
        raise RuntimeError(
            f"{op} cannot store a result of {result.dtype} {list(result.shape)}"
            f" in a tensor of {x.dtype} {list(x.shape)}"
        )
    return x.copy_(result)


def _run_by_dtype(op: Any, for_floats: Handler, *args: Any, **kwargs: Any) -> Any:
    for value in (*args, *kwargs.values()):
        dtype = value.dtype if isinstance(value, Tensor) else value
        if isinstance(dtype, float | complex | torch.dtype) and dtype not in INTEGER_DTYPES:
            return for_floats(*args, **kwargs)
    return _run_unchanged(op, *args, **kwargs)
