"""A round's ``mask`` payloads as the matrix that a rule reads, and their rescaling.

With the C kernels, sums of rows are computed from the payloads' bits. So are inner products,
wherever rescaling has given a group the same scale in every update. Other blocks are decoded.
An attacker can force that everywhere, which costs time but does not change the result.

Shape suffixes: N updates, M values of a part, G groups, E edges, B columns of one block.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from torchbft.tensors.compression.levels import (
    GROUP,
    Levels,
    group_count,
    group_edges,
    pack,
    unpack,
)
from torchbft.tensors.compression.mask import MaskReader, PartColumns, covered_bits
from torchbft.tensors.exact import Array, Float64s, RoundRows, spans
from torchbft.tensors.kernels import active
from torchbft.tensors.kernels.round import PayloadBits, Payloads
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.threads import JOB_VALUES, for_each, map_in_order

MAX_UPSCALING = 32.0
"""The largest factor on a group. One that is much smaller than the median is mostly noise."""


class MaskRows(RoundRows):
    """The updates' values in one part.

    Args:
        levels: Each update's values, all in the same groups.
        scales_GN: The float32 scales to decode them with.
        hidden: One packed bit per column, set if sums and products must take it as zero.
    """

    def __init__(
        self, levels: Sequence[Levels], scales_GN: Array, hidden: Array | None = None
    ) -> None:
        super().__init__(len(levels), levels[0].count)
        self._levels = levels
        self._scales_GN = scales_GN
        bits = [PayloadBits(x.negative, x.outer if x.has_outer else None, x.idle) for x in levels]
        self._payloads = Payloads(bits, scales_GN, levels[0].edges_E, hidden)

    def __getitem__(self, at: tuple[slice, slice]) -> Tensor:
        """Return a block, which is valid until this thread reads the next."""
        rows = range(self.shape[0])[at[0]]
        span = slice(*at[1].indices(self.shape[1])[:2])
        block_NB = self.buffer(len(rows), span.stop - span.start)
        if (kernels := active()) is not None and rows.step == 1:
            kernels.round.decode(self._payloads, rows, span, block_NB.numpy())
            return block_NB
        for row, row_B in zip(rows, block_NB.numpy(), strict=True):
            row_B[:] = self._levels[row].values(self._scales_GN[:, row], span)
        return block_NB

    def _on_accelerator(self, span: slice, device: torch.device) -> Tensor:
        """The device gets the packed bits and the scales, and decodes all updates at once."""
        edges_E = self._levels[0].edges_E
        first, last = edges_E.searchsorted((span.start + 1, span.stop))
        counts = np.diff(edges_E[first - 1 : last + 1].clip(span.start, span.stop))
        counts_G = torch.tensor(counts, dtype=torch.int32, device=device)
        scales_NG = torch.tensor(self._scales_GN[first - 1 : last].T.copy(), device=device)
        block_NB = scales_NG.repeat_interleave(counts_G, dim=1, output_size=span.stop - span.start)
        planes = zip(*((x.negative, x.outer, x.idle) for x in self._levels), strict=True)
        for packed, factor in zip(planes, (-1, 3, 0), strict=True):
            _multiply_where_set_(block_NB, packed, span, factor)
        return block_NB

    def shortcuts_without(self, edges_E: Array) -> RoundRows:
        return MaskRows(self._levels, self._scales_GN, covered_bits(edges_E, self.shape[1]))

    def sum_directly(self, weights_N: Float64s, out_M: Tensor) -> bool:
        kernels = active()
        if kernels is None:
            return False
        weights_N = np.ascontiguousarray(weights_N, np.float64)
        out = out_M.numpy()

        def write(span: slice) -> None:
            kernels.round.weighted_sum(self._payloads, weights_N, span, out[span])

        for_each(write, spans(len(out), JOB_VALUES), JOB_VALUES)
        return True

    def grams_directly(self, span: slice, width: int, *, is_centred: bool) -> Float64s | None:
        kernels = active()
        if kernels is None:
            return None
        return kernels.round.block_grams(self._payloads, span, width, is_centred=is_centred)


def _multiply_where_set_(
    block_NB: Tensor, packed: Sequence[Array | None], span: slice, factor: int
) -> None:
    """Multiply each value whose bit is set. ``packed`` has each update's bits, or None."""
    stored = slice(span.start >> 3, (span.stop + 7) >> 3)
    unset = np.zeros(stored.stop - stored.start, np.uint8)
    rows = np.stack([unset if own is None else own[stored] for own in packed])
    if not rows.any():
        return
    data = torch.tensor(rows.view(np.int8)[:, :, None], device=block_NB.device)
    bits = (data >> torch.arange(8, dtype=torch.int8, device=data.device)).bitwise_and_(1)
    factors = bits.mul_(factor - 1).add_(1).flatten(1)
    block_NB.mul_(factors.narrow(1, span.start & 7, block_NB.shape[1]))


