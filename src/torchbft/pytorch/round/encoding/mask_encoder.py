"""Encode a ``mask`` section where the values are: on each rank's device, from its own boxes.

The quantiser needs only maxima and sums of integers over each group. Ranks combine those, so the
bytes equal ``MaskCodec.encode`` for any sharding, and about 0.16 bytes per sent value reach the
host.

Shape suffixes: L values of a box, M values of a part, G groups, W = 256 values of a group, R rows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

import numpy as np
import torch
from torch import Tensor

from torchbft.pytorch.sharding.box import Split, block_values
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.tensors.compression.levels import GROUP, pack, scale_codes, step_factors
from torchbft.tensors.compression.mask import MaskCodec
from torchbft.tensors.exact import Array, all_finite, spans
from torchbft.tensors.layout import StateLayout, TensorSpec
from torchbft.tensors.matrix.idle_rows import idle_rows

_Combine = Callable[[Tensor, Literal["MAX", "SUM"]], Array]
"""Takes values for this rank's groups, and returns those of all groups, reduced over the ranks."""


class EncodedSpan(NamedTuple):
    """A span's number of sent values, its scale codes, and its packed bit columns."""

    sent_count: int
    codes_G: Array
    columns: list[Array]


class _OwnValues(NamedTuple):
    """A rank's share of the values that a span sends, except idle ones.

    Attributes:
        slots: Their indices among the span's sent values.
        positions_M: Their positions in the box.
        sent_count: The number of all the span's sent values.
    """

    slots: slice | Tensor
    positions_M: Tensor
    sent_count: int


class _Quantised(NamedTuple):
    """The result of quantising a span.

    Attributes:
        codes_G: The scale codes of all groups.
        decoded_GW: What this rank's values decode to.
        flags: Whether they are negative and, with 2 bits, whether they are outer.
    """

    codes_G: Array
    decoded_GW: Tensor
    flags: list[Tensor]


def encode_mask_(
    codec: MaskCodec,
    totals: Mapping[str, Tensor],
    splits: Mapping[str, Split],
    layout: StateLayout,
    turn: int,
    ranks: Ranks,
    encoded: Mapping[str, Sequence[EncodedSpan | None]],
) -> bytes | None:
    """Return the parameter section, and subtract what it sends from ``totals``. Collective.

    It is None if a value on any rank is NaN or Inf.

    Args:
        codec: The run's codec.
        totals: This rank's box of each parameter's update plus residual: flat and float32.
        splits: How each parameter is split.
        layout: The update's layout.
        turn: The number of earlier rounds that counted.
        ranks: The member's processes.
        encoded: The tensors that ``OnePassEncoder`` has already dealt with.
    """
    is_finite = (all(encoded[k]) if k in encoded else all_finite(x) for k, x in totals.items())
    if ranks.any([not all(is_finite)])[0]:
        return None
    part = turn % codec.parts
    all_idle_R = idle_rows(layout)
    codes = []
    columns = [_BitColumn() for _ in range(codec.bits)]
    for spec, _ in layout.group("parameter"):
        idle_R = all_idle_R[layout.rows[spec.name]]
        tensor = _TensorEncoder(codec, spec, splits[spec.name], totals[spec.name], part, ranks)
        fresh = (tensor.encode_(span, idle_R if idle_R.any() else None) for span in tensor.spans())
        for own in filter(None, encoded.get(spec.name, fresh)):
            codes.append(own.codes_G.astype("<u2").tobytes())
            for column, packed in zip(columns, own.columns, strict=True):
                column.append(packed, own.sent_count)
    return b"".join([bytes([part]), *codes, *(column.finish() for column in columns)])


