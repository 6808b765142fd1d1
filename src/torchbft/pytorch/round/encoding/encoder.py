"""Turn the boxes of a member's update into its payload, without holding the update as a whole.

``mask`` and ``compact`` are quantised on the ranks' devices. With the other codecs, rank 0 reads
the values block by block, and sends back what each block decodes to.

Shape suffix: B values of one block.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from torchbft.primitives.filemap import MIN_MAPPED_BYTES, map_file, shared_buffer
from torchbft.pytorch.round.encoding.compact_encoder import encode_blocks, read_blocks
from torchbft.pytorch.round.encoding.mask_encoder import BoxTotals, EncodedSpan, encode_mask_
from torchbft.pytorch.round.model_sync import Changes
from torchbft.pytorch.sharding.box import Split
from torchbft.pytorch.sharding.ranks import Ranks
from torchbft.pytorch.sharding.whole import FlatVector, Shard, WholeTensor, assemble, shards_of
from torchbft.storage.fsync import storage_error
from torchbft.tensors.compression import BaseCodec, wire
from torchbft.tensors.compression.base import SectionStream
from torchbft.tensors.compression.mask import MaskCodec
from torchbft.tensors.dtensors import local_values
from torchbft.tensors.files.state_root import tensor_view
from torchbft.tensors.layout import AGREED_DTYPES, Kind, StateLayout
from torchbft.tensors.update import NON_FINITE_PARAMETERS, Update, buffers_error

_BUFFER_KINDS: tuple[Kind, ...] = ("float_buffer", "int_buffer")
"""In the order in which a payload ends with them."""


class EncodedUpdate(NamedTuple):
    """A payload, which is empty except on rank 0, or why the others would reject it."""

    payload: memoryview
    fault: str


class _PayloadOutput(NamedTuple):
    """Functions that write bytes at an offset of a payload, and that return its memory."""

    write: Callable[[int, bytes | memoryview], None]
    contents: Callable[[], memoryview]


class UpdateEncoder:
    """Encodes one member's updates. Its methods are collective.

    Args:
        codec: The run's codec.
        ranks: The member's processes.
        splits: How each tensor of the model is split.
        folder: Where a sharded member keeps a large payload, or None for the temporary directory.
    """

    def __init__(
        self, codec: BaseCodec, ranks: Ranks, splits: Mapping[str, Split], folder: Path | None
    ) -> None:
        self._codec = codec
        self._ranks = ranks
        self.splits = splits
        self._folder = folder
        self._is_sharded = not all(split.is_replicated for split in splits.values())
        self._buffer = memoryview(b"")

    def encode(
        self,
        layout: StateLayout,
        live: Mapping[str, Tensor],
        totals: Mapping[str, Tensor] | Changes,
        turn: int,
        encoded: Mapping[str, Sequence[EncodedSpan | None]] | None = None,
        *,
        keeps_unsent: bool = True,
        byte_limit: int = 0,
    ) -> EncodedUpdate:
        """Encode an update. A large payload is valid until the next call.

        Args:
            layout: The update's layout.
            live: The model's tensors, for the buffers.
            totals: The values to send. Error feedback needs flat tensors, in which a lossy codec
                leaves what it does not send.
            turn: The number of earlier rounds that counted.
            encoded: See ``encode_mask_``.
            keeps_unsent: False if flat ``totals`` are of no further use.
            byte_limit: See ``SectionStream``. It needs flat ``totals``.
        """
        ranks = self._ranks
        section = None
        if isinstance(self._codec, MaskCodec):
            names = (spec.name for spec, _ in layout.group("parameter"))
            boxes = {name: _totals_of(name, totals, live) for name in names}
            section = encode_mask_(
                self._codec, boxes, self.splits, layout, turn, ranks, encoded or {}
            )
            if section is None:
                return _without_payload(NON_FINITE_PARAMETERS)
        shards = self._shards(layout, live, totals)
        wants_sent = keeps_unsent and not callable(totals)
        write = partial(
            self._payload, layout, section, turn, wants_sent=wants_sent, byte_limit=byte_limit
        )
        written = assemble(ranks, shards, write)
        if written is None:
            written = _without_payload("")
        return EncodedUpdate(written.payload, ranks.broadcast(written.fault))

    def gather(self, layout: StateLayout, live: Mapping[str, Tensor], changes: Changes) -> Update:
        """Return a whole update, in a member of one process."""

        def gather(tensors: dict[str, WholeTensor]) -> Update:
            return Update(
                _whole(layout, "parameter", tensors),
                _whole(layout, "float_buffer", tensors),
                _whole(layout, "int_buffer", tensors),
                layout,
            )

        update = assemble(self._ranks, self._shards(layout, live, changes), gather)
        assert update is not None, "a member of several ranks never needs its whole update"
        return update

    def _shards(
        self,
        layout: StateLayout,
        live: Mapping[str, Tensor],
        totals: Mapping[str, Tensor] | Changes,
    ) -> dict[str, Shard]:
        """Writing to a parameter's shard subtracts from its total."""
        buffers = {
            spec.name: live[spec.name] for spec in layout.tensors if spec.kind != "parameter"
        }
        shards = shards_of(self._ranks, buffers)
        for spec, _ in layout.group("parameter"):
            split = self.splits[spec.name]
            if callable(totals):
                shard = Shard(split, torch.float32, partial(totals, spec.name))
            else:
                total = totals[spec.name]
                shard = Shard(split, torch.float32, total.__getitem__, partial(_subtract, total))
            shards[spec.name] = replace(shard, encode=partial(encode_blocks, shard.read))
        return shards

    def _payload(
        self,
        layout: StateLayout,
        section: bytes | None,
        turn: int,
        tensors: dict[str, WholeTensor],
        *,
        wants_sent: bool,
        byte_limit: int,
    ) -> EncodedUpdate:
        """On rank 0: write the payload. ``section`` has the parameters, if they are encoded."""
        buffers = {kind: _whole(layout, kind, tensors) for kind in _BUFFER_KINDS}
        values = _vector(layout, "parameter", tensors)
        start = wire.head_bytes(layout)
        with self._output(self._codec.payload_bytes(layout)) as output:

            def write_section(offset: int, data: bytes | memoryview) -> None:
                output.write(start + offset, data)

            if section is None:
                blocks = partial(read_blocks, tensors)
                stream = SectionStream(
                    values.read, values.write, write_section, wants_sent, blocks, byte_limit
                )
                length = self._codec.stream_section(stream, layout, turn)
            else:
                length = len(section)
                write_section(0, section)
            if length is None:
                return _without_payload(NON_FINITE_PARAMETERS)
            fault = buffers_error(layout, lambda kind, span: buffers[kind][span])
            if fault:
                return _without_payload(fault)
            # The head comes last, because it holds the section's length.
            output.write(0, wire.encode_layout_head(self._codec.header_fields, length, layout))
            tail = b"".join(map(tensor_view, buffers.values()))
            output.write(start + length, tail)
            return EncodedUpdate(output.contents()[: start + length + len(tail)], "")

    def _output(self, size: int) -> AbstractContextManager[_PayloadOutput]:
        """Return the place for a payload of up to ``size`` bytes. The node can map a large one."""
        if self._is_sharded and size >= MIN_MAPPED_BYTES:
            return _file_output(self._folder)
        if size < MIN_MAPPED_BYTES:
            self._buffer = memoryview(bytearray(size))
        elif self._buffer.nbytes != size:
            self._buffer = shared_buffer(size)
        return nullcontext(_memory_output(self._buffer))


