"""The codecs that a run file can name.

Only parameters are compressed. Encoding uses only elementwise arithmetic and integer selection, so
equal inputs give equal bytes on every CPU and an audit can replay it.

Shape suffixes: D parameter values, B values of one block.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import cached_property
from itertools import chain

import torch
from torch import Tensor

from torchbft.primitives.errors import MisuseError, PreconditionError
from torchbft.primitives.spelling import did_you_mean
from torchbft.tensors.compression import wire
from torchbft.tensors.compression.base import BaseCodec, SectionStream
from torchbft.tensors.compression.compact import CompactCodec
from torchbft.tensors.compression.mask import MaskCodec
from torchbft.tensors.compression.quantiser import QUANTISERS, Quantiser
from torchbft.tensors.compression.reader import SectionReader, Source
from torchbft.tensors.compression.residual import PendingResidual, Residual
from torchbft.tensors.compression.section import SectionFormat
from torchbft.tensors.compression.selector import MAX_CHUNK, ChunkTopK
from torchbft.tensors.compression.sparseloco import SparseLoCoCodec
from torchbft.tensors.exact import all_finite, spans
from torchbft.tensors.files.state_root import tensor_view
from torchbft.tensors.files.tensor_file import tensor_from_bytes
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.update import Update
from torchbft.tensors.workspace import lazy_zeros

CODEC_NAMES = (
    *("compact", "float32", "bfloat16", "int8", "topk:CHUNK:K[:float32|bfloat16|int8]"),
    *("mask[:KEY=VALUE,...]", "sparseloco[:KEY=VALUE,...]"),
)


@dataclass(frozen=True)
class Codec(BaseCodec):
    """A codec of float32, bfloat16 or int8 values. Create one with ``get_codec``.

    Attributes:
        name: The codec's name in a run file.
        selector: Chooses the values to send. None sends all of them.
        quantiser: Converts those values to integer codes.
    """

    name: str
    selector: ChunkTopK | None
    quantiser: Quantiser

    @cached_property
    def _section(self) -> SectionFormat:
        return SectionFormat(self.selector, self.quantiser)

    @property
    def robust_compatible(self) -> bool:
        """Whether decoded updates are dense, as robust rules require."""
        return self.selector is None

    @property
    def lossless(self) -> bool:
        """Whether the payload holds the plain float32 values."""
        return self._section.lossless

    @property
    def header_fields(self) -> tuple[int, ...]:
        """The payload header's selector, quantiser, reserved, chunk and k fields."""
        return self._section.header_fields

    def payload_bytes(self, layout: StateLayout) -> int:
        """Return the payload size for the tensors that ``layout`` stores; a bound if sparse."""
        return wire.frame_bytes(layout) + self._section.max_bytes(layout.parameter_count)

    def encode(
        self, update: Update, residual: Residual | None = None, *, turn: int = 0
    ) -> tuple[bytes, PendingResidual]:
        """Encode the sum of an update and the residual. See ``BaseCodec.encode``."""
        size = wire.head_bytes(update.layout) + self._section.max_bytes(len(update.parameters_D))
        size += update.float_buffers_B.nbytes + update.int_buffers_I.nbytes
        payload, pending = self.encode_into(memoryview(bytearray(size)), update, residual)
        return bytes(payload), pending

    def parameters_view(self, buffer: memoryview, layout: StateLayout) -> Tensor:
        """Return a float32 view (D,) of the parameters in a lossless payload buffer.

        ``encode_into`` encodes an update that was computed in this view in place.
        """
        return _float32_view(buffer, wire.head_bytes(layout), layout.parameter_count)

    def encode_into(
        self, buffer: memoryview, update: Update, residual: Residual | None = None
    ) -> tuple[memoryview, PendingResidual]:
        """Encode like ``encode``, block by block, into a buffer of ``payload_bytes`` bytes."""
        update_D = update.parameters_D
        size = len(update.parameters_D)
        before_D = lazy_zeros(size) if residual is None else residual.values_D
        if before_D.shape != update_D.shape:
            raise MisuseError("the residual and the update differ in size", where="codec")
        start = wire.head_bytes(update.layout)
        sent_D = _float32_view(buffer, start, size) if self.lossless else lazy_zeros(size)

        def read(span: slice) -> Tensor:
            return update_D[span] if residual is None else update_D[span] + before_D[span]

        def write(offset: int, data: bytes | memoryview) -> None:
            buffer[offset : offset + len(data)] = data

        stream = SectionStream(read, sent_D.__setitem__, lambda at, data: write(start + at, data))
        length, _ = self._write_section(stream, size)
        write(0, wire.encode_head(self.header_fields, length, update))
        model_buffers = update.float_buffers_B, update.int_buffers_I
        end = _write_parts(write, start + length, map(tensor_view, model_buffers))
        return buffer[:end], PendingResidual(before_D, update_D, sent_D)

    def stream_section(self, stream: SectionStream, layout: StateLayout, turn: int) -> int | None:
        length, is_finite = self._write_section(stream, layout.parameter_count)
        return length if is_finite else None

    def _write_section(self, stream: SectionStream, size: int) -> tuple[int, bool]:
        """Return the section's length, and whether its values are finite."""
        # Dense codes go straight to their known offset. Other columns are written at the end.
        end = self._section.scale_bytes(size)
        columns = []
        is_finite = True
        for span in spans(size, self._section.block_values):
            parts, sent_B = self._section.encode(stream.read(span))
            is_finite = is_finite and all_finite(sent_B)
            if not self.lossless:
                stream.on_sent(span, sent_B)
            if self.selector is None:
                end = _write_parts(stream.write, end, parts[-1:])
                parts = parts[:-1]
            columns.append(parts)
        rest = chain.from_iterable(zip(*columns, strict=True))
        return max(end, _write_parts(stream.write, 0, rest)), is_finite

    def _reader(self, source: Source, layout: StateLayout) -> SectionReader:
        return SectionReader(self._section, source, layout)


