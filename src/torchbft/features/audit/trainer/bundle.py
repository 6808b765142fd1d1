"""A file of consecutive sections that is written as a stream and read through a memory map.

    file = magic (16) | sections | index | length of the index (4, big-endian)

The index is the wire encoding of the sections' lengths.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import accumulate, pairwise
from typing import BinaryIO

from torchbft.features.audit.trainer.snapshots import TensorSnapshot
from torchbft.primitives import wire
from torchbft.primitives.digests import Buffer
from torchbft.primitives.errors import INPUT_ERRORS, DecodeError
from torchbft.tensors.files import tensor_file

MAGIC = b"torchbft-audit/1"
MAX_INDEX_BYTES = 1 << 24
"""Enough for a round of a million steps."""

_TRAILER_BYTES = 4


class BundleWriter:
    """Appends sections to an open file. ``close`` completes the file, but leaves it open."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._lengths: list[int] = []
        file.write(MAGIC)

    def add(self, chunks: Iterable[Buffer]) -> None:
        """Write one section."""
        self._lengths.append(sum(self._file.write(chunk) for chunk in chunks))

    def add_snapshot(self, snapshot: TensorSnapshot) -> None:
        """Write tensors as one section, in the safetensors format."""
        entries = {name: tensor_file.TensorEntry.of(tensor) for name, tensor in snapshot.items()}
        self.add(tensor_file.encode(entries, {}))

    def close(self) -> None:
        """Write the index."""
        index = wire.encode(self._lengths)
        self._file.write(index + len(index).to_bytes(_TRAILER_BYTES, "big"))


def read_sections(data: memoryview) -> list[memoryview]:
    """Return the sections of an untrusted file as views. Raises DecodeError if it is malformed."""
    index_bytes = int.from_bytes(data[-_TRAILER_BYTES:], "big")
    end = data.nbytes - _TRAILER_BYTES - index_bytes
    if end < len(MAGIC) or data[: len(MAGIC)] != MAGIC:
        raise DecodeError("it does not have the format of torchbft's audit files")
    index = data[end:-_TRAILER_BYTES]
    lengths = wire.decode(index, tuple[wire.Count, ...], limit=MAX_INDEX_BYTES)
    if not lengths or len(MAGIC) + sum(lengths) != end:
        raise DecodeError(f"its sections have {sum(lengths):,} bytes, not {end - len(MAGIC):,}")
    edges = accumulate(lengths, initial=len(MAGIC))
    return [data[start:stop] for start, stop in pairwise(edges)]


def read_snapshot(section: memoryview) -> TensorSnapshot:
    """Return the tensors of an untrusted section. Raises DecodeError if it is malformed."""
    try:
        writable = memoryview(bytearray(section)) if section.readonly else section
        return tensor_file.decode(writable)[0]
    except INPUT_ERRORS as error:
        raise DecodeError(f"invalid tensors: {error}") from None
