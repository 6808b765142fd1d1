"""Compute in float32 with weights that stay in half precision.

Rounding every intermediate value to bfloat16 moves a logit by up to 1, so that most tokens are
ties. Storing only the weights that way adds no rounding, and saves as much memory.

Shapes: O outputs, I inputs.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils import parametrize

from torchbft.tensors import kernels

HALF = (torch.bfloat16, torch.float16)

KERNEL_ROWS = 48
"""For more rows, it is faster to widen the weight and leave the product to torch."""


def widened_linear(x: Tensor, weight_OI: Tensor, bias_O: Tensor | None) -> Tensor:
    """Return x·Wᵀ + b in float32, for a weight of any floating-point dtype."""
    is_few = weight_OI.dtype is torch.bfloat16 and x.numel() <= KERNEL_ROWS * x.shape[-1]
    found = kernels.kernels_for(x) if is_few and not x.requires_grad else None
    if found is None or (y := found.linear(x, weight_OI)) is None:
        return nn.functional.linear(x, weight_OI.float(), bias_O)
    return y if bias_O is None else y.add_(bias_O)


def held_weight(weight_OI: Tensor, device: torch.device) -> Tensor:
    """Copy a weight to a device, as float32 unless a kernel can read it as it is."""
    has_kernel = kernels.kernels_for(torch.empty(0, device=device)) is not None
    is_small = has_kernel and weight_OI.is_contiguous() and weight_OI.dtype is torch.bfloat16
    return weight_OI.to(device, weight_OI.dtype if is_small else torch.float32, copy=True)


class _Widened(nn.Module):
    def forward(self, weight: Tensor) -> Tensor:
        return weight.float()


def widen_quantized_(model: nn.Module) -> None:
    """Make the 4-bit layers of bitsandbytes compute in float32, whatever their checkpoint says."""
    for layer in (layer for layer in model.modules() if hasattr(layer, "compute_type_is_set")):
        vars(layer).update(compute_dtype=torch.float32, compute_type_is_set=True)


def widen_(model: nn.Module) -> None:
    """Make a model compute in float32. Its parameters do not change, and may be shared."""
    widen_quantized_(model)
    for layer in [*model.modules()]:
        for name, buffer in [*layer.named_buffers(recurse=False)]:
            setattr(layer, name, buffer.float() if buffer.dtype in HALF else buffer)
        own = layer.named_parameters(recurse=False)
        halves = {name: weight for name, weight in own if weight.dtype in HALF}
        if isinstance(layer, nn.Embedding):  # only some of its rows are read
            layer.register_forward_hook(_widen_output)
            continue
        if type(layer) is nn.Linear and "weight" in halves:
            bias_O = None if layer.bias is None else layer.bias.detach().float()
            weight_OI = halves["weight"].detach()
            layer.forward = partial(widened_linear, weight_OI=weight_OI, bias_O=bias_O)  # type: ignore[method-assign]
        for name in halves:
            parametrize.register_parametrization(layer, name, _Widened(), unsafe=True)


def _widen_output(layer: nn.Module, inputs: Any, output: Tensor) -> Tensor:
    return output.float()
