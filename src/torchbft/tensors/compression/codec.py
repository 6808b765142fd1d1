"""A codec: one way of writing an update, named in the run file.

Shape suffixes: D parameter values, R rows, W values of a row.

Only the parameter section is compressed. ``encode`` is the last operator that an audit replays, so
it is elementwise arithmetic and integer selection only: equal inputs give equal bytes on every CPU.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from itertools import chain
from pathlib import Path

import torch
from torch import Tensor

from torchbft.primitives.errors import DecodeError, MisuseError, PreconditionError
from torchbft.tensors.compression import wire
from torchbft.tensors.compression.quantiser import QUANTISERS, Codes, Quantiser
from torchbft.tensors.compression.reader import InFile, InMemory, PayloadReader
from torchbft.tensors.compression.residual import PendingResidual, Residual
from torchbft.tensors.compression.selector import MAX_CHUNK, ChunkTopK, padded
from torchbft.tensors.compression.transform import Identity, Transform
from torchbft.tensors.exact import spans
from torchbft.tensors.layout import AGREED_DTYPES, StateLayout
from torchbft.tensors.state_root import tensor_view
from torchbft.tensors.update import Update
from torchbft.tensors.workspace import lazy_zeros

BLOCK_VALUES = 1 << 17
"""Values that are encoded or decoded at once: the temporaries fit a core's cache."""
CODEC_NAMES = ("float32", "bfloat16", "int8", "topk:CHUNK:K[:float32|bfloat16|int8]")
SPARSE_SAFE_RULES = frozenset({"norm_clipping+mean"})
"""Rules whose bound holds on raw sparse messages: called bounded, not robust (DESIGN §4)."""


