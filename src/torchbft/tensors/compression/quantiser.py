"""Quantisers, which convert float32 values to integer codes and back.

They use only integer operations and single IEEE 754 operations, so they are bitwise reproducible.
Code 0 always means +0. Encoding never fails: a value that cannot be represented gets a code that
decodes to NaN or Inf, which the receiver rejects. Re-encoding a decoded value gives the same code,
which makes payloads canonical.

Shape suffixes: R rows (blocks that share a scale), W values per row.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

import numpy as np
import torch
from torch import Tensor

_SIGN = -(1 << 31)
_EXPONENT = 0x7F800000
_NAN = 0x7FC0


@dataclass(frozen=True)
class Codes:
    """Integer codes (R, W) and one uint8 scale per row. ``scales_R`` is empty if unscaled."""

    codes_RW: Tensor
    scales_R: Tensor


class Quantiser(Protocol):
    """A number format for payloads."""

    @property
    def name(self) -> str:
        """The format's name in a codec name."""

    @property
    def ident(self) -> int:
        """The format's number in the payload header."""

    @property
    def code_dtype(self) -> torch.dtype:
        """The integer dtype of the codes."""

    @property
    def row_width(self) -> int:
        """The number of values that share a scale in a dense section, or 0 without scales."""

    def codes(self, values_RW: Tensor) -> Codes:
        """Quantise float32 values."""

    def values(self, codes: Codes) -> Tensor:
        """Convert codes back to float32."""

    def codes_error(self, codes: Codes) -> str | None:
        """Return why ``codes`` could not have come from the encoder, or None."""


NO_SCALES = torch.zeros(0, dtype=torch.uint8)


class Float32:
    """The float32 bit pattern itself."""

    name = "float32"
    ident = 1
    code_dtype = torch.int32
    row_width = 0

    def codes(self, values_RW: Tensor) -> Codes:
        """Return the bit patterns, with −0 replaced by +0."""
        return Codes((values_RW + 0.0).view(torch.int32), NO_SCALES)  # −0 + 0 is +0

    def values(self, codes: Codes) -> Tensor:
        """Reinterpret the codes as float32."""
        return codes.codes_RW.view(torch.float32)

    def codes_error(self, codes: Codes) -> str | None:
        """Return an error if a code is −0, and None otherwise."""
        negative_zero = codes.codes_RW.numpy().min(initial=0) == _SIGN  # the smallest int32
        return "it stores a negative zero" if negative_zero else None


_NEGATIVE_ZERO = -(2**15)
"""bfloat16 −0 as an int16. It is forbidden, so that zero has a single code."""


class BFloat16:
    """The upper 16 bits of a float32, rounded to nearest, ties to even.

    The conversion uses integer arithmetic, because CPUs with bfloat16 instructions flush subnormals
    and others do not.
    """

    name = "bfloat16"
    ident = 2
    code_dtype = torch.int16
    row_width = 0

    def codes(self, values_RW: Tensor) -> Codes:
        """Round to bfloat16, with −0 replaced by +0."""
        bits_RW = values_RW.contiguous().view(torch.int32)
        # Only NaN patterns can overflow here, and they are replaced.
        rounded_RW = (bits_RW + (0x7FFF + ((bits_RW >> 16) & 1))) >> 16
        codes_RW = torch.where(values_RW.isnan(), _NAN, rounded_RW).to(torch.int16)
        codes_RW[codes_RW == _NEGATIVE_ZERO] = 0  # tiny negative values round to −0
        return Codes(codes_RW, NO_SCALES)

    def values(self, codes: Codes) -> Tensor:
        """Widen the codes to float32."""
        return (codes.codes_RW.to(torch.int32) << 16).view(torch.float32)

    def codes_error(self, codes: Codes) -> str | None:
        """Return an error if a code is −0, and None otherwise."""
        negative_zero = bool((codes.codes_RW == _NEGATIVE_ZERO).any())
        return "it stores a negative zero" if negative_zero else None


class Int8Blocks:
    """Symmetric int8 with one power-of-two scale per row: x ≈ q · 2^(s−126), |q| ≤ 127.

    s is the smallest byte for which no |q| exceeds 127, so the largest |q| of a row is between 64
    and 127 unless s = 0. A scale above 247 would overflow float32. The scale 255 marks a row that
    contained NaN, Inf or a magnitude above 2^128 − 2^120. Rounding is to nearest, ties to even.
    """

    name = "int8"
    ident = 3
    code_dtype = torch.int8
    row_width = 256

    LARGEST_SCALE = 247
    NON_FINITE = 255
    _BIAS = 126

    def codes(self, values_RW: Tensor) -> Codes:
        """Choose the scale of each row and round its values."""
        scales_R = self._scales(values_RW)
        usable_R = scales_R <= self.LARGEST_SCALE
        # The inverse scale 2^(126−s) is built from its bits: exact, and normal for every s ≤ 247.
        inverse_R = _power_of_two(self._BIAS - torch.where(usable_R, scales_R, 0))
        finite_RW = torch.where(usable_R[:, None], values_RW, 0.0)
        codes_RW = (finite_RW * inverse_R[:, None]).round().to(torch.int8)
        marked_R = torch.where(usable_R, scales_R, self.NON_FINITE)
        return Codes(codes_RW, marked_R.to(torch.uint8))

    def _scales(self, values_RW: Tensor) -> Tensor:
        magnitude_RW = values_RW.contiguous().view(torch.int32) & ~_SIGN
        largest_R = magnitude_RW.amax(dim=1)
        exponent_R = (largest_R >> 23) - 126
        # With x = m·2^e and 1/2 ≤ m < 1, m fits in seven bits unless it exceeds 127/128.
        above_R = (largest_R & 0x7FFFFF) > 0x7E0000
        scales_R = exponent_R - 7 + above_R.to(torch.int32) + self._BIAS
        return torch.where(largest_R >= _EXPONENT, self.NON_FINITE, scales_R.clamp(min=0))

    def values(self, codes: Codes) -> Tensor:
        """Multiply the codes by their scales. A row with an unusable scale becomes NaN."""
        scales_R = codes.scales_R.to(torch.int32)
        usable_R = scales_R <= self.LARGEST_SCALE
        scale_R = _power_of_two(torch.where(usable_R, scales_R, 0) - self._BIAS)
        scale_R = torch.where(usable_R, scale_R, torch.nan)
        return codes.codes_RW.to(torch.float32) * scale_R[:, None]

    def codes_error(self, codes: Codes) -> str | None:
        """Return an error if a code is −128 or a scale is not minimal, and None otherwise."""
        codes_RW = codes.codes_RW.numpy()
        scales_R = codes.scales_R.numpy()
        least_R = codes_RW.min(axis=1, initial=0)
        if (least_R == -128).any():
            return "it stores the int8 code -128"
        largest_R = np.maximum(codes_RW.max(axis=1, initial=0), -least_R)
        if ((largest_R < 64) & (scales_R > 0) & (scales_R != 255)).any():
            return "an int8 scale is larger than its block needs"
        return None


def _power_of_two(exponents: Tensor) -> Tensor:
    """Build 2^e as float32 from its bit pattern, for −126 ≤ e ≤ 127."""
    return ((exponents.to(torch.int32) + 127) << 23).view(torch.float32)


QUANTISERS: dict[str, Quantiser] = {q.name: q for q in (Float32(), BFloat16(), Int8Blocks())}
