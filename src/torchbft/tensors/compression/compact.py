"""The ``compact`` codec: 8 bits per value, without the blocks that have hardly changed.

A *block* is ``WIDTH`` consecutive values of one tensor, quantised as by ``Int8Blocks``. No block
spans two tensors, whose learning rates may differ. So the rounding is fine enough to need no error
feedback, which would cost a copy of the model in memory and on disk.

The parameter section has one scale byte for each block, and then the codes of the blocks whose
scale is not 0. The others are zero. A tensor's last block is padded with zeros. So a sender can
also leave blocks out to meet a limit on its payload's size.

Shape suffixes: D parameter values, B values of a span, K blocks, S blocks that are sent, W values
of a block, R rows of one tensor.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import accumulate, pairwise

import numpy as np
import torch
from torch import Tensor

from torchbft.primitives.errors import DecodeError
from torchbft.tensors.compression import wire
from torchbft.tensors.compression.base import BaseCodec, SectionStream
from torchbft.tensors.compression.quantiser import Codes, Int8Blocks
from torchbft.tensors.compression.quotas import BlockQuotas
from torchbft.tensors.compression.reader import PayloadReader, Source
from torchbft.tensors.compression.residual import PendingResidual, Residual
from torchbft.tensors.compression.section import BLOCK_VALUES
from torchbft.tensors.compression.selector import padded
from torchbft.tensors.exact import Array, spans
from torchbft.tensors.files.state_root import tensor_view
from torchbft.tensors.kernels import active
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.matrix.idle_rows import idle_rows
from torchbft.tensors.update import NON_FINITE_PARAMETERS, Update
from torchbft.tensors.workspace import lazy_zeros

WIDTH = 128
"""``COMPACT_WIDTH`` in the C code. It divides the width of most embeddings."""
NEGLIGIBLE_BITS = 8
"""An idle block is not sent if its scale is so many powers of two below an earlier block's in the
tensor, or its first used row's. That drops weight decay, but keeps what the momentum of a recent
gradient adds."""

_INDEXED_BLOCKS = 2048
_INT8 = Int8Blocks()
_CPU = torch.device("cpu")


@dataclass(frozen=True)
class CompactCodec(BaseCodec):
    """See the module docstring. Create it with ``get_codec``."""

    name: str = "compact"

    @property
    def robust_compatible(self) -> bool:
        """True, since only negligible values are left out."""
        return True

    @property
    def header_fields(self) -> tuple[int, ...]:
        return wire.BLOCKS, _INT8.ident, 0, WIDTH, 0

    def payload_bytes(self, layout: StateLayout) -> int:
        """Return the size of a payload in which every block is sent."""
        return wire.frame_bytes(layout) + _first_blocks(layout)[-1] * (1 + WIDTH)

    def encode(
        self, update: Update, residual: Residual | None = None, *, turn: int = 0
    ) -> tuple[bytes, PendingResidual]:
        """See ``BaseCodec.encode``. The update must have a layout."""
        layout, update_D, before_D = self._operands(update, residual)
        section = bytearray(_first_blocks(layout)[-1])
        sent_D = lazy_zeros(len(update_D))

        def write(offset: int, data: bytes | memoryview) -> None:
            section[offset : offset + len(data)] = data

        stream = SectionStream(lambda at: update_D[at] + before_D[at], sent_D.__setitem__, write)
        self.stream_section(stream, layout, turn)
        head = wire.encode_head(self.header_fields, len(section), update)
        buffers = map(tensor_view, (update.float_buffers_B, update.int_buffers_I))
        return b"".join((head, section, *buffers)), PendingResidual(before_D, update_D, sent_D)

    def stream_section(self, stream: SectionStream, layout: StateLayout, turn: int) -> int | None:
        """See ``BaseCodec.stream_section``. It writes the whole section in any case."""
        end = _first_blocks(layout)[-1]
        scales = bytearray()
        quotas = _quotas(stream, layout, turn)
        for name, span, scales_K, codes_KW in _encoded_spans(stream, layout):
            if quotas is not None:
                _withhold_(stream, span, scales_K, partial(quotas.take, name))
            codes_SW = codes_KW[scales_K != 0]
            scales += scales_K.tobytes()
            stream.write(end, codes_SW.reshape(-1).view(np.uint8).data)
            end += codes_SW.size
            if stream.wants_sent and quotas is None:
                stream.on_sent(span, _values(scales_K, codes_SW)[: span.stop - span.start])
        stream.write(0, memoryview(scales))
        return None if _INT8.NON_FINITE in scales else end

    def _reader(self, source: Source, layout: StateLayout) -> CompactReader:
        return CompactReader(self.header_fields, source, layout)


def _first_blocks(layout: StateLayout) -> list[int]:
    """Return the number of each parameter's first block, and then the total."""
    counts = (-(-spec.size // WIDTH) for spec, _ in layout.group("parameter"))
    return [*accumulate(counts, initial=0)]


def _unpadded_runs(layout: StateLayout) -> tuple[list[int], list[int]]:
    """Return the first value and block of each run of tensors that only ends with padding.

    Both lists end with the total.
    """
    ends = [0, *(place.stop for _, place in layout.group("parameter"))]
    blocks = _first_blocks(layout)
    last = len(ends) - 1
    kept = [i for i in range(last + 1) if i in (0, last) or (ends[i] - ends[i - 1]) % WIDTH]
    return [ends[i] for i in kept], [blocks[i] for i in kept]


def _quotas(stream: SectionStream, layout: StateLayout, turn: int) -> BlockQuotas | None:
    """Return what fits within the stream's limit, if it has one. That takes a pass of its own."""
    if not stream.byte_limit:
        return None
    counts = Counter[str]()
    for name, _, scales_K, _ in _encoded_spans(stream, layout):
        counts[name] += int(np.count_nonzero(scales_K))
    room = (stream.byte_limit - wire.frame_bytes(layout) - _first_blocks(layout)[-1]) // WIDTH
    # If not even one block of each tensor fits, an update that may be rejected is the better one.
    return BlockQuotas(counts, room if room >= len(counts) else counts.total(), turn)


def _withhold_(
    stream: SectionStream, span: slice, scales_K: Array, take: Callable[[int], Array]
) -> None:
    """Clear the scales of a span's blocks that do not fit, and report the rest as sent."""
    is_withheld_K = scales_K != 0
    is_withheld_K[scales_K != 0] = ~take(int(np.count_nonzero(scales_K)))
    scales_K[is_withheld_K & (scales_K != _INT8.NON_FINITE)] = 0
    is_sent_B = torch.from_numpy(~is_withheld_K).repeat_interleave(WIDTH)[: span.stop - span.start]
    stream.on_sent(span, stream.read(span) * is_sent_B)


def _encoded_spans(
    stream: SectionStream, layout: StateLayout
) -> Iterator[tuple[str, slice, Array, Array]]:
    """Yield spans of the flat parameters, each with its tensor's name, its scales and its codes."""
    idle = idle_rows(layout)
    for spec, place in layout.group("parameter"):
        used_before_R = np.cumsum(np.append(False, ~idle[layout.rows[spec.name]]))
        largest = _first_used_scale(stream, place, idle[layout.rows[spec.name]])
        for own in spans(spec.size, BLOCK_VALUES):
            span = slice(place.start + own.start, place.start + own.stop)
            if stream.read_blocks is None:
                scales_K, codes_KW = quantise(stream.read(span))
            else:
                scales_K, codes_KW = stream.read_blocks(spec.name, own)
            if used_before_R[-1] < spec.rows:
                largest_K = np.maximum.accumulate(scales_K).clip(min=largest)
                largest = largest_K[-1]
                is_idle_K = _idle_blocks(used_before_R, spec.size // spec.rows, own)
                scales_K[is_idle_K & (largest_K - scales_K >= NEGLIGIBLE_BITS)] = 0
            yield spec.name, span, scales_K, codes_KW


def _first_used_scale(stream: SectionStream, place: slice, idle_R: Array) -> int:
    """If a tensor begins with idle rows, return the scale with which its first used row begins."""
    row = int(idle_R.argmin()) if place.stop > place.start else 0
    if not row:
        return 0
    start = place.start + row * (place.stop - place.start) // len(idle_R)
    scales_K, _ = quantise(stream.read(slice(start, min(start + WIDTH, place.stop))))
    return int(scales_K[0])


def _idle_blocks(used_before_R: Array, row_width: int, span: slice) -> Array:
    """Return whether each block in a span of a tensor has only idle rows."""
    starts_K = np.arange(span.start, span.stop, WIDTH)
    last_rows_K = (np.minimum(starts_K + WIDTH, span.stop) - 1) // row_width
    is_idle_K: Array = used_before_R[starts_K // row_width] == used_before_R[last_rows_K + 1]
    return is_idle_K


def quantise(values_B: Tensor) -> tuple[Array, Array]:
    """Return the scales (K) and the codes (K, W) of some float32 values on any device."""
    values_KW = padded(values_B, WIDTH)
    if values_KW.is_cpu and (kernels := active()) is not None:
        return kernels.round.quantise_blocks(values_KW.numpy())
    codes = _INT8.codes(values_KW)
    return codes.scales_R.cpu().numpy(), codes.codes_RW.cpu().numpy()


def _values(scales_K: Array, codes_SW: Array, device: torch.device = _CPU) -> Tensor:
    """Return the flat values of some blocks. This is the reference for ``expand_blocks``."""
    sent_S = np.flatnonzero(scales_K).astype(np.int32)
    sent = (torch.from_numpy(each).to(device) for each in (codes_SW, scales_K[sent_S]))
    values_SW = _INT8.values(Codes(*sent))
    if len(sent_S) == len(scales_K):
        return values_SW.view(-1)
    values_KW = values_SW.new_zeros(len(scales_K), WIDTH)
    values_KW[torch.from_numpy(sent_S)] = values_SW
    return values_KW.view(-1)


class CompactReader(PayloadReader):
    """A ``compact`` payload. Only its scales are kept in memory."""

    def __init__(self, header_fields: tuple[int, ...], source: Source, layout: StateLayout) -> None:
        super().__init__(header_fields, source, layout)
        section = self._sections["parameter"]
        self._first_values, self._first_blocks = _unpadded_runs(self.layout)
        count = self._first_blocks[-1]
        self._scales_K = np.asarray(self._bytes(section.start, min(count, len(section))))
        lengths = (WIDTH * self._count_sent(span) for span in spans(count, _INDEXED_BLOCKS))
        self._offsets = [*accumulate(lengths, initial=section.start + count)]
        if self._offsets[-1] != section.stop:
            expected = self._offsets[-1] - section.start
            raise DecodeError(
                f"the parameter section has {len(section)} bytes, expected {expected}",
                code="payload-wrong-size",
            )

    def _count_sent(self, blocks: slice) -> int:
        return int(np.count_nonzero(self._scales_K[blocks]))

    def _codes(self, blocks: slice) -> Array:
        """Return the codes (S, W) of those that are sent."""
        index = blocks.start // _INDEXED_BLOCKS
        skipped = self._count_sent(slice(index * _INDEXED_BLOCKS, blocks.start))
        data = self._bytes(self._offsets[index] + WIDTH * skipped, WIDTH * self._count_sent(blocks))
        return np.frombuffer(data, np.int8).reshape(-1, WIDTH)

    def _validate_parameters(self) -> None:
        if self._scales_K.max(initial=0) > _INT8.LARGEST_SCALE:
            raise DecodeError(NON_FINITE_PARAMETERS, code="payload-invalid-values")
        if reason := next(filter(None, self._codes_errors()), None):
            raise DecodeError(f"payload is not canonical: {reason}", code="payload-not-canonical")

    def _codes_errors(self) -> Iterator[str | None]:
        for blocks in spans(len(self._scales_K), _INDEXED_BLOCKS):
            scales_K = self._scales_K[blocks]
            scales_S = torch.from_numpy(scales_K[scales_K != 0])
            yield _INT8.codes_error(Codes(torch.from_numpy(self._codes(blocks)), scales_S))
        runs = zip(pairwise(self._first_values), self._first_blocks[1:], strict=True)
        for (start, stop), end in runs:
            filled = (stop - start) % WIDTH
            if filled and self._codes(slice(end - 1, end))[:, filled:].any():
                yield "its padding is not zero"

    def _read_parameters(self, span: slice, into_B: Tensor) -> None:
        kernels = active()
        if kernels is None:
            self._upload_parameters(span, into_B)
            return
        values_B = into_B.numpy()
        for place, blocks, skipped in self._pieces(span):
            scales_K = self._scales_K[blocks]
            kernels.round.expand_blocks(scales_K, self._codes(blocks), skipped, values_B[place])

    def _upload_parameters(self, span: slice, into_B: Tensor) -> None:
        for place, blocks, skipped in self._pieces(span):
            values_B = _values(self._scales_K[blocks], self._codes(blocks), into_B.device)
            into_B[place] = values_B[skipped : skipped + place.stop - place.start]

    def _pieces(self, span: slice) -> Iterator[tuple[slice, slice, int]]:
        """Yield each run's place in a span, its blocks, and their values before the span."""
        start = span.start
        while start < span.stop:
            index = bisect_right(self._first_values, start) - 1
            stop = min(self._first_values[index + 1], span.stop)
            # This position counts the padding of the earlier tensors.
            position = WIDTH * self._first_blocks[index] + start - self._first_values[index]
            blocks = slice(position // WIDTH, -(-(position + stop - start) // WIDTH))
            yield slice(start - span.start, stop - span.start), blocks, position % WIDTH
            start = stop