@dataclass(frozen=True)
class Codec:
    """Transform, selector (None: dense), quantiser. Build it with ``get_codec``."""

    name: str
    selector: ChunkTopK | None
    quantiser: Quantiser
    transform: Transform

    @property
    def robust_compatible(self) -> bool:
        """Whether decoded updates are dense estimates, which robust rules need."""
        return self.selector is None

    def check(self, rule_name: str, f: int) -> None:
        """Raise PreconditionError when this codec's messages defeat the rule."""
        if f > 0 and not self.robust_compatible and rule_name not in SPARSE_SAFE_RULES:
            raise PreconditionError(
                f"codec {self.name} is not robust with rule {rule_name} and f={f}: honest top-k"
                " updates barely overlap, so neither medians nor distances single out an attacker",
                code="sparse-codec-not-robust",
                hint="use a dense codec (int8), norm_clipping+mean (bounded, not robust), or f=0",
            )

    @property
    def lossless(self) -> bool:
        """Whether the parameter section holds the float32 values themselves."""
        return self.selector is None and self.quantiser.name == "float32"

    @property
    def row_width(self) -> int:
        """The number of consecutive values that are encoded together."""
        return self.selector.chunk if self.selector else self.quantiser.row_width or 1

    @property
    def block_values(self) -> int:
        """The number of values that are encoded or decoded at once: whole rows."""
        return max(BLOCK_VALUES // self.row_width, 1) * self.row_width

    def payload_bytes(self, layout: StateLayout) -> int:
        """Length of a payload of the tensors that ``layout`` stores; an upper bound if sparse."""
        buffers = 4 * layout.float_buffer_count + 8 * layout.int_buffer_count
        return wire.head_bytes(layout) + self._section_bytes(layout.parameter_count) + buffers

    def max_bytes(self, layout: StateLayout) -> int:
        """Length of the longest payload for this model, with every frozen tensor unfrozen; nothing
        longer is read from a peer."""
        mask = wire.max_head_bytes(layout) - wire.HEADER.size
        return self.payload_bytes(layout.architecture) + mask

    def _section_bytes(self, size: int) -> int:
        rows, code = -(-size // self.row_width), self.quantiser.code_dtype.itemsize
        scales = rows if self.quantiser.row_width else 0
        if self.selector is None:
            return scales + size * code
        return scales + rows * (2 + self.selector.k * (2 + code))

    def encode(
        self, update: Update, residual: Residual | None = None
    ) -> tuple[bytes, PendingResidual]:
        """Write ``update`` plus ``residual`` (default zero). Total: values that are not finite are
        written too, so that receivers refuse them by name.

        Returns the payload and the residual that is pending until the block is final.
        """
        size = wire.head_bytes(update.layout) + self._section_bytes(len(update.parameters_D))
        size += update.float_buffers_B.nbytes + update.int_buffers_I.nbytes
        payload, pending = self.encode_into(memoryview(bytearray(size)), update, residual)
        return bytes(payload), pending

    def parameters_view(self, buffer: memoryview, layout: StateLayout) -> Tensor:
        """Return the place of the parameters in a lossless payload of ``layout`` (float32 D).

        An update that is computed there is encoded in place by ``encode_into``.
        """
        return self._values_at(buffer, wire.head_bytes(layout), layout.parameter_count)

    @staticmethod
    def _values_at(buffer: memoryview, start: int, size: int) -> Tensor:
        return wire.read(buffer[start : start + 4 * size], torch.float32)

    def encode_into(
        self, buffer: memoryview, update: Update, residual: Residual | None = None
    ) -> tuple[memoryview, PendingResidual]:
        """As ``encode``, block by block, into a buffer of ``payload_bytes`` bytes."""
        update_D, size = update.parameters_D, len(update.parameters_D)
        before_D = lazy_zeros(size) if residual is None else residual.values_D
        if before_D.shape != update_D.shape:
            raise MisuseError("the residual and the update differ in size", where="codec")
        start = wire.head_bytes(update.layout)
        sent_D = self._values_at(buffer, start, size) if self.lossless else lazy_zeros(size)
        # The codes of a dense section have a known place. All other columns wait until the end.
        scales = -(-size // self.row_width) if self.quantiser.row_width else 0
        end, columns = start + scales, []
        for span in spans(size, self.block_values):
            total_B = update_D[span] if residual is None else update_D[span] + before_D[span]
            parts, sent_B = self._write(self.transform.forward(total_B))
            if not self.lossless:
                sent_D[span] = self.transform.inverse(sent_B)
            if self.selector is None:
                end, parts = _put(buffer, end, parts[-1:]), parts[:-1]
            columns.append(parts)
        end = max(end, _put(buffer, start, chain.from_iterable(zip(*columns, strict=True))))
        _put(
            buffer,
            0,
            [wire.head(wire.preamble(self.selector, self.quantiser), end - start, update)],
        )
        end = _put(buffer, end, map(tensor_view, (update.float_buffers_B, update.int_buffers_I)))
        return buffer[:end], PendingResidual(before_D, update_D, sent_D)

    def decode(self, payload: bytes | bytearray | memoryview, layout: StateLayout) -> Update:
        """Read foreign bytes: an update that passes ``check``, or DecodeError with the reason.

        Canonical: no two byte strings give the same update. Memory is bounded by the layout.
        """
        reader = PayloadReader(self, InMemory(payload), layout)
        reader.validate()
        own = reader.layout
        parameters_D, float_buffers_B, int_buffers_I = (
            reader.read(kind, slice(0, own.count(kind))) for kind in AGREED_DTYPES
        )
        return Update(parameters_D, float_buffers_B, int_buffers_I, own)

    def open(self, path: Path, layout: StateLayout, *, validated: bool = False) -> PayloadReader:
        """As ``decode``, for a payload that stays in its file. Raises StorageError as well.

        Args:
            validated: The same file was opened without error before; skip the pass over it.
        """
        reader = PayloadReader(self, InFile(path), layout)
        if not validated:
            reader.validate()
        return reader

    def _write(self, values_D: Tensor) -> tuple[tuple[memoryview, ...], Tensor]:
        """The columns of a parameter section, and the values that it stands for (float32 D)."""
        size = len(values_D)
        if self.selector is None:
            codes = self.quantiser.codes(padded(values_D, self._width(size)))
            return wire.write_dense(codes, size), self._dense(codes, size)
        values_RW, indices_RW = self.selector.select(values_D)
        codes = self.quantiser.codes(values_RW)
        # A row that is not finite is NaN throughout, also where it is filled up with zeros.
        said_RW = torch.where(values_RW == 0, 0.0, self.quantiser.values(codes))
        columns = wire.write_sparse(codes, indices_RW, said_RW != 0)
        return columns, self.selector.scatter(said_RW, indices_RW, size)

    def read_section(self, section: memoryview, size: int, *, check: bool) -> Tensor:
        """Decode a parameter section of ``size`` values; ``check`` rejects non-canonical codes."""
        if self.selector is None:
            codes = wire.read_dense(section, self.quantiser, size)
            values_D = self._dense(codes, size)
        else:
            codes, indices_RW = wire.read_sparse(section, self.selector, self.quantiser, size)
            values_D = self.selector.scatter(self.quantiser.values(codes), indices_RW, size)
        if check and (fault := self.quantiser.fault(codes)) is not None:
            raise DecodeError(f"payload is not canonical: {fault}", code="payload-not-canonical")
        return self.transform.inverse(values_D)

    def _dense(self, codes: Codes, size: int) -> Tensor:
        """The values of codes that nobody else holds; a copy only where a row was filled up."""
        flat = self.quantiser.values(codes).reshape(-1)
        return flat if len(flat) == size else flat[:size].clone()

    def _width(self, size: int) -> int:
        return self.quantiser.row_width or max(size, 1)


def _put(buffer: memoryview, offset: int, parts: Iterable[bytes | memoryview]) -> int:
    """Write parts one after the other; return where they end."""
    for part in parts:
        buffer[offset : offset + len(part)] = part
        offset += len(part)
    return offset


def get_codec(name: str) -> Codec:
    """The codec of a run file: ``float32``, ``bfloat16``, ``int8``, ``topk:4096:64`` (values in
    bfloat16) or ``topk:4096:64:int8``. Raises PreconditionError for any other name."""
    parts = name.split(":")
    if len(parts) == 1 and name in QUANTISERS:
        return Codec(name, None, QUANTISERS[name], Identity())
    sparse = len(parts) in (3, 4) and parts[0] == "topk" and all(map(_is_count, parts[1:3]))
    quantiser = QUANTISERS.get(parts[3] if len(parts) == 4 else "bfloat16")
    if not sparse or quantiser is None:
        raise PreconditionError(
            f"unknown codec {name[:80]!r}",
            code="unknown-codec",
            hint=f"use one of {', '.join(CODEC_NAMES)}",
        )
    chunk, k = int(parts[1]), int(parts[2])
    if not 1 <= k <= chunk <= MAX_CHUNK or k == MAX_CHUNK:
        raise PreconditionError(
            f"codec {name} requires 1 <= k <= chunk <= {MAX_CHUNK} and k < {MAX_CHUNK}",
            code="invalid-codec-parameter",
        )
    return Codec(name, ChunkTopK(chunk, k), quantiser, Identity())


def _is_count(text: str) -> bool:
    return text.isascii() and text.isdecimal() and len(text) <= 6 and not text.startswith("0")


def max_payload_bytes(layout: StateLayout, codec: Codec) -> int:
    """Length of the longest payload of a round; the bound for network and storage."""
    return codec.max_bytes(layout)
