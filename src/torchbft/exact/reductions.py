"""Sums in a fixed order, and the operators built on them: norms, softmax and losses.

Shape suffixes: R rows, C columns that are normalized together.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from torchbft.exact.elementary import blockwise, exp, log
from torchbft.exact.table import KernelTable, operation_error, to_array
from torchbft.tensors.exact import Array, sqrt

KERNELS = KernelTable()

_NONE, _MEAN = 0, 1
"""ATen's codes for a loss's ``reduction``. The third is the sum."""
_SHORT_ROW = 16
"""Shorter rows are transposed while they are added, because NumPy's cost per row dominates."""


def total(x: Array, *axes: int) -> Array:
    """Sum over each axis in turn, keeping it with length 1.

    The second half is added to the first until one value is left. That order depends only on the
    shape, and has the accuracy of pairwise summation.
    """
    for axis in axes:
        is_last = axis in (-1, x.ndim - 1)
        x = x.swapaxes(0, axis)
        if len(x) < 2:
            x = x.copy() if len(x) else np.zeros((1, *x.shape[1:]), x.dtype)
        while half := len(x) // 2:
            is_short = is_last and half <= _SHORT_ROW
            folded = np.add(x[:half], x[half : 2 * half], order="C" if is_short else "K")
            if len(x) % 2:
                folded[:1] += x[-1:]
            x = folded
        x = x.swapaxes(0, axis)
    return x


def _axes(x: Array, dims: Sequence[int] | None) -> list[int]:
    """Return the sorted axes of ``np.atleast_1d(x)`` that torch's ``dim`` argument selects."""
    rank = max(x.ndim, 1)
    axes = sorted({range(rank)[dim] for dim in dims or range(rank)})
    if dims and len(axes) < len(dims):
        raise ValueError(f"dim must not repeat a dimension, got {list(dims)}")
    return axes


def _shaped(reduced: Array, x: Array, axes: Sequence[int], keepdim: bool) -> Array:
    reduced = np.ascontiguousarray(reduced)
    return reduced if keepdim and x.ndim else reduced.squeeze(tuple(axes))


@KERNELS.on_arrays("sum")
def _sum(x: Array, dims: Any = None, keepdim: bool = False, dtype: Any = None) -> Array:
    axes = _axes(x, dims)
    return _shaped(total(np.atleast_1d(np.asarray(x, np.float32)), *axes), x, axes, keepdim)


