"""Make a carry small, from format version 3 on.

A carry is rounded to bfloat16, and its member continues from the rounded values.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

import torch
from torch import Tensor

from torchbft.features.audit.trainer.snapshots import (
    ROUNDED,
    VECTORS,
    TensorSnapshot,
    kind_of,
    tensor_name,
)
from torchbft.primitives.digests import sha256
from torchbft.tensors.dtensors import local_values, with_local_values

BFLOAT16_LOSS = 2.0**-9
"""The relative error of rounding to bfloat16."""

_DROPPED_BITS = 16
_GOLDEN = 40503
"""2^16 divided by the golden ratio. Its multiples cover the 16 dropped bits evenly."""


def shrink(carry: TensorSnapshot, parameters: Mapping[str, Tensor], round: int) -> TensorSnapshot:
    """Return a copy in which float32 state with a value for each weight is bfloat16.

    The rounding threshold changes from round to round. With a fixed one, a slow average such as
    Adam's second moment would stop moving.
    """
    threshold = round * _GOLDEN % (1 << _DROPPED_BITS)
    small: TensorSnapshot = {}
    for name, tensor in carry.items():
        if tensor.dtype == torch.float32 and _has_value_per_weight(name, tensor, parameters):
            bits = local_values(tensor).contiguous().view(torch.int32) + threshold
            upper = bits.bitwise_right_shift_(_DROPPED_BITS).to(torch.int16)
            small[ROUNDED + name] = with_local_values(tensor, upper.view(torch.bfloat16))
        else:
            small[name] = tensor.detach().clone()
    return small


def _has_value_per_weight(name: str, tensor: Tensor, parameters: Mapping[str, Tensor]) -> bool:
    weight = parameters.get(tensor_name(name))
    if weight is None or weight.numel() <= 1:
        return False
    return kind_of(name) in VECTORS or tensor.shape == weight.shape


def expand(carry: TensorSnapshot) -> TensorSnapshot:
    """Return a carry with the names and types that it had before ``shrink``."""
    return {
        name.removeprefix(ROUNDED): tensor.float() if name.startswith(ROUNDED) else tensor
        for name, tensor in carry.items()
    }


def carry_root(digest: bytes, sketch: bytes) -> bytes:
    """Return what a trace root holds of a carry."""
    return sha256("audit/carry", digest, sketch) if sketch else digest


def drift(error: float, loss: float) -> float:
    """Return the relative difference of two vectors, given that of their quantised values.

    A difference d moves about d / q of the values to the next level, which is q away. So it becomes
    d + 2·sqrt(d·loss), where ``loss`` is the quantiser's relative error.
    """
    if not loss:
        return error
    return (math.sqrt(loss + error) - math.sqrt(loss)) ** 2