@contextmanager
def _file_output(folder: Path | None) -> Iterator[_PayloadOutput]:
    try:
        with tempfile.TemporaryFile(dir=folder) as file:

            def write(offset: int, data: bytes | memoryview) -> None:
                file.seek(offset)
                file.write(data)
                file.flush()

            yield _PayloadOutput(write, lambda: map_file(file.fileno()))
    except OSError as error:
        place = folder or Path(tempfile.gettempdir())
        raise storage_error(error, place, "writing an update") from error


def _memory_output(buffer: memoryview) -> _PayloadOutput:
    def write(offset: int, data: bytes | memoryview) -> None:
        buffer[offset : offset + len(data)] = data

    return _PayloadOutput(write, lambda: buffer)


def _without_payload(fault: str) -> EncodedUpdate:
    return EncodedUpdate(memoryview(b""), fault)


def _subtract(total: Tensor, span: slice, sent_B: Tensor) -> None:
    total[span].sub_(sent_B)


def _totals_of(
    name: str, totals: Mapping[str, Tensor] | Changes, live: Mapping[str, Tensor]
) -> BoxTotals:
    """A residual is on the host, and crosses to its parameter's device in blocks."""
    if callable(totals):
        return BoxTotals(local_values(live[name]).device, partial(totals, name))
    total = totals[name]
    device = local_values(live.get(name, total)).device
    return BoxTotals(device, total.__getitem__, total)


def _vector(layout: StateLayout, kind: Kind, tensors: Mapping[str, WholeTensor]) -> FlatVector:
    return FlatVector([tensors[spec.name] for spec, _ in layout.group(kind)], AGREED_DTYPES[kind])


def _whole(layout: StateLayout, kind: Kind, tensors: Mapping[str, WholeTensor]) -> Tensor:
    vector = _vector(layout, kind, tensors)
    return vector.read(slice(0, vector.size)).clone()