def part_rows(
    readers: Sequence[MaskReader], layout: StateLayout, turn: int, f: int
) -> tuple[PartColumns, MaskRows]:
    """Return the columns of a round's part, and the updates' values there as a matrix (N, M).

    With f > 0, each group is rescaled to the median of the members' norms of that group, so that an
    attacker cannot spend its whole norm on a few coordinates. A payload that holds another part
    counts as zeros, like an omitted tensor.

    Args:
        readers: The accepted payloads.
        layout: The tensors that move in this round.
        turn: The number of earlier rounds that counted.
        f: How many of the payloads may be Byzantine.
    """
    codec = readers[0].codec
    columns = PartColumns(codec, layout, turn % codec.parts)
    edges_E = group_edges(place.stop - place.start for place in columns.places.values())

    def align(reader: MaskReader) -> Levels:
        if reader.part == columns.part and reader.layout.tensors == layout.tensors:
            return reader.levels
        return _moved(reader, columns, edges_E)

    levels = [*map_in_order(align, readers, columns.count)]
    scales_GN = np.empty((len(edges_E) - 1, len(levels)), np.float32)
    step = max(JOB_VALUES // len(levels), 1)
    for_each(
        lambda groups: _write_scales(levels, groups, scales_GN[groups], is_rescaled=f > 0),
        spans(len(scales_GN), step),
        JOB_VALUES,
    )
    return columns, MaskRows(levels, scales_GN)


def _write_scales(
    levels: Sequence[Levels], groups: slice, scales_GN: Array, *, is_rescaled: bool
) -> None:
    codes_GN = np.stack([own.codes_G[groups] for own in levels]).T
    np.left_shift(codes_GN, 16, out=scales_GN.view(np.uint32), dtype=np.uint32)
    if not is_rescaled:
        return
    sizes_G = np.diff(levels[0].edges_E[groups.start : groups.stop + 1])
    norms_GN = scales_GN * np.sqrt(sizes_G.astype(np.float64))[:, None]
    for row, own in enumerate(levels):
        if own.has_outer:
            norms_GN[:, row] = own.norms(groups)
    medians_G1 = np.sort(norms_GN)[:, -1 - len(levels) // 2, None]
    norms_GN[norms_GN == 0] = 1.0
    factors_GN = np.minimum(np.divide(medians_G1, norms_GN, out=norms_GN), MAX_UPSCALING)
    scales_GN[:] = scales_GN * factors_GN


def _moved(reader: MaskReader, columns: PartColumns, edges_E: Array) -> Levels:
    """Return a payload's values in the columns of other tensors, with zeros for those it lacks."""
    own = reader.levels
    codes_G = np.zeros(len(edges_E) - 1, np.uint16)
    moved = Levels(edges_E, codes_G, *np.zeros((2, -(-columns.count // 8)), np.uint8))
    if reader.part != columns.part:
        return moved
    moved = replace(moved, idle=None if own.idle is None else np.zeros_like(moved.negative))
    pairs = [(own.negative, moved.negative), (own.idle, moved.idle)]
    pairs += [(own.outer, moved.outer)] if own.has_outer else []
    sources = PartColumns(reader.codec, reader.layout, reader.part).places
    for name in sources.keys() & columns.places.keys():
        source = sources[name].start
        target = columns.places[name].start
        count = sources[name].stop - source
        groups = np.arange(group_count([count]))
        codes_G[edges_E.searchsorted(target) + groups] = own.codes_G[
            own.edges_E.searchsorted(source) + groups
        ]
        for packed, out in pairs:
            if packed is not None and out is not None:
                _copy_bits(packed, source, out, target, count)
    return moved


def _copy_bits(packed: Array, source: int, out: Array, target: int, count: int) -> None:
    """Set ``count`` bits of ``out`` that are clear."""
    for span in spans(count, GROUP * 4096):
        byte, before = divmod(target + span.start, 8)
        bits_B = unpack(packed, source + span.start, source + span.stop)
        shifted = pack(np.concatenate([np.zeros(before, np.int8), bits_B]))
        out[byte : byte + len(shifted)] |= shifted