def _float32_view(buffer: memoryview, offset: int, size: int) -> Tensor:
    return tensor_from_bytes(buffer[offset : offset + 4 * size], torch.float32)


def _write_parts(
    write: Callable[[int, memoryview], object], offset: int, parts: Iterable[memoryview]
) -> int:
    """Write ``parts`` consecutively from ``offset``, and return the end offset."""
    for part in parts:
        write(offset, part)
        offset += len(part)
    return offset


def get_codec(name: str) -> BaseCodec:
    """Return the codec with this name.

    Args:
        name: ``"float32"``, ``"bfloat16"``, ``"int8"``, or ``"topk:CHUNK:K"`` to send the K largest
            magnitudes of every CHUNK values. Top-k sends bfloat16 values unless another format is
            appended, as in ``"topk:4096:64:int8"``. ``"mask"`` and ``"sparseloco"`` take named
            parameters, as in ``"mask:parts=6,bits=1"``. For them and for ``"compact"``, see
            ``docs/protocol/compression.md``.

    Raises:
        PreconditionError: The name is unknown, or a parameter is out of range.

    Example:
        >>> from torchbft.tensors.state import AgreedState
        >>> state = AgreedState.initial(torch.nn.Linear(4, 1, bias=False))
        >>> values = torch.tensor([0.5, -3.0, 0.25, 2.0])
        >>> codec = get_codec("topk:4:2")
        >>> payload, pending = codec.encode(
        ...     Update(values, state.float_buffers_B, state.int_buffers_I)
        ... )
        >>> codec.decode(payload, state.layout).parameters_D.tolist()
        [0.0, -3.0, 0.0, 2.0]
        >>> pending.settled(accepted=True).values_D.tolist()
        [0.5, 0.0, 0.25, 0.0]
    """
    if name == CompactCodec.name:
        return CompactCodec()
    parts = name.split(":")
    for kind in (MaskCodec, SparseLoCoCodec):
        if parts[0] == kind.kind:
            return kind.parse(name)
    if len(parts) == 1 and name in QUANTISERS:
        return Codec(name, None, QUANTISERS[name])
    sparse = len(parts) in (3, 4) and parts[0] == "topk" and all(map(_is_count, parts[1:3]))
    quantiser = QUANTISERS.get(parts[3] if len(parts) == 4 else "bfloat16")
    if not sparse or quantiser is None:
        kinds = {*QUANTISERS, "topk", CompactCodec.name, MaskCodec.kind, SparseLoCoCodec.kind}
        guess = "" if parts[0] in kinds else did_you_mean(parts[0], kinds)
        raise PreconditionError(
            f"unknown codec {name[:80]!r}",
            code="unknown-codec",
            hint=f"{guess}use one of {', '.join(CODEC_NAMES)}",
        )
    chunk = int(parts[1])
    k = int(parts[2])
    if not 1 <= k <= chunk <= MAX_CHUNK or k == MAX_CHUNK:
        raise PreconditionError(
            f"codec {name} requires 1 <= k <= chunk <= {MAX_CHUNK} and k < {MAX_CHUNK}",
            code="invalid-codec-parameter",
        )
    return Codec(name, ChunkTopK(chunk, k), quantiser)


def _is_count(text: str) -> bool:
    return text.isascii() and text.isdecimal() and len(text) <= 6 and not text.startswith("0")


def max_payload_bytes(layout: StateLayout, codec: BaseCodec) -> int:
    """Return ``codec.max_bytes(layout)``, the size limit for the network and for storage."""
    return codec.max_bytes(layout)
