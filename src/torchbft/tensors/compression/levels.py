"""Quantise values to 1 or 2 bits, with one scale s per group of up to 256 values.

A value becomes ±s, or ±3s if it is *outer*. With 1 bit no value is outer. The scale is the least
squares fit to the chosen levels, so the error is smaller than the input, which error feedback needs
to converge. All sums are over integers, so the result is bitwise identical on every CPU.

Shape suffixes: M values, G groups, E = G + 1 group edges, B values of one block.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from torchbft.primitives.errors import DecodeError
from torchbft.tensors.exact import Array, spans
from torchbft.tensors.kernels import active
from torchbft.tensors.kernels.round import PayloadBits, Payloads
from torchbft.tensors.update import NON_FINITE_PARAMETERS

GROUP = 256
"""Values that share a scale. Groups do not span tensors, so a tensor's last one may be shorter."""
SMALLEST_MAGNITUDE = 27 << 23
"""2^-100 as float32 bits. A group of smaller values is sent as zeros and stays in the residual."""
NAN_SCALE = 0x7FC0
"""Marks an update with NaN or Inf, which receivers reject."""

_SMALLEST_SCALE, _LARGEST_SCALE, _INFINITE_SCALE = 0x0080, 0x7B80, 0x7F80
"""2^-126, 2^120 and Inf as bfloat16. The limit leaves room to rescale a group without overflow."""
_BLOCK_GROUPS = 256
"""Groups quantised at a time, so that the temporaries fit in a core's cache."""