class _BitColumn:
    """Joins runs of packed bits whose lengths are not multiples of 8."""

    def __init__(self) -> None:
        self._pieces: list[bytes] = []
        self._rest = np.zeros(0, np.uint8)

    def append(self, packed: Array, count: int) -> None:
        if not (len(self._rest) or count % 8):
            self._pieces.append(packed.reshape(-1)[: count // 8].tobytes())
            return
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
        if self.split.is_replicated:
            return spans(self.spec.size, self._stride * block_values(self.total_L.device) // 2)
        return spans(self.spec.size, max(self.spec.size, 1))

    def encode_(self, span: slice, idle_R: Array | None) -> EncodedSpan:
        """Encode a span, and subtract what it sends from this rank's totals."""
        stride = self._stride
        sent_count = len(range(span.start + self.part % stride, span.stop, stride))
        all_groups = _ceil_div(sent_count, GROUP)
        own_span = self._own_span(span)
        own = self._select(own_span, idle_R)
        first_group = (own_span.start - span.start) // (stride * GROUP)
        group_count = _ceil_div(own.sent_count, GROUP)
        own_groups = slice(first_group, first_group + group_count)

        def combine(local_G: Tensor, operation: Literal["MAX", "SUM"]) -> Array:
            if self.split.is_replicated:
                return local_G.cpu().numpy()
            whole_G = local_G.new_zeros((all_groups, *local_G.shape[1:]), device="cpu")
            if self.ranks.rank in self.split.owners:
                whole_G[own_groups] = local_G.cpu()
            self.ranks.reduce_(whole_G, operation)
            return whole_G.numpy()

        values_GW = self.total_L.new_zeros(group_count, GROUP)
        values_GW.view(-1)[own.slots] = self.total_L.index_select(0, own.positions_M)
        used_G = np.minimum(GROUP, sent_count - GROUP * np.arange(all_groups))
        if idle_R is not None:
            used_GW = torch.zeros_like(values_GW, dtype=torch.int32)
            used_GW.view(-1)[own.slots] = 1
            used_G = np.maximum(combine(used_GW.sum(1, dtype=torch.int32), "SUM"), 1)
        quantised = self._quantise(values_GW, used_G, own_groups, combine)
        unsent_GW = values_GW.sub_(quantised.decoded_GW)
        self.total_L.index_copy_(0, own.positions_M, unsent_GW.view(-1)[own.slots])
        # Each bit has one owner, so summing the packed bytes joins them.
        columns = [combine(_packed(flags_GW), "SUM") for flags_GW in quantised.flags]
        return EncodedSpan(sent_count, quantised.codes_G, columns)

    def _own_span(self, span: slice) -> slice:
        """Return the part of a span whose groups overlap the extent of this rank's box."""
        extent = self.split.own.extent
        width = self._stride * GROUP
        start = max(span.start, extent.start // width * width)
        stop = min(span.stop, _ceil_div(extent.stop, width) * width)
        return slice(start, max(stop, start))

    def _select(self, span: slice, idle_R: Array | None) -> _OwnValues:
        box = self.split.own
        device = self.total_L.device
        indices = self.codec.indices(self.spec, span, self.part)
        if device.type == "cpu":
            positions_M = torch.from_numpy(indices)
        else:  # one byte per value instead of eight
            offsets_M = torch.from_numpy((indices % self._stride).astype(np.uint8)).to(device)
            positions_M = torch.arange(len(indices), device=device) * self._stride + offsets_M
        if box.is_contiguous and idle_R is None:
            box_start = box.extent.start - span.start
            box_stop = box.extent.stop - span.start
            slots = slice(*np.searchsorted(indices, (box_start, box_stop)).tolist())
            return _OwnValues(slots, positions_M[slots].sub_(box_start), len(indices))
        inside_M, local_M = box.locate(positions_M.add_(span.start))
        if idle_R is not None:
            rows_M = positions_M // (self.spec.size // self.spec.rows)
            inside_M &= torch.from_numpy(~idle_R).to(device)[rows_M]
        kept_M = inside_M.nonzero()[:, 0]
        return _OwnValues(kept_M, local_M[kept_M], len(indices))

    def _quantise(
        self, values_GW: Tensor, used_G: Array, own_groups: slice, combine: _Combine
    ) -> _Quantised:
        """Do what ``levels.quantise`` does, with each group's maximum and sums over all ranks."""

        def column(whole_G: Array) -> Tensor:
            return torch.from_numpy(whole_G[own_groups]).to(values_GW.device)[:, None]

        def summed(values_GW: Tensor) -> Array:
            return combine(values_GW.sum(1, dtype=torch.int32), "SUM").astype(np.int64)

        work_GW = values_GW.abs()
        factors_G = step_factors(combine(work_GW.amax(1).view(torch.int32), "MAX"))
        steps_GW = work_GW.mul_(column(factors_G)).to(torch.int32)
        products_G = summed(steps_GW)
        squares_G = used_G
        outer_GW = None
        if self.codec.bits > 1:
            cuts_G = products_G * self.codec.outer_quarters // (4 * used_G)
            outer_GW = steps_GW > column(cuts_G.astype(np.int32))
            # An outer value has the level 3 instead of 1, and so the square 9 instead of 1.
            products_G = products_G + 2 * summed(steps_GW.mul_(outer_GW))
            squares_G = used_G + 8 * summed(outer_GW)
        del steps_GW
        codes_G = scale_codes(products_G, squares_G, factors_G)
        # A code is a bfloat16, which is the upper half of a float32.
        scales_G1 = column((codes_G.astype(np.uint32) << 16).view(np.float32))
        # Adding zero turns −0 into +0. A group with scale zero has no negative value.
        torch.add(values_GW, 0.0, out=work_GW)
        decoded_GW = torch.copysign(scales_G1, work_GW, out=work_GW)
        if outer_GW is None:
            return _Quantised(codes_G, decoded_GW, [_is_negative(decoded_GW)])
        decoded_GW.mul_(1 + 2 * outer_GW)
        return _Quantised(codes_G, decoded_GW, [_is_negative(decoded_GW), outer_GW])


def _ceil_div(dividend: int, divisor: int) -> int:
    return -(-dividend // divisor)


def _is_negative(values_GW: Tensor) -> Tensor:
    return torch.from_numpy(values_GW.numpy() < 0) if values_GW.is_cpu else values_GW < 0


def _packed(flags_GW: Tensor) -> Tensor:
    """Pack each group's flags into bytes, lowest bit first."""
    if flags_GW.is_cpu:  # NumPy is ten times faster
        return torch.from_numpy(pack(flags_GW.numpy().reshape(-1))).view(-1, GROUP // 8)
    weights = (1 << torch.arange(8, device=flags_GW.device)).to(torch.uint8)
    return (flags_GW.view(-1, GROUP // 8, 8) * weights).sum(2, dtype=torch.uint8)
