"""Encode a ``mask`` section where the values are: on each rank's device, from its own boxes.

The quantiser needs only maxima and sums of integers over each group. Ranks combine those, so the
bytes equal ``MaskCodec.encode`` for any sharding, and about 0.16 bytes per sent value reach the
host.

Shape suffixes: L values of a box, M values of a part, G groups, W = 256 values of a group, R rows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Literal

import numpy as np
import torch
from torch import Tensor

from torchbft.pytorch.sharding.box import Split, block_values
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.tensors.compression.levels import GROUP, pack, scale_codes, step_factors
from torchbft.tensors.compression.mask import MaskCodec
from torchbft.tensors.exact import Array, spans
from torchbft.tensors.layout import StateLayout, TensorSpec
from torchbft.tensors.matrix.idle_rows import idle_rows

_Combine = Callable[[Tensor, Literal["MAX", "SUM"]], Array]


def encode_mask_(
    codec: MaskCodec,
    totals: Mapping[str, Tensor],
    splits: Mapping[str, Split],
    layout: StateLayout,
    turn: int,
    ranks: Ranks,
) -> bytes:
    """Return the parameter section, and subtract what it sends from ``totals``. Collective.

    Args:
        codec: The run's codec.
        totals: This rank's box of each parameter's update plus residual: flat, float32 and finite.
        splits: How each parameter is split.
        layout: The update's layout.
        turn: The number of earlier rounds that counted.
        ranks: The member's processes.
    """
    part, idle_R, codes = turn % codec.parts, idle_rows(layout), []
    columns = [_BitColumn() for _ in range(codec.bits)]
    for spec, _ in layout.group("parameter"):
        own_R = idle_R[layout.rows[spec.name]]
        tensor = _TensorEncoder(codec, spec, splits[spec.name], totals[spec.name], part, ranks)
        for span in tensor.spans():
            count, codes_G, bits = tensor.encode_(span, own_R if own_R.any() else None)
            codes.append(codes_G.astype("<u2").tobytes())
            for column, packed in zip(columns, bits, strict=True):
                column.append(packed, count)
    return b"".join([bytes([part]), *codes, *(column.finish() for column in columns)])


class _BitColumn:
    """Joins runs of packed bits whose lengths are not multiples of 8."""

    def __init__(self) -> None:
        self._pieces: list[bytes] = []
        self._rest = np.zeros(0, np.uint8)

    def append(self, packed: Array, count: int) -> None:
        bits = np.unpackbits(packed.reshape(-1), count=count, bitorder="little")
        bits = np.concatenate([self._rest, bits])
        whole = len(bits) // 8 * 8
        self._pieces.append(pack(bits[:whole]).tobytes())
        self._rest = bits[whole:]

    def finish(self) -> bytes:
        return b"".join([*self._pieces, pack(self._rest).tobytes()])


@dataclass(frozen=True)
class _TensorEncoder:
    """Encodes one tensor, in spans that begin with a group."""

    codec: MaskCodec
    spec: TensorSpec
    split: Split
    total_L: Tensor
    part: int
    ranks: Ranks

    @property
    def _stride(self) -> int:
        """Values of the tensor per value that is sent."""
        return 1 if self.codec.is_dense(self.spec.size) else self.codec.parts

    def spans(self) -> Iterator[slice]:
        """A sharded tensor is one span, so that all ranks work at once."""
        width = self._stride * block_values(self.total_L.device) // 2
        return spans(self.spec.size, width if self.split.is_replicated else max(self.spec.size, 1))

    def encode_(self, span: slice, idle_R: Array | None) -> tuple[int, Array, list[Array]]:
        """Return a span's count of sent values, its scale codes, and its packed bit columns."""
        stride, extent, width = self._stride, self.split.own.extent, self._stride * GROUP
        count = len(range(span.start + self.part % stride, span.stop, stride))
        start = max(span.start, extent.start // width * width)
        stop = max(min(span.stop, -(-extent.stop // width) * width), start)
        slots, at_M, sent = self._select(slice(start, stop), idle_R)
        first, groups = (start - span.start) // width, -(-sent // GROUP)
        own, all_groups = slice(first, first + groups), -(-count // GROUP)

        def combine(local_G: Tensor, operation: Literal["MAX", "SUM"]) -> Array:
            if self.split.is_replicated:
                return local_G.cpu().numpy()
            whole_G = local_G.new_zeros((all_groups, *local_G.shape[1:]), device="cpu")
            if self.ranks.rank in self.split.owners:
                whole_G[own] = local_G.cpu()
            self.ranks.reduce_(whole_G, operation)
            return whole_G.numpy()

        values_GW = self.total_L.new_zeros(groups, GROUP)
        values_GW.view(-1)[slots] = self.total_L.index_select(0, at_M)
        used_G = np.minimum(GROUP, count - GROUP * np.arange(all_groups))
        if idle_R is not None:
            used_GW = torch.zeros_like(values_GW, dtype=torch.int32)
            used_GW.view(-1)[slots] = 1
            used_G = np.maximum(combine(used_GW.sum(1, dtype=torch.int32), "SUM"), 1)
        codes_G, sent_GW, *bits = self._quantise(values_GW, used_G, own, combine)
        self.total_L.index_copy_(0, at_M, values_GW.sub_(sent_GW).view(-1)[slots])
        return count, codes_G, [combine(_packed(each), "SUM") for each in bits]

    def _select(self, span: slice, idle_R: Array | None) -> tuple[slice | Tensor, Tensor, int]:
        """Return this rank's share of the values that a span sends, except idle ones.

        Returns:
            Their indices among the span's sent values, their positions in the box, and the number
            of sent values.
        """
        box, device = self.split.own, self.total_L.device
        indices = self.codec.indices(self.spec, span, self.part)
        if device.type == "cpu":
            positions_M = torch.from_numpy(indices)
        else:  # one byte per value instead of eight
            offsets_M = torch.from_numpy((indices % self._stride).astype(np.uint8)).to(device)
            positions_M = torch.arange(len(indices), device=device) * self._stride + offsets_M
        if box.is_contiguous and idle_R is None:
            edges = (box.extent.start - span.start, box.extent.stop - span.start)
            slots = slice(*np.searchsorted(indices, edges).tolist())
            return slots, positions_M[slots].sub_(edges[0]), len(indices)
        inside_M, local_M = box.locate(positions_M.add_(span.start))
        if idle_R is not None:
            rows_M = positions_M // (self.spec.size // self.spec.rows)
            inside_M &= torch.from_numpy(~idle_R).to(device)[rows_M]
        kept_M = inside_M.nonzero()[:, 0]
        return kept_M, local_M[kept_M], len(indices)

    def _quantise(
        self, values_GW: Tensor, used_G: Array, own: slice, combine: _Combine
    ) -> tuple[Array, Tensor, Tensor] | tuple[Array, Tensor, Tensor, Tensor]:
        """Return all scale codes, then this rank's decoded values, signs and outer flags."""

        def column(whole_G: Array) -> Tensor:
            return torch.from_numpy(whole_G[own]).to(values_GW.device)[:, None]

        def summed(values_GW: Tensor) -> Array:
            return combine(values_GW.sum(1, dtype=torch.int32), "SUM").astype(np.int64)

        work_GW = values_GW.abs()
        factors_G = step_factors(combine(work_GW.amax(1).view(torch.int32), "MAX"))
        steps_GW = work_GW.mul_(column(factors_G)).to(torch.int32)
        products_G, squares_G, outer_GW = summed(steps_GW), used_G, None
        if self.codec.bits > 1:
            cuts_G = products_G * self.codec.outer_quarters // (4 * used_G)
            outer_GW = steps_GW > column(cuts_G.astype(np.int32))
            products_G = products_G + 2 * summed(steps_GW.mul_(outer_GW))
            squares_G = used_G + 8 * summed(outer_GW)
        del steps_GW
        codes_G = scale_codes(products_G, squares_G, factors_G)
        scales_G1 = column((codes_G.astype(np.uint32) << 16).view(np.float32))
        # Adding zero turns −0 into +0. A group with scale zero has no negative value.
        sent_GW = torch.copysign(scales_G1, torch.add(values_GW, 0.0, out=work_GW), out=work_GW)
        if outer_GW is None:
            return codes_G, sent_GW, _is_negative(sent_GW)
        return codes_G, sent_GW.mul_(1 + 2 * outer_GW), _is_negative(sent_GW), outer_GW


def _is_negative(values_GW: Tensor) -> Tensor:
    return torch.from_numpy(values_GW.numpy() < 0) if values_GW.is_cpu else values_GW < 0


def _packed(flags_GW: Tensor) -> Tensor:
    """Pack each group's flags into bytes, lowest bit first."""
    if flags_GW.is_cpu:  # NumPy is ten times faster
        return torch.from_numpy(pack(flags_GW.numpy().reshape(-1))).view(-1, GROUP // 8)
    weights = (1 << torch.arange(8, device=flags_GW.device)).to(torch.uint8)
    return (flags_GW.view(-1, GROUP // 8, 8) * weights).sum(2, dtype=torch.uint8)
