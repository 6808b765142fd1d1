"""Elementwise operators and activations, with their gradients."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from torchbft.exact import elementary
from torchbft.exact.elementary import blockwise, exp, expm1, log1p, normal_tail, sigmoid, tanh
from torchbft.exact.table import KernelTable, to_array
from torchbft.tensors.exact import Array, sqrt

KERNELS = KernelTable()

_GELU_SLOPE, _GELU_CUBIC = 2 * math.sqrt(2 / math.pi), 0.044715
"""GELU's tanh approximation is x·sigmoid(slope·(x + cubic·x³))."""


def _elementwise(name: str, function: Callable[..., Array], operands: int = 1) -> None:
    """Register a function of float32 vectors, followed by the operator's other arguments."""

    def kernel(_: Any, *args: Any, **kwargs: Any) -> Tensor:
        tensors, options = args[:operands], args[operands:]
        arrays = [to_array(x) if isinstance(x, Tensor) else np.asarray(x) for x in tensors]
        values = blockwise(lambda *blocks: function(*blocks, *options, **kwargs), *arrays)
        result, like = torch.from_numpy(values), tensors[-1]
        if operands == 1 and not like.is_contiguous():  # a later view may rely on the layout
            return torch.empty_like(like, dtype=torch.float32).copy_(result)
        return result

    KERNELS[name] = kernel


@KERNELS.on_tensors("add", "sub", "rsub")
def _add(op: Any, left: Any, right: Any, alpha: Any = 1) -> Any:
    """torch fuses the multiplication by ``alpha`` on CPUs that have FMA."""
    if alpha == 1:
        return op(left, right)
    if op.overloadpacket is torch.ops.aten.rsub:
        return op(left * alpha, right)
    return op(left, right * alpha)


@KERNELS.on_tensors(
    "relu", "hardtanh", "clamp", "clamp_min", "clamp_max", "maximum", "minimum", "amax", "amin",
    "max.default", "min.default",
)  # fmt: skip
def _extremum(op: Any, *args: Any, **kwargs: Any) -> Any:
    """The larger of 0 and −0 depends on the instruction. Adding 0 turns both into 0."""
    result = op(*args, **kwargs)
    return result.add_(0.0) if result.is_floating_point() else result


@KERNELS.on_tensors("_foreach_clamp_min", "_foreach_clamp_max")
def _extrema(op: Any, *args: Any) -> Any:
    return [result.add_(0.0) for result in op(*args)]


@KERNELS.on_tensors("arange")
def _arange(op: Any, *bounds: Any, **options: Any) -> Any:
    result = op(*bounds, **options)
    if result.is_floating_point():
        start, step = bounds[0] if len(bounds) > 1 else 0, bounds[2] if len(bounds) > 2 else 1
        result.copy_(torch.arange(len(result)).double() * step + start)
    return result


def _power_of_scalar(x: Array, exponent: float) -> Array:
    """Small integer powers are products, as in torch."""
    if exponent in (0.5, -0.5):
        return sqrt(x) if exponent > 0 else 1 / sqrt(x)
    if abs(exponent) not in (1, 2, 3, 4):
        return elementary.power(x, np.full_like(x, exponent))
    result = x
    for _ in range(int(abs(exponent)) - 1):
        result = result * x
    return result if exponent > 0 else 1 / result


def _sine(x: Array, quarter_turns: int) -> Array:
    return elementary.sine_of_turns(x.astype(np.float64) / math.tau + quarter_turns / 4)


def _erf(x: Array) -> Array:
    result: Array = np.sign(x) * (1 - 2 * normal_tail(np.abs(x) * math.sqrt(2))[0])
    return result


def _gelu_gate(x: Array) -> Array:
    return sigmoid((x * x * (_GELU_SLOPE * _GELU_CUBIC) + _GELU_SLOPE) * x)


def _gelu(x: Array, approximate: str = "none") -> Any:
    if approximate == "tanh":
        return x * _gelu_gate(x)
    distance = np.abs(x)
    return (x + distance) * 0.5 - distance * normal_tail(distance)[0]


def _gelu_backward(grad: Array, x: Array, approximate: str = "none") -> Any:
    if approximate == "tanh":
        gate, slope = _gelu_gate(x), x * x * (3 * _GELU_SLOPE * _GELU_CUBIC) + _GELU_SLOPE
        return grad * gate * (x * (1 - gate) * slope + 1)
    distance = np.abs(x)
    tail, bell = normal_tail(distance)
    odd_part = distance * bell * (1 / math.sqrt(math.tau)) - tail + 0.5
    return grad * (np.copysign(odd_part, x) + 0.5)


def _silu_backward(grad: Array, x: Array) -> Any:
    gate = sigmoid(x)
    return grad * gate * (x * (1 - gate) + 1)


def _softplus(x: Array, beta: float = 1, threshold: float = 20) -> Array:
    return np.where(x * beta > threshold, x, log1p(exp(x * beta)) / beta)


def _softplus_backward(grad: Array, x: Array, beta: float, threshold: float) -> Array:
    return np.where(x * beta > threshold, grad, grad * sigmoid(x * beta))


def _elu(x: Array, alpha: float = 1, scale: float = 1, input_scale: float = 1) -> Array:
    return np.where(x > 0, x * scale, expm1(x * input_scale) * (alpha * scale))


@KERNELS.on_arrays("elu_backward")
def _elu_backward(
    grad: Array, alpha: float, scale: float, input_scale: float, is_result: bool, saved: Array
) -> Array:
    def gradient(grad: Array, x: Array) -> Any:
        below = x + alpha * scale if is_result else exp(x * input_scale) * (alpha * scale)
        return np.where(x > 0, grad * scale, grad * below * input_scale)

    return blockwise(gradient, grad, saved)


_elementwise("exp", exp)
_elementwise("log", elementary.log)
_elementwise("log1p", log1p)
_elementwise("sqrt", sqrt)
_elementwise("rsqrt", partial(_power_of_scalar, exponent=-0.5))
_elementwise("pow.Tensor_Scalar", _power_of_scalar)
_elementwise("pow.Tensor_Tensor", elementary.power, 2)
_elementwise("pow.Scalar", elementary.power, 2)
_elementwise("sin", partial(_sine, quarter_turns=0))
_elementwise("cos", partial(_sine, quarter_turns=1))
_elementwise("erf", _erf)
_elementwise("tanh", tanh)
_elementwise("tanh_backward", lambda grad, y: grad * (1 - y * y), 2)
_elementwise("sigmoid", sigmoid)
_elementwise("sigmoid_backward", lambda grad, y: grad * (1 - y) * y, 2)
_elementwise("gelu", _gelu)
_elementwise("gelu_backward", _gelu_backward, 2)
_elementwise("silu", lambda x: x * sigmoid(x))
_elementwise("silu_backward", _silu_backward, 2)
_elementwise("softplus", _softplus)
_elementwise("softplus_backward", _softplus_backward, 2)
_elementwise("elu", _elu)
_elementwise(
    "hardtanh_backward", lambda grad, x, low, high: np.where((x > low) & (x < high), grad, 0), 2
)
