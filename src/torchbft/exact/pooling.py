"""Adaptive average pooling that does not depend on the CPU's vector width.

For channels-last tensors, ATen divides the channels that fill a vector by the window's area. It
divides the remaining channels, like all channels of a contiguous tensor, by the height and then by
the width. Exact arithmetic defines the boundary between the two as that of x86-64.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from torchbft.exact.table import KernelTable

KERNELS = KernelTable()

_VECTOR_BYTES = 32
"""This kernel's width on x86-64, even with AVX-512. The widths on ARM, 16 and 32, divide it."""


@KERNELS.on_tensors("_adaptive_avg_pool2d", "_adaptive_avg_pool2d_backward")
def _adaptive_average(op: Any, *args: Any) -> Any:
    """Recompute the remaining channels with the contiguous kernel, which uses no vectors."""
    result = op(*args)
    remainder = result.shape[-3] % (_VECTOR_BYTES // result.element_size())
    if remainder and result.ndim == 4:
        tails = [
            x[:, -remainder:].clone(memory_format=torch.contiguous_format)
            if isinstance(x, Tensor)
            else x
            for x in args
        ]
        result[:, -remainder:] = op(*tails)
    return result
