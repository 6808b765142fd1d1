"""Round an aggregate to a few bits per value, with bitwise identical results on every CPU.

Each tensor's columns are cut into groups of 64, and the last group is padded with zeros. A group is
one record: its step s as a little-endian bfloat16, and then a code c per value, which stands for
(c − L)·s. L is 7 with 4 bits and 127 with 8. The step is the group's largest magnitude over L,
rounded towards zero. With 4 bits, the first value of each pair is in the low half of its byte.

Shape suffixes: P columns, G groups, W values of a group, R bytes of a record.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import torch
from torch import Tensor

from torchbft.primitives.errors import DecodeError
from torchbft.tensors.exact import Array, spans
from torchbft.tensors.matrix.columns import Columns
from torchbft.tensors.threads import for_each

GROUP = 64
BLOCK_VALUES = 1024 * GROUP


def rounded_bytes(columns: Columns, bits: int) -> int:
    """Return the length of a rounded vector."""
    groups = sum(-(-(place.stop - place.start) // GROUP) for place in columns.places.values())
    return groups * record_bytes(bits)


def write_rounded(values_P: Tensor, columns: Columns, bits: int, out: Array) -> None:
    """Round finite float32 values into ``out``, which has ``rounded_bytes`` uint8 elements."""
    levels = np.float32(2 ** (bits - 1) - 1)

    def write(block: tuple[slice, Array]) -> None:
        span, records_GR = block
        values_GW = np.zeros((len(records_GR), GROUP), np.float32)
        values_GW.reshape(-1)[: span.stop - span.start] = values_P[span].numpy()
        halves_G = ((np.abs(values_GW).max(axis=1) / levels).view(np.uint32) >> 16).astype("<u2")
        steps_G = _steps(halves_G)
        values_GW /= np.where(steps_G > 0, steps_G, np.float32(1))[:, None]
        codes_GW = (np.rint(values_GW).clip(-levels, levels) + levels).astype(np.uint8)
        records_GR[:, :2] = halves_G.view(np.uint8).reshape(-1, 2)
        records_GR[:, 2:] = codes_GW if bits == 8 else codes_GW[:, ::2] | codes_GW[:, 1::2] << 4

    for_each(write, _blocks(columns, bits, out), BLOCK_VALUES)


def read_rounded(data: Array, columns: Columns, bits: int) -> Tensor:
    """Return the float32 values (P,) of ``rounded_bytes`` bytes.

    Raises:
        DecodeError: A value is NaN or Inf.
    """
    values_P = np.empty(columns.count, np.float32)

    def read(block: tuple[slice, Array]) -> None:
        span, records_GR = block
        codes_GW = records_GR[:, 2:]
        if bits == 4:
            codes_GW = np.stack((codes_GW & 15, codes_GW >> 4), axis=2).reshape(-1, GROUP)
        steps_G = _steps(records_GR[:, :2].copy().view("<u2")[:, 0])
        with np.errstate(over="ignore", invalid="ignore"):
            values_GW = (codes_GW.astype(np.float32) - (2 ** (bits - 1) - 1)) * steps_G[:, None]
        if not np.isfinite(values_GW).all():
            raise DecodeError("the aggregate contains NaN or Inf")
        values_P[span] = values_GW.reshape(-1)[: span.stop - span.start]

    for_each(read, _blocks(columns, bits, data), BLOCK_VALUES)
    return torch.from_numpy(values_P)


def record_bytes(bits: int) -> int:
    """Return the length of one group's record."""
    return 2 + GROUP * bits // 8


def _steps(halves_G: Array) -> Array:
    return (halves_G.astype(np.uint32) << 16).view(np.float32)


def _blocks(columns: Columns, bits: int, data: Array) -> Iterator[tuple[slice, Array]]:
    """Yield spans of the columns, each within one tensor, and a view of their records."""
    records_GR = data.reshape(-1, record_bytes(bits))
    first = 0
    for place in columns.places.values():
        for span in spans(place.stop - place.start, BLOCK_VALUES):
            count = -(-(span.stop - span.start) // GROUP)
            own = slice(place.start + span.start, place.start + span.stop)
            yield own, records_GR[first : first + count]
            first += count
