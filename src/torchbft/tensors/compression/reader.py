"""Reads a payload block by block, so that aggregation never holds a whole update in memory.

Shape suffixes: B values of one block, R rows (chunks) of a sparse payload.
"""

from __future__ import annotations

import os
import weakref
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from torchbft.primitives.errors import DecodeError, StorageError
from torchbft.tensors.compression import wire
from torchbft.tensors.exact import all_finite, spans
from torchbft.tensors.layout import AGREED_DTYPES, Kind, StateLayout
from torchbft.tensors.state_root import tensor_view
from torchbft.tensors.update import NON_FINITE_PARAMETERS, buffers_error

if TYPE_CHECKING:
    from torchbft.tensors.compression.codec import Codec


class InMemory:
    """A payload's bytes in memory."""

    def __init__(self, data: bytes | bytearray | memoryview) -> None:
        self._view = memoryview(data).cast("B")
        self.size = self._view.nbytes

    def fill(self, offset: int, into: memoryview) -> None:
        into[:] = self._view[offset : offset + into.nbytes]


class InFile:
    """A payload's bytes in a file, which may be renamed or removed while it is read."""

    def __init__(self, path: Path) -> None:
        self._path = path
        try:
            self._descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        except OSError as error:
            raise self._error(error.strerror) from error
        weakref.finalize(self, os.close, self._descriptor)
        self.size = os.fstat(self._descriptor).st_size

    def fill(self, offset: int, into: memoryview) -> None:
        while into.nbytes:
            try:
                count = os.preadv(self._descriptor, [into], offset)
            except OSError as error:
                raise self._error(error.strerror) from error
            if not count:
                raise self._error("the file was truncated")
            into, offset = into[count:], offset + count

    def _error(self, cause: str | None) -> StorageError:
        return StorageError(
            f"cannot read the payload: {cause}",
            where=str(self._path),
            code="payload-read-failed",
            hint="check the path and its disk, then restart",
        )


class PayloadReader:
    """An update that stays in its payload. ``advance`` accepts it in place of an ``Update``.

    The constructor checks the header and the sizes, and ``validate`` the values; both raise
    DecodeError. ``layout`` has the tensors that the payload contains.
    """

    def __init__(self, codec: Codec, source: InMemory | InFile, layout: StateLayout) -> None:
        if source.size > (limit := codec.max_bytes(layout)):
            raise DecodeError(
                f"payload of {source.size} bytes exceeds {limit}", code="payload-too-large"
            )
        self._codec, self._source = codec, source
        head = self._bytes(0, min(source.size, wire.max_head_bytes(layout)))
        expected = wire.preamble(codec.selector, codec.quantiser)
        self.layout, self._sections = wire.split(head, source.size, expected, layout)
        section, size = self._sections["parameter"], self.layout.parameter_count
        rows = -(-size // codec.row_width)
        scales = rows if codec.quantiser.row_width else 0
        self._firsts_R = np.zeros(0, np.int64)
        """Of a sparse payload: the number of values before each row, and in all of them."""
        if codec.selector is None:
            widths = [scales, size * codec.quantiser.code_dtype.itemsize]
        else:
            self._firsts_R = self._count_values(section, rows, codec.selector.k)
            total = int(self._firsts_R[-1])
            widths = [2 * rows, scales, 2 * total, total * codec.quantiser.code_dtype.itemsize]
        if sum(widths) != len(section):
            problem = "short" if sum(widths) > len(section) else "long"
            raise DecodeError(f"the parameter section is too {problem}", code="payload-wrong-size")
        self._columns = [section.start + sum(widths[:i]) for i in range(len(widths))]

    def _count_values(self, section: range, rows: int, k: int) -> np.ndarray:
        if 2 * rows > len(section):
            raise DecodeError("the parameter section is too short", code="payload-wrong-size")
        counts_R = np.frombuffer(self._bytes(section.start, 2 * rows), "<u2")
        if counts_R.max(initial=0) > k:
            raise DecodeError(f"a chunk has more than k={k} values", code="payload-not-canonical")
        return np.concatenate([[0], np.cumsum(counts_R, dtype=np.int64)])

    def validate(self) -> None:
        """Raise DecodeError unless every value is canonical and passes ``update.check``."""
        for span in spans(self.layout.parameter_count, self._codec.block_values):
            if not all_finite(self._decode(span.start, span.stop, check=True)):
                raise DecodeError(NON_FINITE_PARAMETERS, code="payload-invalid-values")
        reason = buffers_error(self.layout, self.read)
        if reason is not None:
            raise DecodeError(reason, code="payload-invalid-values")

    def read(self, kind: Kind, span: slice, into_B: Tensor | None = None) -> Tensor:
        """Return consecutive values of one group, written to contiguous ``into_B`` if given."""
        dtype = AGREED_DTYPES[kind]
        if into_B is None:
            into_B = torch.empty(span.stop - span.start, dtype=dtype, device="cpu")
        if not len(into_B):
            return into_B
        if kind != "parameter" or self._codec.lossless:
            offset = self._sections[kind].start + span.start * dtype.itemsize
            self._source.fill(offset, tensor_view(into_B))
            return into_B
        width = self._codec.row_width
        start = span.start - span.start % width
        stop = min(span.stop + -span.stop % width, self.layout.parameter_count)
        return into_B.copy_(self._decode(start, stop)[span.start - start : span.stop - start])

    def _decode(self, start: int, stop: int, *, check: bool = False) -> Tensor:
        """Decode whole rows, by cutting out the section that they would have alone."""
        codec, code = self._codec, self._codec.quantiser.code_dtype.itemsize
        first, last = start // codec.row_width, -(-stop // codec.row_width)
        scales = (first, last) if codec.quantiser.row_width else (0, 0)
        if codec.selector is None:
            ranges = [scales, (start * code, stop * code)]
        else:
            low, high = int(self._firsts_R[first]), int(self._firsts_R[last])
            ranges = [(2 * first, 2 * last), scales, (2 * low, 2 * high), (low * code, high * code)]
        section = np.empty(sum(end - begin for begin, end in ranges), np.uint8).data
        rest = section
        for column, (begin, end) in zip(self._columns, ranges, strict=True):
            self._source.fill(column + begin, rest[: end - begin])
            rest = rest[end - begin :]
        return codec.read_section(section, stop - start, check=check)

    def _bytes(self, offset: int, size: int) -> memoryview:
        data = memoryview(bytearray(size))
        self._source.fill(offset, data)
        return data
