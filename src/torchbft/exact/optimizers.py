"""Reproducible steps for SGD, Adam and AdamW.

torch's own steps fuse multiplications with additions, misround square roots and call the C
library's ``pow``. These follow the same formulas and keep the same ``optimizer.state``.
"""

from __future__ import annotations

from collections.abc import Callable
from types import MethodType
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.autograd.graph import increment_version
from torch.optim import SGD, Adam, AdamW, Optimizer
from torch.utils._mode_utils import no_dispatch

from torchbft.exact.mode import require_arithmetic
from torchbft.exact.table import to_array
from torchbft.primitives.errors import ConfigError
from torchbft.tensors.exact import Array, sqrt

_Options = dict[str, Any]


def check_optimizer(optimizer: Optimizer) -> None:
    """Raise ConfigError unless ``replace_step`` supports the optimizer."""
    name = type(optimizer).__name__
    if type(optimizer) in (SGD, Adam, AdamW):
        if not any(group.get("differentiable") for group in optimizer.param_groups):
            return
        name += " with differentiable=True"
    raise ConfigError(
        f"exact arithmetic does not support the optimizer {name}",
        where="exact.convert",
        hint="use torch.optim.SGD, Adam or AdamW",
        code="inexact-optimizer",
    )


def replace_step(optimizer: Optimizer) -> None:
    """Make ``optimizer.step`` reproducible, keeping its hooks."""
    with_hooks = Optimizer.profile_hook_step(_step)

    def step(self: Optimizer, *args: Any, **kwargs: Any) -> Any:
        require_arithmetic("the step of a converted optimizer")
        vars(self)["_opt_called"] = True
        return with_hooks(self, *args, **kwargs)

    # With _opt_called, this replaces the wrapper through which a scheduler checks the call order.
    if hasattr(optimizer.step, "_wrapped_by_lr_sched"):
        vars(step)["_wrapped_by_lr_sched"] = True
    vars(optimizer)["step"] = MethodType(step, optimizer)


def _step(optimizer: Optimizer, closure: Callable[[], Any] | None = None) -> Any:
    loss = None
    if closure is not None:
        with torch.enable_grad():
            loss = closure()
    with no_dispatch(), np.errstate(all="ignore"):
        for group in optimizer.param_groups:
            options = {key: _to_float32(value) for key, value in group.items() if key != "params"}
            if isinstance(optimizer, AdamW):
                options["decoupled_weight_decay"] = True
            for parameter in group["params"]:
                if parameter.grad is not None:
                    _update(optimizer, parameter, parameter.grad, options)
    return loss


def _to_float32(option: Any) -> Any:
    """Round away the last bits of a scheduled value, which depend on the C library's ``cos``."""
    if isinstance(option, tuple | list):
        return [_to_float32(item) for item in option]
    return float(np.float32(float(option))) if isinstance(option, float | Tensor) else option


def _vector(tensor: Tensor) -> Array:
    """A view with at least one dimension, on which NumPy 1 computes in float32 as NumPy 2 does."""
    return to_array(tensor)[None]


def _update(optimizer: Optimizer, parameter: Tensor, gradient: Tensor, options: _Options) -> None:
    weights, grad = _vector(parameter), _vector(gradient)
    if options["maximize"]:
        grad = -grad
    if options["weight_decay"] and options.get("decoupled_weight_decay"):
        weights *= 1 - options["lr"] * options["weight_decay"]
    elif options["weight_decay"]:
        grad = grad + weights * options["weight_decay"]
    if not isinstance(optimizer, SGD):
        weights -= _adam_change(grad, optimizer.state[parameter], options)
    elif options["momentum"]:
        weights -= _momentum_direction(grad, optimizer.state[parameter], options) * options["lr"]
    else:
        weights -= grad * options["lr"]
    increment_version(parameter)
    if np.isnan(weights.max(initial=0)):  # the sign and payload of a NaN depend on the CPU
        for values in (weights, *map(_vector, optimizer.state.get(parameter, {}).values())):
            values[np.isnan(values)] = np.nan


def _momentum_direction(grad: Array, state: dict[str, Any], options: _Options) -> Any:
    if state.get("momentum_buffer") is None:
        state["momentum_buffer"] = torch.tensor(grad[0])
        velocity = grad
    else:
        velocity = _vector(state["momentum_buffer"])
        velocity *= options["momentum"]
        velocity += grad * (1 - options["dampening"])
    return grad + velocity * options["momentum"] if options["nesterov"] else velocity


def _adam_change(grad: Array, state: dict[str, Any], options: _Options) -> Any:
    if not state:
        state["step"] = torch.zeros((), dtype=torch.float32)
        for key in ("exp_avg", "exp_avg_sq", "max_exp_avg_sq")[: 3 if options["amsgrad"] else 2]:
            state[key] = torch.zeros(grad.shape[1:], dtype=torch.float32)
    count, mean, square = (_vector(state[key]) for key in ("step", "exp_avg", "exp_avg_sq"))
    beta1, beta2 = options["betas"]
    count += 1
    mean *= beta1
    mean += grad * (1 - beta1)
    square *= beta2
    square += grad * grad * (1 - beta2)
    if options["amsgrad"]:
        largest = _vector(state["max_exp_avg_sq"])
        square = np.maximum(largest, square, out=largest)
    step = int(count[0])
    denominator = sqrt(square / (1 - _integer_power(beta2, step))) + options["eps"]
    return mean / denominator * (options["lr"] / (1 - _integer_power(beta1, step)))


def _integer_power(base: float, exponent: int) -> float:
    result = 1.0
    for bit in f"{exponent:b}":
        result = result * result * (base if bit == "1" else 1)
    return result