@KERNELS.on_arrays("mean")
def _mean(x: Array, dims: Any = None, keepdim: bool = False, dtype: Any = None) -> Any:
    summed = _sum(x, dims, keepdim)
    return summed / np.float32(x.size // max(summed.size, 1))


@KERNELS.on_arrays("var.correction")
def _variance(
    x: Array, dims: Any = None, correction: float | None = None, keepdim: bool = False
) -> Any:
    deviations = x - _mean(x, dims, True)
    summed = _sum(deviations * deviations, dims, keepdim)
    freedom = x.size // max(summed.size, 1) - (1 if correction is None else correction)
    return summed / np.float32(max(freedom, 0))


@KERNELS.on_arrays("std.correction")
def _deviation(*args: Any, **kwargs: Any) -> Any:
    return sqrt(_variance(*args, **kwargs))


@KERNELS.on_arrays("linalg_vector_norm")
def _norm(
    x: Array, order: float = 2, dims: Any = None, keepdim: bool = False, dtype: Any = None
) -> Array:
    axes, sizes = _axes(x, dims), np.abs(np.atleast_1d(x), dtype=np.float64)
    if order == 1:
        norms = total(sizes, *axes)
    elif order == 2:
        norms = sqrt(total(sizes * sizes, *axes))
    elif order == math.inf:
        norms = sizes.max(tuple(axes), keepdims=True)
    else:
        raise operation_error(f"a norm of order {order}")
    return _shaped(norms, x, axes, keepdim)


@KERNELS.on_tensors("_foreach_norm")
def _norms(op: Any, tensors: Sequence[Tensor], order: float = 2, dtype: Any = None) -> Any:
    return [KERNELS["linalg_vector_norm"](op, x, order, dtype=dtype) for x in tensors]


def softmax(x: Array, axis: int, *, safe: bool = False) -> Array:
    """Return the softmax along an axis. With ``safe``, a row of only −∞ gives zeros, not NaN."""
    largest = x.max(axis, keepdims=True)
    if safe:
        largest[largest == -np.inf] = 0
    weights = blockwise(exp, x - largest)
    weights /= np.maximum(total(weights, axis), 1)  # only a masked row has a sum below 1
    return weights


@KERNELS.on_arrays("_softmax")
def _softmax(x: Array, dim: int, half_to_float: bool) -> Array:
    return softmax(x, dim)


@KERNELS.on_arrays("_safe_softmax")
def _safe_softmax(x: Array, dim: int, dtype: Any = None) -> Array:
    return softmax(x, dim, safe=True)


@KERNELS.on_arrays("_softmax_backward_data")
def _softmax_backward(grad: Array, y: Array, dim: int, dtype: Any) -> Any:
    return y * (grad - total(grad * y, dim))


@KERNELS.on_arrays("_log_softmax")
def _log_softmax(x: Array, dim: int, half_to_float: bool) -> Any:
    shifted = np.subtract(x, x.max(dim, keepdims=True) + 0, order="C")  # + 0 turns −0 into 0
    shifted -= log(total(blockwise(exp, shifted), dim)).astype(np.float32)
    return shifted


@KERNELS.on_arrays("_log_softmax_backward_data")
def _log_softmax_backward(grad: Array, y: Array, dim: int, dtype: Any) -> Any:
    return grad - blockwise(exp, y) * total(grad, dim)


def _row_means(x_RC: Array) -> Array:
    means_R1: Array = total(x_RC, 1) / np.float32(x_RC.shape[1])
    return means_R1


@KERNELS.on_arrays("native_layer_norm")
def _layer_norm(
    x: Array, shape: Sequence[int], weight: Array | None, bias: Array | None, eps: float
) -> tuple[Array, Array, Array]:
    leading = x.shape[: x.ndim - len(shape)]
    if (*leading, *shape) != x.shape:
        raise ValueError(f"layer norm over {list(shape)} got an input of shape {list(x.shape)}")
    x_RC = x.reshape(-1, math.prod(shape))
    mean_R1 = _row_means(x_RC)
    y_RC = np.subtract(x_RC, mean_R1, order="C")
    scale_R1 = 1 / sqrt(_row_means(y_RC * y_RC) + eps)
    y_RC *= scale_R1
    if weight is not None:
        y_RC *= weight.reshape(-1)
    if bias is not None:
        y_RC += bias.reshape(-1)
    kept = leading + (1,) * len(shape)
    return y_RC.reshape(x.shape), mean_R1.reshape(kept), scale_R1.reshape(kept)


@KERNELS.on_arrays("native_layer_norm_backward")
def _layer_norm_backward(
    grad: Array,
    x: Array,
    shape: Sequence[int],
    mean: Array,
    scale: Array,
    weight: Array | None,
    bias: Array | None,
    wanted: Sequence[bool],
) -> tuple[Array | None, ...]:
    grad_RC = grad.reshape(-1, math.prod(shape))
    normal_RC = ((x - mean) * scale).reshape(grad_RC.shape)
    scaled_RC = grad_RC if weight is None else grad_RC * weight.reshape(-1)
    input_RC = scaled_RC - _row_means(scaled_RC)
    input_RC -= normal_RC * _row_means(scaled_RC * normal_RC)
    input_RC *= scale.reshape(-1, 1)
    return (
        input_RC.reshape(x.shape) if wanted[0] else None,
        total(grad_RC * normal_RC, 0).reshape(shape) if wanted[1] else None,
        total(grad_RC, 0).reshape(shape) if wanted[2] else None,
    )


@KERNELS.on_tensors("nll_loss_forward", "nll_loss2d_forward")
def _nll_loss(
    op: Any, x: Tensor, target: Tensor, weight: Tensor | None, reduction: int, ignored: int
) -> Any:
    """torch checks the arguments and selects each sample's loss, which needs no sum."""
    losses, unused = op(x, target, weight, _NONE, ignored)
    if reduction == _NONE and x.ndim > 1:
        return losses, unused
    labels = to_array(target).reshape(-1)
    labels = labels[labels != ignored]
    count = np.float32(len(labels)) if weight is None else _sum(to_array(weight)[labels])
    summed = _sum(to_array(losses))
    loss = summed / count if reduction == _MEAN else summed
    return torch.from_numpy(np.asarray(loss)), torch.from_numpy(np.asarray(count))


@KERNELS.on_arrays("mse_loss")
def _mse_loss(x: Array, target: Array, reduction: int = _MEAN) -> Any:
    errors = np.subtract(x, target, dtype=np.float32)
    squares = errors * errors
    return squares if reduction == _NONE else (_mean if reduction == _MEAN else _sum)(squares)


@KERNELS.on_arrays("mse_loss_backward")
def _mse_loss_backward(grad: Array, x: Array, target: Array, reduction: int) -> Any:
    factor = np.float32(2 / max(x.size, 1) if reduction == _MEAN else 2)
    return np.subtract(x, target, dtype=np.float32) * (grad * factor)
