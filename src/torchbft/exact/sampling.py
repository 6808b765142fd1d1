"""Random floats.

torch's integer stream is the same on every CPU, but its conversions to floats are not. Each call
here draws one seed from the torch generator, and expands it with PCG64, whose stream NumPy keeps
stable. So ``torch.manual_seed`` and ``generator=`` work as usual, but give other values.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from torchbft.exact.elementary import log, sine_of_turns
from torchbft.exact.table import KernelTable, to_array
from torchbft.tensors.exact import Array, sqrt

KERNELS = KernelTable()

_BITS = 24


def _unit_interval(shape: Sequence[int], generator: torch.Generator | None) -> Array:
    """Return float32 multiples of 2⁻²⁴ that are uniform in [0, 1), as a vector."""
    seed = int(torch.empty((), dtype=torch.int64).random_(generator=generator))
    count = math.prod(shape)
    words = np.random.PCG64(seed).random_raw((count + 1) // 2).view(np.uint32)[:count]
    values: Array = (words >> (32 - _BITS)).astype(np.float32) / np.float32(1 << _BITS)
    return values


def _like(x: Tensor, values: Array) -> Tensor:
    return torch.empty_like(x).copy_(torch.from_numpy(values).view(x.shape))


@KERNELS.on_tensors("uniform")
def _uniform(_: Any, x: Tensor, low: float = 0, high: float = 1, generator: Any = None) -> Tensor:
    return _like(x, _unit_interval(x.shape, generator) * (high - low) + low)


@KERNELS.on_tensors("normal_functional")
def _normal(_: Any, x: Tensor, mean: float = 0, std: float = 1, generator: Any = None) -> Tensor:
    """The Box–Muller transform."""
    radial, angular = _unit_interval((2, *x.shape), generator).astype(np.float64).reshape(2, -1)
    return _like(x, sqrt(log(1 - radial) * -2) * sine_of_turns(angular) * std + mean)


@KERNELS.on_tensors("bernoulli")
def _bernoulli(_: Any, x: Tensor, p: Tensor | float | None = None, generator: Any = None) -> Tensor:
    given = x if p is None else p
    chance = to_array(given.expand(x.shape)).reshape(-1) if isinstance(given, Tensor) else given
    if not np.all((chance >= 0) & (chance <= 1)):
        raise ValueError(f"probabilities must be between 0 and 1, got {given}")
    return _like(x, _unit_interval(x.shape, generator) < np.asarray(chance, np.float32))


@KERNELS.on_tensors("rand", "rand_like", "randn", "randn_like")
def _random_tensor(op: Any, like: Any, generator: Any = None, **options: Any) -> Tensor:
    x = (torch.empty_like if isinstance(like, Tensor) else torch.empty)(like, **options)
    draw = _normal if op.__name__.startswith("randn") else _uniform
    return draw(op, x, generator=generator)


@KERNELS.on_tensors("normal.float_float")
def _normal_tensor(
    op: Any, mean: float, std: float, shape: Any, generator: Any = None, **options: Any
) -> Tensor:
    return _normal(op, torch.empty(shape, **options), mean, std, generator)
