"""Treat the frozen weights of torchao and bitsandbytes as plain tensors, importing neither."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn

from torchbft.tensors.dtensors import is_dtensor


def is_packed(tensor: object) -> bool:
    """Return whether a tensor is a frozen weight of bitsandbytes, whose scales are attributes."""
    has_scales = hasattr(tensor, "quant_state") or hasattr(tensor, "SCB")
    return has_scales and not getattr(tensor, "requires_grad", True)


def plain_parts(name: str, tensor: Any) -> Iterator[tuple[str, Tensor]]:
    """Yield a module's tensor, or views of those that hold its values if it is quantized.

    The parts have the names that torchao gives them in a safetensors file.
    """
    if type(tensor) in (Tensor, nn.Parameter) or tensor.requires_grad or is_dtensor(tensor):
        yield name, tensor
    elif hasattr(tensor, "__tensor_flatten__"):
        for attribute in tensor.__tensor_flatten__()[0]:
            for key, part in plain_parts(f"_{name}_{attribute}", getattr(tensor, attribute)):
                is_float8 = part.is_floating_point() and part.element_size() == 1
                yield key, nn.Parameter(part.view(torch.uint8) if is_float8 else part, False)
    elif getattr(tensor, "quant_state", None) is not None and tensor.is_floating_point():
        yield name, nn.Parameter(tensor.data.view(torch.uint8), False)  # codes can look like NaN
    else:
        yield name, tensor


def keep_layout_(model: nn.Module) -> None:
    """Stop the layers of bitsandbytes from changing their tensors in a forward pass.

    They cast the bias in place, and on some CPUs an evaluation repacks the weight with a loss.
    """
    for module in model.modules():
        own = dict(module.named_parameters(recurse=False))
        if is_packed(own.get("weight")):
            vars(module)["support_avx512bf16_for_cpu"] = False
            is_hooked = _cast_bias in module._forward_pre_hooks.values()
            if "bias" in own and not is_hooked:
                module.register_forward_pre_hook(_cast_bias)
                module.register_forward_hook(_restore_bias, always_call=True)


def _cast_bias(module: Any, inputs: tuple[Tensor, ...]) -> None:
    vars(module)["bias"] = module.bias.to(inputs[0].dtype)  # hides the parameter


def _restore_bias(module: nn.Module, *_: object) -> None:
    vars(module).pop("bias", None)
