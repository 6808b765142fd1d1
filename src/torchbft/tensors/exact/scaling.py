"""Round floats to a power-of-two grid, on which sums are exact.

If all terms are integer multiples of one step and every partial sum stays below 2^53 steps, a
float64 sum is exact. It is then the same for every summation order, SIMD width and BLAS library
(Ozaki et al. 2012 use the same fact). Steps are derived from a float's bit pattern, because log and
exp differ between SIMD widths. Adding and then subtracting 1.5·2^52 steps (1.5·2^23 in float32)
rounds to the nearest step, ties to even, using only two correctly rounded additions.

Everything here runs on the CPU. Small operands are NumPy arrays, whose call overhead is a third of
torch's.

Shape suffixes: N rows, B columns of one block.
"""

from __future__ import annotations

import math
import sys
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from torchbft.primitives.errors import MisuseError

Array = NDArray[Any]
Float64s = NDArray[np.float64]

QUANTISED_BITS = 20
"""|q| <= 2^20, so that a product is at most 2^40."""
BLOCK_COLUMNS = 4096
"""2^12 products of at most 2^40 sum to at most 2^52, which is exact in any order."""
MAX_MAGNITUDE = 2.0**480
"""Largest allowed |x|, so that a sum of 2^40 squares cannot overflow float64. Only float64 inputs
can exceed it."""
LARGEST_SINGLE = 2.0**100
"""Float32 values this large are quantised in float64, because 1.5·2^23 steps could overflow."""


MIN_EXPONENT = -900
"""Smallest exponent that ``units`` uses, so that a unit never underflows to zero."""


class _FloatBits(NamedTuple):
    """The bit layout of a float dtype."""

    integer: type[np.signedinteger[Any]]
    mantissa_bits: int
    min_field: int
    """Smaller exponent fields are clamped to this one."""


_FLOAT_BITS = {
    np.dtype(np.float32): _FloatBits(np.int32, 23, 1),
    # Clamped to 2^-400, so that a product of two steps is normal. No float32 is that small.
    np.dtype(np.float64): _FloatBits(np.int64, 52, 1023 - 400),
}


def refuse_flushed_subnormals(where: str) -> None:
    """Check that this thread does not flush subnormals to zero.

    ``torch.set_flush_denormal`` enables that mode, and so does importing some libraries. It also
    applies to Python floats, which is how it is detected.

    Args:
        where: The operation to name in the error.

    Raises:
        MisuseError: Subnormals are flushed.
    """
    if sys.float_info.min * 0.5 == 0.0:
        raise MisuseError(
            "this thread flushes subnormals to zero, so its results would differ from other peers'",
            where=where,
            code="flushed-subnormals",
            hint="call torch.set_flush_denormal(False), or find the library built with -ffast-math",
        )


def all_finite(values: Tensor) -> bool:
    """Return whether a tensor of any float dtype contains neither NaN nor Inf."""
    if math.isfinite(float(values.detach().sum())):  # three times faster, but may overflow
        return True
    if values.device.type == "cpu" and values.dtype != torch.bfloat16:
        return bool(np.isfinite(values.detach().numpy()).all())  # 30 times faster than torch
    return bool(torch.isfinite(values).all())


def rounder(magnitude: Array, bits: int) -> Array:
    """Return the constant that rounds to a grid on which ``magnitude`` is at most 2^bits steps.

    The step is 2^(e+1−bits), where 2^e <= magnitude < 2^(e+1). The constant is 1.5·2^m steps, with
    m = 23 for float32 and m = 52 for float64. It must not overflow, and ``bits`` must be less than
    m.
    """
    format_ = _FLOAT_BITS[magnitude.dtype]
    field = np.maximum(magnitude.view(format_.integer) >> format_.mantissa_bits, format_.min_field)
    power: Array = (field + (1 + format_.mantissa_bits - bits)) << format_.mantissa_bits
    rounders: Array = power.view(magnitude.dtype) * magnitude.dtype.type(1.5)
    return rounders


def to_grid_(values: Array, rounders: Array) -> Tensor:
    """Round ``values`` in place with broadcast ``rounder`` constants, and return a tensor view."""
    # torch adds a scalar to a row three times faster than NumPy
    rounded = torch.from_numpy(values)
    broadcast = torch.from_numpy(rounders)
    return rounded.add_(broadcast).sub_(broadcast)


def quantise_(blocks: Array, largest: Array | None = None) -> Tensor:
    """Round each row in place to its own grid of at most 2^20 steps.

    A separate grid keeps a spike in one row from coarsening the others. The error of a value is at
    most 2^-20 of the largest magnitude in its row.

    Args:
        blocks: An array (..., B) of float64, or of float32 below ``LARGEST_SINGLE``.
        largest: The largest magnitude of each row, if already known.

    Returns:
        A tensor view of ``blocks``.
    """
    largest = magnitude(blocks, -1) if largest is None else largest
    return to_grid_(blocks, rounder(largest, QUANTISED_BITS)[..., None])


def units(matrices: Float64s, bits: int) -> Float64s:
    """Return a power-of-two grid step for each matrix.

    Args:
        matrices: An array (..., M, N).
        bits: Each matrix's largest magnitude becomes between 2^(bits−1) and 2^bits steps.

    Returns:
        The steps, of shape (..., 1, 1). A zero matrix gets 2^-bits.
    """
    _, exponents = np.frexp(np.abs(matrices).max(axis=(-2, -1), keepdims=True))
    found: Float64s = np.ldexp(1.0, np.maximum(exponents, MIN_EXPONENT) - bits)
    return found


def magnitude(block: Array, axis: int) -> Array:
    """Return the largest |x| along ``axis``, never −0. A maximum does not depend on order."""
    largest: Array = np.maximum(block.max(axis), -block.min(axis))
    return np.abs(largest)
