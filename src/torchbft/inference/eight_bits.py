"""A copy of a model with 8-bit weights, which is fast and almost right, and so makes good drafts.

Shapes: O outputs, I inputs, R rows.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from torchbft.inference.tensor_parallel.sharding import (
    StoredLinear,
    device_of,
    is_transposed,
    shallow_copy,
)
from torchbft.pytorch.devices import device_memory

MEMORY_SHARE = 0.25
"""The copy is not made if it would take more of its device's memory."""

FEW_ROWS = 16
"""For more rows, it is faster to restore the weight and multiply in float32."""

LANES = 16
"""torch's 8-bit product reads so many inputs at a time, and does not handle a remainder."""


class EightBitLinear(nn.Module):
    """A linear layer with one scale per output."""

    def __init__(self, weight_OI: Tensor, bias_O: Tensor | None) -> None:
        super().__init__()
        self._scales_O = weight_OI.abs().amax(1).float().clamp(min=1e-30) / 127
        self._codes_OI = (weight_OI / self._scales_O[:, None]).round_().to(torch.int8).contiguous()
        self._bias_O, self._ones_O = bias_O, torch.ones_like(self._scales_O, dtype=torch.bfloat16)

    @property
    def weight(self) -> Tensor:
        """A stand-in without memory, for models that read its dtype, device or shape."""
        return self._scales_O[:, None].expand_as(self._codes_OI)

    def forward(self, x: Tensor) -> Tensor:
        """Return x·Wᵀ + b."""
        x_RI = x.reshape(-1, x.shape[-1])
        if len(x_RI) > FEW_ROWS or x_RI.shape[1] % LANES:
            y_RO = nn.functional.linear(x_RI, self._codes_OI.float()).mul_(self._scales_O)
        else:
            x_RI = x_RI.bfloat16().contiguous()  # with float32, it is not vectorized
            y_RO = torch._weight_int8pack_mm(x_RI, self._codes_OI, self._ones_O) * self._scales_O
        y_RO = y_RO if self._bias_O is None else y_RO.add_(self._bias_O)
        return y_RO.view(*x.shape[:-1], -1)


@torch.no_grad()
def eight_bit_copy(model: nn.Module) -> Any:
    """Return the model with 8-bit linear layers and its other tensors, or None if too large."""
    layers: dict[str, Any] = {
        name: layer
        for name, layer in model.named_modules()
        if type(layer) in (nn.Linear, StoredLinear) or is_transposed(layer)
    }
    memory = min((map(device_memory, {*map(device_of, layers.values())})), default=0)
    if sum(layer.weight.numel() for layer in layers.values()) > MEMORY_SHARE * memory:
        return None
    copied = shallow_copy(model)
    for name, layer in layers.items():
        weight_OI = layer.weight.t() if is_transposed(layer) else layer.weight
        copied.set_submodule(name, EightBitLinear(weight_OI.to(device_of(layer)), layer.bias))
    return copied
