"""Corruptions of a partial matmul result, for testing tensor-parallel inference.

Each function takes an honest floating-point partial result (..., D) and returns an incorrect one of
the same shape. The input is not modified.

Example:
    >>> import torch
    >>> scaled(torch.ones(2), size=0.5)
    tensor([1.5000, 1.5000])
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor


def one_element(part: Tensor, size: float = 0.01) -> Tensor:
    """Return a copy in which one element is changed.

    Args:
        part: The honest partial result.
        size: The error, as a fraction of the root mean square of ``part``.
    """
    forged = part.clone()
    forged.view(-1)[part.numel() // 2] += size * part.square().mean().sqrt()
    return forged


def noise(part: Tensor, size: float = 0.01) -> Tensor:
    """Return a copy with Gaussian noise added to every element.

    Args:
        part: The honest partial result.
        size: The noise's standard deviation, as a fraction of the root mean square of ``part``.
    """
    generator = torch.Generator().manual_seed(part.numel())
    error = torch.randn(part.shape, generator=generator, dtype=part.dtype)
    return part + size * part.square().mean().sqrt() * error


def scaled(part: Tensor, size: float = 0.01) -> Tensor:
    """Return a copy with the right direction and a larger norm.

    Args:
        part: The honest partial result.
        size: The relative increase of the norm.
    """
    return part * (1 + size)


def swapped(part: Tensor) -> Tensor:
    """Return the rows in reverse order, so that each token gets another token's result.

    Args:
        part: The honest partial result.
    """
    return part.flip(0) if part.dim() == 1 else part.flip(-2)


def not_a_number(part: Tensor) -> Tensor:
    """Return a copy whose first element is NaN.

    Args:
        part: The honest partial result.
    """
    forged = part.clone()
    forged.view(-1)[0] = float("nan")
    return forged


PARTS: dict[str, Callable[[Tensor], Tensor]] = {
    attack.__name__: attack for attack in (one_element, noise, scaled, swapped, not_a_number)
}


def one_ulp(part: Tensor) -> Tensor:
    """Return a copy whose largest element is off by one unit in the last place.

    Honest floating-point results differ by as much, so only the exact (fixed-point) check detects
    this.

    Args:
        part: The honest partial result.
    """
    forged = part.clone()
    flat = forged.view(-1)
    index = int(flat.abs().argmax())
    flat[index] = torch.nextafter(flat[index], torch.full_like(flat[index], float("inf")))
    return forged