def group_count(counts: Iterable[int]) -> int:
    """Return the number of groups for tensors that send ``counts`` values."""
    return sum(-(-count // GROUP) for count in counts)


def group_edges(counts: Iterable[int], width: int = GROUP) -> Array:
    """Return where each group of consecutive tensors starts, and then the total count."""
    starts = []
    total = 0
    for count in counts:
        starts.append(np.arange(total, total + count, width))
        total += count
    return np.concatenate([*starts, [total]])


def pack(flags_M: Array) -> Array:
    """Pack booleans into bytes, lowest bit first."""
    return np.packbits(flags_M, bitorder="little")


def unpack(packed: Array, start: int, stop: int) -> Array:
    """Return a run of packed bits as int8."""
    bits = np.unpackbits(packed[start >> 3 : (stop + 7) >> 3], bitorder="little")
    return bits[start & 7 : (start & 7) + stop - start].view(np.int8)


def _count_per_group(packed: Array, edges_E: Array) -> Array:
    """Return the number of set bits in each group."""
    if (kernels := active()) is not None:
        return kernels.round.count_per_group(packed, edges_E)
    counts_G = np.zeros(len(edges_E) - 1, np.int64)
    for span in spans(len(counts_G), _BLOCK_GROUPS):
        start = edges_E[span.start]
        stop = edges_E[span.stop]
        bits_B = unpack(packed, start, stop)
        counts_G[span] = np.add.reduceat(bits_B, edges_E[span] - start, dtype=np.int16)
    return counts_G


def _used_per_group(idle: Array | None, edges_E: Array) -> Array:
    """Return the number of values in each group that are not idle."""
    sizes_G = np.diff(edges_E)
    return sizes_G if idle is None else sizes_G - _count_per_group(idle, edges_E)


@dataclass(frozen=True, eq=False)
class Levels:
    """Quantised values.

    Attributes:
        edges_E: The result of ``group_edges``.
        codes_G: Each group's scale, as the uint16 bit pattern of a bfloat16.
        negative: One packed bit per value, set if it is negative.
        outer: One packed bit per value, set if its magnitude is three times the scale.
        idle: One packed bit per value, set if it lies in an idle row and so is zero. None if none
            does. It follows from the payload's marks.
    """

    edges_E: Array
    codes_G: Array
    negative: Array
    outer: Array
    idle: Array | None = None

    @property
    def count(self) -> int:
        """The number of values, M."""
        return int(self.edges_E[-1])

    @cached_property
    def has_outer(self) -> bool:
        """Whether any value is outer."""
        return bool(self.outer.any())

    def scales(self, groups: slice = slice(None)) -> Array:
        """Return the scale of some groups, by default all, as float32."""
        return (self.codes_G[groups].astype(np.uint32) << 16).view(np.float32)

    def outer_indices(self) -> Array:
        """Return the indices of the outer values."""
        return np.flatnonzero(unpack(self.outer, 0, self.count).view(np.bool_))

    def norms(self, groups: slice = slice(None)) -> Array:
        """Return the Euclidean norm of some groups as float64, as if no value were idle."""
        first, last, _ = groups.indices(len(self.codes_G))
        edges_E = self.edges_E[first : last + 1]
        squares_G = np.diff(edges_E) + 8 * _count_per_group(self.outer, edges_E)
        norms_G: Array = self.scales(groups) * np.sqrt(squares_G.astype(np.float64))
        return norms_G

    def values(self, scales_G: Array, span: slice | None = None) -> Array:
        """Return a run of the values, by default all, as float32 with the given float32 scales."""
        start, stop = (0, self.count) if span is None else (span.start, span.stop)
        if start == stop:
            return np.zeros(0, np.float32)
        first, last = self.edges_E.searchsorted((start + 1, stop))
        if (kernels := active()) is not None and 0 <= start < stop <= self.count:
            values_B = np.empty(stop - start, np.float32)
            bits = PayloadBits(self.negative, self.outer, self.idle)
            edges_E = np.ascontiguousarray(self.edges_E[first - 1 : last + 1], np.int64)
            own_G = np.ascontiguousarray(scales_G[first - 1 : last], np.float32)
            payloads = Payloads([bits], own_G, edges_E)
            kernels.round.decode(payloads, range(1), slice(start, stop), values_B)
            return values_B
        counts = np.diff(self.edges_E[first - 1 : last + 1].clip(start, stop))
        levels_B = 1 - 2 * unpack(self.negative, start, stop)
        if self.outer[start >> 3 : (stop + 7) >> 3].any():
            levels_B *= 1 + 2 * unpack(self.outer, start, stop)
        if self.idle is not None:
            levels_B *= 1 - unpack(self.idle, start, stop)
        values_B = np.repeat(scales_G[first - 1 : last], counts)
        values_B *= levels_B
        return values_B

    def validate(self) -> None:
        """Raise ``DecodeError`` unless the values are finite and have no other encoding."""
        codes_G = self.codes_G
        edges_E = self.edges_E
        spare = self.count % 8
        if (codes_G & _INFINITE_SCALE == _INFINITE_SCALE).any():
            raise DecodeError(NON_FINITE_PARAMETERS, code="payload-invalid-values")
        zero_G = codes_G == 0
        used_G = _used_per_group(self.idle, edges_E)
        bits = self.negative | self.outer if self.has_outer else self.negative
        if (~zero_G & ((codes_G < _SMALLEST_SCALE) | (codes_G > _LARGEST_SCALE))).any():
            reason = "a scale is negative, subnormal or above 2^120"
        elif spare and bits[-1] >> spare:
            reason = "a padding bit is set"
        elif (
            self.has_outer
            and (_count_per_group(self.outer, edges_E) == np.maximum(used_G, 1)).any()
        ):
            reason = "all values of a group are outer"
        elif zero_G.any() and _count_per_group(bits, edges_E)[zero_G].any():
            reason = "a group with scale zero has a bit set"
        elif self.idle is not None and ((bits & self.idle).any() or codes_G[used_G == 0].any()):
            reason = "an idle row has a value"
        else:
            return
        raise DecodeError(f"payload is not canonical: {reason}", code="payload-not-canonical")


def quantise(
    values_M: Array, edges_E: Array, outer_quarters: int | None, idle: Array | None = None
) -> Levels:
    """Quantise finite float32 values.

    Args:
        values_M: The values.
        edges_E: Their groups.
        outer_quarters: A value is outer above this many quarters of its group's mean magnitude. At
            least 4, so that some value is not. None quantises to 1 bit.
        idle: See ``Levels``. These values must be zero, and do not lower their group's scale.
    """
    used_G = np.maximum(_used_per_group(idle, edges_E), 1)
    codes_G = np.zeros(len(edges_E) - 1, np.uint16)
    negative_M = values_M < 0
    outer_M = np.zeros(len(values_M), np.bool_)
    for span in spans(len(codes_G), _BLOCK_GROUPS):
        edges = edges_E[span.start : span.stop + 1]
        block = slice(edges[0], edges[-1])
        codes_G[span] = _fit(
            values_M[block], edges - edges[0], used_G[span], outer_quarters, outer_M[block]
        )
    if not codes_G.all():
        negative_M &= np.repeat(codes_G != 0, np.diff(edges_E))
    return Levels(edges_E, codes_G, pack(negative_M), pack(outer_M), idle)


def _fit(
    values_B: Array, edges_E: Array, used_G: Array, outer_quarters: int | None, outer_B: Array
) -> Array:
    """Return the scale codes of some groups, and mark their outer values in ``outer_B``."""
    starts_G = edges_E[:-1]
    counts_G = np.diff(edges_E)
    magnitudes_B = np.abs(values_B)
    factors_G = step_factors(np.maximum.reduceat(magnitudes_B.view(np.int32), starts_G))
    magnitudes_B *= np.repeat(factors_G, counts_G)
    steps_B = magnitudes_B.astype(np.int32)
    products_G = np.add.reduceat(steps_B, starts_G, dtype=np.int32).astype(np.int64)
    squares_G = used_G
    if outer_quarters is not None:
        cuts_G = (products_G * outer_quarters // (4 * used_G)).astype(np.int32)
        np.greater(steps_B, np.repeat(cuts_G, counts_G), out=outer_B)
        steps_B *= outer_B
        products_G += 2 * np.add.reduceat(steps_B, starts_G, dtype=np.int32)
        squares_G = used_G + 8 * np.add.reduceat(outer_B, starts_G, dtype=np.int16)
    return scale_codes(products_G, squares_G, factors_G)


def step_factors(largest_G: Array) -> Array:
    """Return the power of two that brings each group's largest magnitude to [2^15, 2^16).

    The magnitudes are float32 bits as int32. A value times its factor, truncated, is its *steps*.
    """
    exponents_G = np.where(largest_G >= SMALLEST_MAGNITUDE, 269 - (largest_G >> 23), 127)
    factors_G: Array = (exponents_G << 23).view(np.float32)
    return factors_G


def scale_codes(products_G: Array, squares_G: Array, factors_G: Array) -> Array:
    """Return each group's scale code, from its sums of steps × level and of squared levels."""
    scales_G = (products_G / squares_G / factors_G).astype(np.float32)
    codes_G: Array = np.minimum((scales_G.view(np.uint32) + 0x8000) >> 16, _LARGEST_SCALE)
    return codes_G
