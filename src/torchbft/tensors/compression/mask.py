"""The ``mask`` codec: all members send the same part of the coordinates, and the parts take turns.

The payloads of a round cover the same coordinates, so they need no indices, and robust rules apply
to them as to dense updates. ``docs/protocol/compression.md`` specifies the format.

Shape suffixes: N updates, D parameter values, M values of a part, G groups, S stripes, B values of
one block.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
from blake3 import blake3
from torch import Tensor

from torchbft.primitives.digests import blake3_digest
from torchbft.primitives.errors import DecodeError
from torchbft.tensors.compression import wire
from torchbft.tensors.compression.levels import Levels, group_count, group_edges, pack
from torchbft.tensors.compression.lowbit import (
    BLOCK_VALUES,
    LowBitCodec,
    LowBitReader,
    parameter_sizes,
    ranked_norms,
)
from torchbft.tensors.compression.reader import Source
from torchbft.tensors.exact import Array, spans
from torchbft.tensors.kernels import active
from torchbft.tensors.layout import Kind, StateLayout, TensorSpec
from torchbft.tensors.matrix.columns import Columns
from torchbft.tensors.matrix.idle_rows import covered_span, idle_rows, value_edges
from torchbft.tensors.matrix.update_rows import UpdateRows

MAX_PARTS = 256
"""A payload names its part in one byte."""
MAX_UPSCALING = 32.0
"""The largest factor on a group. One that is much smaller than the median is mostly noise."""


@dataclass(frozen=True, kw_only=True)
class MaskCodec(LowBitCodec):
    """Sends one of ``parts`` fixed pseudo-random parts of each tensor. See ``LowBitCodec``."""

    kind = "mask"
    outer_quarters = 5  # the best uniform 2-bit quantiser for a normal distribution

    bits: int = 1
    keep: float = 0.5
    decay: float = 0.85
    parts: int = 6

    def __post_init__(self) -> None:
        super().__post_init__()
        self._require("parts", 1, MAX_PARTS)

    @property
    def robust_compatible(self) -> bool:
        """True: all members send the same coordinates."""
        return True

    @property
    def header_fields(self) -> tuple[int, ...]:
        """The payload header's selector, quantiser, reserved, chunk and k fields."""
        return wire.MASK, wire.LEVELS[self.bits], 0, self.parts, 0

    def is_dense(self, size: int) -> bool:
        """See ``LowBitCodec.is_dense``."""
        return size <= max(self.dense, self.parts)

    def counts(self, layout: StateLayout, part: int) -> list[int]:
        """Return how many values of each parameter belong to a part."""
        return [
            size if self.is_dense(size) else len(range(part, size, self.parts))
            for size in parameter_sizes(layout)
        ]

    def positions(self, layout: StateLayout, part: int) -> Array:
        """Return the ascending int64 positions of a part in the flat parameters.

        Each stripe of ``parts`` consecutive values gives one to every part, rotated by a byte that
        depends only on the tensor's name. Freezing a tensor therefore does not affect the others.
        """
        pieces = (
            self.indices(spec, slice(0, spec.size), part) + place.start
            for spec, place in layout.group("parameter")
        )
        return np.concatenate([np.zeros(0, np.int64), *pieces])

    def indices(self, spec: TensorSpec, span: slice, part: int) -> Array:
        """Return a part's indices within a span of a tensor, which starts with a whole stripe."""
        size = span.stop - span.start
        if self.is_dense(spec.size):
            return np.arange(size)
        stripes, rest = divmod(size, self.parts)
        generator = blake3(key=blake3_digest("codec/mask", spec.name.encode()))
        # One more byte than whole stripes need: the last, short stripe is not rotated.
        stream = generator.digest(stripes, seek=span.start // self.parts) + bytes(1)
        offsets = (bytes(range(self.parts)) * (2 + 256 // self.parts))[part : part + 256]
        if (kernels := active()) is not None:
            indices_S = kernels.stripe_indices(stream, offsets, self.parts)
        else:
            offsets_S = np.frombuffer(stream.translate(offsets), np.uint8)
            indices_S = np.add(np.arange(stripes + 1) * self.parts, offsets_S)
        return indices_S[: stripes + (part < rest)]

    def section_bytes(self, layout: StateLayout, part: int) -> int:
        """Return the length of a part's parameter section."""
        counts = self.counts(layout, part)
        return 1 + 2 * group_count(counts) + self.bits * -(-sum(counts) // 8)

    def _max_counts(self, layout: StateLayout) -> list[int]:
        return self.counts(layout, 0)

    def _max_section_bytes(self, layout: StateLayout) -> int:
        return self.section_bytes(layout, 0)

    @property
    def _block_values(self) -> int:
        return BLOCK_VALUES // self.parts * self.parts

    def _select(self, values_B: Array, spec: TensorSpec, span: slice, turn: int) -> Array:
        return self.indices(spec, span, turn % self.parts)

    def _section(self, positions_M: Array, levels: Levels, layout: StateLayout, turn: int) -> bytes:
        return _encode_section(turn % self.parts, levels, self.bits)

    def _reader(self, source: Source, layout: StateLayout) -> MaskReader:
        return MaskReader(self, source, layout)


def _encode_section(part: int, levels: Levels, bits: int) -> bytes:
    columns = (levels.codes_G, levels.negative, levels.outer)[: 1 + bits]
    return bytes([part]) + b"".join(column.tobytes() for column in columns)


class MaskReader(LowBitReader):
    """A payload of the ``mask`` codec. As a dense update, it is zero outside its part.

    Attributes:
        codec: The run's codec.
        part: The part that the payload holds.
        groups: The number of groups of each parameter.
    """

    def __init__(self, codec: MaskCodec, source: Source, layout: StateLayout) -> None:
        super().__init__(codec.header_fields, source, layout)
        section = np.frombuffer(self._parameter_section(), np.uint8)
        self.codec, self.part = codec, int(section[0]) if len(section) else 0
        if self.part >= codec.parts:
            raise DecodeError(
                f"payload holds part {self.part} of {codec.parts}", code="payload-bad-index"
            )
        if len(section) != (expected := codec.section_bytes(self.layout, self.part)):
            raise DecodeError(
                f"the parameter section has {len(section)} bytes, expected {expected}",
                code="payload-wrong-size",
            )
        counts = codec.counts(self.layout, self.part)
        edges_E, self.groups = group_edges(counts), [group_count([count]) for count in counts]
        signs = 1 + 2 * (len(edges_E) - 1)
        codes, negative, outer = np.split(section, (signs, signs - (-edges_E[-1] // 8)))
        outer = outer if codec.bits > 1 else np.zeros_like(negative)
        idle = PartColumns(codec, self.layout, self.part).idle_bits()
        self.levels = Levels(edges_E, codes[1:].copy().view("<u2"), negative, outer, idle)

    def positions(self) -> Array:
        """Return the positions of the payload's part."""
        return self.codec.positions(self.layout, self.part)

    def encode_section(self) -> bytes:
        """Return the canonical parameter section of the decoded values."""
        return _encode_section(self.part, self.levels, self.codec.bits)


@dataclass(frozen=True, eq=False)
class _PartValues:
    """The M values of a payload with new scales, as a row of ``UpdateRows``."""

    levels: Levels
    scales_G: Array

    def read(self, kind: Kind, span: slice, into_B: Tensor | None = None) -> Tensor:
        values_B = torch.from_numpy(self.levels.values(self.scales_G, span))
        return values_B if into_B is None else into_B.copy_(values_B)


def part_rows(
    readers: Sequence[MaskReader], layout: StateLayout, turn: int, f: int
) -> tuple[Columns, UpdateRows]:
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
    part = turn % codec.parts
    due = [reader for reader in readers if reader.part == part]
    scales = {reader: reader.levels.scales() for reader in due}
    if f > 0:
        norms = [(reader.levels.norms(), reader.layout, reader.groups) for reader in due]
        medians = ranked_norms(norms, larger=len(readers) // 2)
        for scales_G, (norms_G, _, _), median_G in zip(
            scales.values(), norms, medians, strict=True
        ):
            factors_G = np.minimum(median_G / np.where(norms_G > 0, norms_G, 1.0), MAX_UPSCALING)
            scales_G[:] = scales_G * factors_G
    columns = _part_layout(codec, layout, part)

    def row(reader: MaskReader) -> tuple[_PartValues, StateLayout]:
        if reader.part != part:
            return _PartValues(reader.levels, reader.levels.scales()), StateLayout(())
        own = columns if reader.layout == layout else _part_layout(codec, reader.layout, part)
        return _PartValues(reader.levels, scales[reader]), own

    return PartColumns(codec, layout, part), UpdateRows([*map(row, readers)], columns)


class PartColumns(Columns):
    """The values of one part. Their positions are computed for one span at a time."""

    def __init__(self, codec: MaskCodec, layout: StateLayout, part: int) -> None:
        super().__init__(layout, codec.counts(layout, part))
        self._codec, self.part = codec, part

    def locate(self, spec: TensorSpec, span: slice) -> tuple[slice, Array | None]:
        """See ``Columns.locate``. The span may begin and end inside a stripe."""
        parts = self._codec.parts
        if parts == 1 or self._codec.is_dense(spec.size):
            return super().locate(spec, span)
        stripe, before = divmod(span.start, parts)
        stripes = slice(span.start - before, min(span.stop + -span.stop % parts, spec.size))
        indices_S = self._codec.indices(spec, stripes, self.part)
        low, high = map(int, np.searchsorted(indices_S, (before, span.stop - stripes.start)))
        first, indices_S = self.places[spec.name].start + stripe, indices_S[low:high]
        return slice(first + low, first + high), indices_S - before if before else indices_S

    def idle_bits(self) -> Array | None:
        """Return ``Levels.idle`` for the rows that the layout marks."""
        edges_E = self.edges(value_edges(self.layout, idle_rows(self.layout)))
        if not len(edges_E):
            return None
        packed = np.zeros(-(-self.count // 8), np.uint8)
        for span in spans(self.count, 8 * BLOCK_VALUES):
            if (idle_B := covered_span(edges_E, span)) is not None:
                packed[span.start // 8 : -(-span.stop // 8)] = pack(idle_B)
        return packed


def _part_layout(codec: MaskCodec, layout: StateLayout, part: int) -> StateLayout:
    """Return a layout in which each parameter is the vector of its values in a part."""
    specs = zip(layout.group("parameter"), codec.counts(layout, part), strict=True)
    return StateLayout(tuple(replace(spec, shape=(count,)) for (spec, _), count in specs))
