"""Elementary functions built from correctly rounded operations.

Math libraries choose their algorithm by CPU, so their last bits differ. These functions use only
addition, multiplication, division and bit manipulation, each in a NumPy call of its own, which no
compiler can fuse into an FMA. Arrays must have at least one dimension, because NumPy 1 promotes
scalars to float64.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import numpy as np

from torchbft.tensors.exact import Array, spans

_BLOCK = 1 << 15
"""Values per block of ``blockwise``, so that a function's temporaries stay in the L2 cache."""

_LN2, _LOG2_E = 0.6931471805599453, 1.4426950408889634
_LN2_HEAD = 355 / 512
"""So short that its product with any exponent is exact in float32."""
_EXPONENT_ROUNDER = 1.5 * (1 << 23) + 127
"""Adding it rounds to an integer, and leaves that integer's biased exponent in the low bits."""

_EXPM1_SERIES = [1 / math.factorial(n) for n in range(1, 8)]
_ATANH_SERIES = [1 / n for n in range(1, 17, 2)]
_SINE_SERIES = [(-1) ** n / math.factorial(2 * n + 1) for n in range(9)]
_ERFC_SCALE = 0.3275911
_ERFC_SERIES = [0.254829592, -0.284496736, 1.421413741, -1.453152027, 1.061405429]
"""Abramowitz and Stegun, formula 7.1.26. The absolute error is at most 1.5e-7."""


def blockwise(function: Callable[..., Array], *arrays: Array) -> Array:
    """Apply an elementwise function to float32 vectors cut from the broadcast arrays."""
    if any(array.shape != arrays[0].shape for array in arrays):
        arrays = tuple(np.broadcast_arrays(*arrays))
    vectors = [array.astype(np.float32, copy=False).reshape(-1) for array in arrays]
    result = np.empty(arrays[0].size, np.float32)
    for span in spans(result.size, _BLOCK):
        result[span] = function(*(vector[span] for vector in vectors))
    return result.reshape(arrays[0].shape)


def _polynomial(x: Array, coefficients: Sequence[float]) -> Array:
    """Evaluate by Horner's rule. The constant term comes first."""
    result: Array = x * coefficients[-1]
    for coefficient in coefficients[-2:0:-1]:
        result += coefficient
        result *= x
    result += coefficients[0]
    return result


def _split_exp(x: Array) -> tuple[Array, Array]:
    """Return (m, p), where p is a power of two and exp(x) = (1 + m)·p."""
    rest = x.clip(np.float32(-88), np.float32(89))
    shifted = rest * _LOG2_E
    shifted += _EXPONENT_ROUNDER
    exponent = shifted - _EXPONENT_ROUNDER
    rest -= exponent * _LN2_HEAD
    exponent *= _LN2 - _LN2_HEAD
    rest -= exponent
    fraction = _polynomial(rest, _EXPM1_SERIES)
    fraction *= rest
    return fraction, (shifted.view(np.int32) << 23).view(np.float32)


def exp(x: Array) -> Array:
    """Return eˣ for float32. The result is 0 below −87.7, and infinite above 88.4."""
    result, power_of_two = _split_exp(x)
    result += 1
    result *= power_of_two
    return result


def expm1(x: Array) -> Array:
    """Return eˣ − 1 for float32 x <= 0, without cancellation."""
    result, power_of_two = _split_exp(x)
    result *= power_of_two
    result += power_of_two - 1
    return result


def log(x: Array) -> Array:
    """Return the natural logarithm in float64, with a relative error below 1e-12."""
    mantissa, exponent = np.frexp(x.astype(np.float64))
    is_low = mantissa < math.sqrt(0.5)
    mantissa += mantissa * is_low
    ratio = (mantissa - 1) / (mantissa + 1)
    result: Array = _polynomial(ratio * ratio, _ATANH_SERIES) * (ratio + ratio)
    result += (exponent - is_low) * _LN2
    is_regular = (x > 0) & (x < np.inf)
    if not is_regular.all():
        result = np.where(is_regular, result, np.select([x == 0, x > 0], [-np.inf, np.inf], np.nan))
    return result


def log1p(x: Array) -> Array:
    """Return log(1 + x) in float64."""
    return np.where(np.abs(x) < 1e-8, x, log(x.astype(np.float64) + 1))


def power(base: Array, exponent: Array) -> Array:
    """Return ``base ** exponent`` for float32, with the special cases of C's ``pow``."""
    logarithm = np.clip(log(np.abs(base)) * exponent, -200, 200)
    twos = np.rint(np.nan_to_num(logarithm) * _LOG2_E)
    result = np.ldexp(exp((logarithm - twos * _LN2).astype(np.float32)), twos.astype(np.int32))
    is_integer = np.rint(exponent) == exponent
    is_odd = is_integer & (np.rint(exponent / 2) != exponent / 2)
    result = np.where(is_odd, np.copysign(result, base), result)
    result = np.where((base < 0) & ~is_integer, np.nan, result)
    powers: Array = np.where((exponent == 0) | (base == 1), 1, result)
    return powers


def sine_of_turns(turns: Array) -> Array:
    """Return sin(2π·turns) for float64."""
    turns = turns - np.rint(turns)
    angle = np.where(np.abs(turns) > 0.25, np.copysign(0.5, turns) - turns, turns) * math.tau
    result: Array = _polynomial(angle * angle, _SINE_SERIES) * angle
    return result


def tanh(x: Array) -> Array:
    """Return the hyperbolic tangent for float32."""
    decay = expm1(np.abs(x) * -2)
    result: Array = np.copysign(decay / (decay + 2), x)
    return result


def sigmoid(x: Array) -> Array:
    """Return the logistic function for float32."""
    return 1 / (exp(-x) + 1)


def normal_tail(distance: Array) -> tuple[Array, Array]:
    """Return P(Z > distance) for a standard normal Z, and exp(−distance²/2), for distance >= 0."""
    bell = exp(distance * distance * -0.5)
    t = 1 / (distance * (_ERFC_SCALE * math.sqrt(0.5)) + 1)
    tail = _polynomial(t, [coefficient / 2 for coefficient in _ERFC_SERIES])
    tail *= t
    tail *= bell
    return tail, bell
