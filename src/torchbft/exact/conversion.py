"""Check a model and its optimizer, and tie them to exact arithmetic."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial, update_wrapper
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from torchbft.exact.mode import arithmetic, require_arithmetic
from torchbft.exact.optimizers import check_optimizer, replace_step
from torchbft.exact.table import tensor_error
from torchbft.primitives.errors import ConfigError

_LAYERS = """
    Module ModuleDict ModuleList ParameterDict ParameterList Sequential Identity Flatten Unflatten
    Linear NonDynamicallyQuantizableLinear Embedding LayerNorm RMSNorm
    MultiheadAttention Transformer TransformerDecoder TransformerDecoderLayer TransformerEncoder
    TransformerEncoderLayer
    Conv1d Conv2d Conv3d ConvTranspose1d ConvTranspose2d ConvTranspose3d ZeroPad1d ZeroPad2d
    AdaptiveAvgPool1d AdaptiveAvgPool2d AdaptiveMaxPool1d AdaptiveMaxPool2d AvgPool1d AvgPool2d
    MaxPool1d MaxPool2d
    ELU GELU Hardtanh LeakyReLU LogSoftmax ReLU ReLU6 SELU Sigmoid SiLU Softmax Softplus Tanh
    Dropout Dropout1d Dropout2d CrossEntropyLoss L1Loss MSELoss NLLLoss
"""
LAYERS = frozenset(_LAYERS.split())
"""The supported classes of ``torch.nn``. Other modules are checked operator by operator."""


def convert(model: nn.Module, optimizer: Optimizer | None = None) -> None:
    """Convert a model and its optimizer to exact arithmetic, in place.

    Their classes, parameters and state dicts stay as they are. From then on the model can be
    trained only inside ``arithmetic``. Without gradients it enters ``arithmetic`` by itself.
    Converting again is harmless.

    Args:
        model: A float32 model on the CPU.
        optimizer: Its ``SGD``, ``Adam`` or ``AdamW``.

    Raises:
        ConfigError: A layer, a parameter or the optimizer is not supported. Nothing was changed.
            An unsupported call in a ``forward`` method is reported when it runs.

    Example:
        >>> import torch
        >>> from torchbft import exact
        >>> model = torch.nn.Linear(4, 2)
        >>> optimizer = torch.optim.AdamW(model.parameters())
        >>> exact.convert(model, optimizer)
        >>> with exact.arithmetic():
        ...     model(torch.ones(8, 4)).square().mean().backward()
        ...     optimizer.step()
    """
    for name, module in model.named_modules():
        _check_layer(module, name or "model")
    for name, parameter in model.named_parameters():
        if parameter.dtype != torch.float32 or not parameter.is_cpu:
            raise tensor_error(parameter, name)
    if optimizer is not None:
        check_optimizer(optimizer)
        replace_step(optimizer)
    if not is_converted(model):
        model.forward = update_wrapper(partial(_forward, model.forward), model.forward)
    for parameter in model.parameters():
        hooks = parameter._backward_hooks or {}
        if parameter.requires_grad and _check_backward not in hooks.values():
            parameter.register_hook(_check_backward)  # type: ignore[no-untyped-call]


def is_converted(model: nn.Module) -> bool:
    """Return whether ``convert`` was applied to a model.

    Args:
        model: Any model.
    """
    return getattr(model.forward, "func", None) is _forward


def _check_layer(module: nn.Module, name: str) -> None:
    layer = next(base for base in type(module).__mro__ if base.__module__.startswith("torch."))
    if layer.__name__ not in LAYERS:
        raise ConfigError(
            f"exact arithmetic does not support the layer {layer.__name__}",
            where=f"model.{name}" if name[:1].isdigit() else name,
            hint="replace it with a layer in torchbft.exact.conversion.LAYERS, such as LayerNorm",
            code="inexact-layer",
        )


def _forward(forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    if torch.is_grad_enabled():
        require_arithmetic("the forward pass of a converted model")
    with arithmetic():
        return forward(*args, **kwargs)


def _check_backward(_: Tensor) -> None:
    require_arithmetic("the backward pass of a converted model")
