"""Read a payload block by block, so that aggregation never holds a whole update in memory.

Shape suffixes: B values of one block, R rows (chunks) of a sparse payload.
"""

from __future__ import annotations

import os
import weakref
from abc import ABC, abstractmethod
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from torchbft.primitives.errors import DecodeError, StorageError
from torchbft.tensors.compression import wire
from torchbft.tensors.compression.section import SectionFormat
from torchbft.tensors.exact import all_finite, spans
from torchbft.tensors.layout import AGREED_DTYPES, Kind, StateLayout
from torchbft.tensors.threads import for_each
from torchbft.tensors.update import NON_FINITE_PARAMETERS, Update, buffers_error


class MemorySource:
    """A payload in memory."""

    def __init__(self, data: bytes | bytearray | memoryview) -> None:
        self._view = memoryview(data).cast("B")
        self.size = self._view.nbytes

    def fill(self, offset: int, into: memoryview) -> None:
        """Fill ``into`` with the bytes from ``offset`` on."""
        into[:] = self._view[offset : offset + into.nbytes]


class FileSource:
    """A payload in a file. The file may be renamed or unlinked while it is being read."""

    def __init__(self, path: Path) -> None:
        self._path = path
        try:
            self._descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        except OSError as error:
            raise self._error(error.strerror) from error
        weakref.finalize(self, os.close, self._descriptor)
        self.size = os.fstat(self._descriptor).st_size

    def fill(self, offset: int, into: memoryview) -> None:
        """Fill ``into`` with the bytes from ``offset`` on, or raise ``StorageError``."""
        while into.nbytes:
            try:
                count = os.preadv(self._descriptor, [into], offset)
            except OSError as error:
                raise self._error(error.strerror) from error
            if not count:
                raise self._error("the file was truncated")
            into = into[count:]
            offset = offset + count

    def _error(self, cause: str | None) -> StorageError:
        return StorageError(
            f"cannot read the payload: {cause}",
            where=str(self._path),
            code="payload-read-failed",
            hint="check the path and its disk, then restart",
        )


Source = MemorySource | FileSource


class PayloadReader(ABC):
    """An update that is decoded on demand. ``advance`` accepts it in place of an ``Update``.

    The constructor checks the header and the section sizes, and ``validate`` checks the values.
    Both raise ``DecodeError``.

    Attributes:
        layout: The tensors that the payload contains.
    """

    def __init__(self, header_fields: tuple[int, ...], source: Source, layout: StateLayout) -> None:
        self._source = source
        head = self._bytes(0, min(source.size, wire.max_head_bytes(layout)))
        self.layout, self._sections = wire.decode_head(head, source.size, header_fields, layout)

    def validate(self) -> None:
        """Raise ``DecodeError`` unless every value is canonical and passes ``update_error``."""
        self._validate_parameters()
        reason = buffers_error(self.layout, self.read)
        if reason is not None:
            raise DecodeError(reason, code="payload-invalid-values")

    def read(self, kind: Kind, span: slice, into_B: Tensor | None = None) -> Tensor:
        """Return consecutive values of one group, written to contiguous ``into_B`` if given.

        For parameters, that may be on an accelerator.
        """
        if into_B is None:
            into_B = torch.empty(span.stop - span.start, dtype=AGREED_DTYPES[kind], device="cpu")
        if span.stop == span.start:
            return into_B
        if kind != "parameter":
            self._read_plain(kind, span, into_B)
        elif into_B.is_cpu:
            self._read_parameters(span, into_B)
        else:
            self._upload_parameters(span, into_B)
        return into_B

    def update(self) -> Update:
        """Return the whole update, with dense parameters."""
        parameters_D, float_buffers_B, int_buffers_I = (
            self.read(kind, slice(0, self.layout.count(kind))) for kind in AGREED_DTYPES
        )
        return Update(parameters_D, float_buffers_B, int_buffers_I, self.layout)

    @abstractmethod
    def _validate_parameters(self) -> None:
        """Raise ``DecodeError`` unless the parameters are finite and canonical."""

    @abstractmethod
    def _read_parameters(self, span: slice, into_B: Tensor) -> None:
        """Decode a non-empty run of the parameters."""

    def _upload_parameters(self, span: slice, into_B: Tensor) -> None:
        """The same for an accelerator, which should get as few bytes as possible."""
        into_B.copy_(self.read("parameter", span))

    def _read_plain(self, kind: Kind, span: slice, into_B: Tensor) -> None:
        offset = self._sections[kind].start + span.start * into_B.itemsize
        self._source.fill(offset, into_B.numpy().data.cast("B"))

    def _parameter_section(self) -> memoryview:
        section = self._sections["parameter"]
        return self._bytes(section.start, len(section))

    def _bytes(self, offset: int, size: int) -> memoryview:
        data = np.empty(size, np.uint8).data
        self._source.fill(offset, data)
        return data


class SectionReader(PayloadReader):
    """A payload in a ``SectionFormat``, which is read from its source one block at a time."""

    def __init__(self, form: SectionFormat, source: Source, layout: StateLayout) -> None:
        super().__init__(form.header_fields, source, layout)
        self._format = form
        section = self._sections["parameter"]
        size = self.layout.parameter_count
        rows = form.rows(size)
        scales = form.scale_bytes(size)
        code = form.quantiser.code_dtype.itemsize
        if form.selector is None:
            widths = [scales, size * code]
        else:
            self._offsets_R = self._row_offsets(section, rows, form.selector.k)
            total = int(self._offsets_R[-1])
            widths = [2 * rows, scales, 2 * total, total * code]
        if sum(widths) != len(section):
            raise DecodeError(
                f"the parameter section has {len(section)} bytes, expected {sum(widths)}",
                code="payload-wrong-size",
            )
        self._columns = [section.start + sum(widths[:i]) for i in range(len(widths))]

    def _row_offsets(self, section: range, rows: int, k: int) -> np.ndarray:
        """Return how many values a sparse section stores before each row, then the total."""
        if 2 * rows > len(section):
            raise DecodeError("the parameter section is too short", code="payload-wrong-size")
        counts_R = np.frombuffer(self._bytes(section.start, 2 * rows), "<u2")
        if counts_R.max(initial=0) > k:
            raise DecodeError(f"a chunk has more than k={k} values", code="payload-not-canonical")
        return np.concatenate([[0], np.cumsum(counts_R, dtype=np.int64)])

    def _validate_parameters(self) -> None:
        def check(span: slice) -> None:
            if not all_finite(self._decode(span.start, span.stop, check=True)):
                raise DecodeError(NON_FINITE_PARAMETERS, code="payload-invalid-values")

        width = self._format.block_values
        for_each(check, spans(self.layout.parameter_count, width), width)

    def _read_parameters(self, span: slice, into_B: Tensor) -> None:
        if self._format.lossless:
            self._read_plain("parameter", span, into_B)
            return
        width = self._format.row_width
        start = span.start - span.start % width
        stop = min(span.stop + -span.stop % width, self.layout.parameter_count)
        into_B.copy_(self._decode(start, stop)[span.start - start : span.stop - start])

    def _decode(self, start: int, stop: int, *, check: bool = False) -> Tensor:
        """Decode the values from ``start`` to ``stop``, which must lie on row boundaries."""
        form = self._format
        code = self._format.quantiser.code_dtype.itemsize
        first = start // form.row_width
        last = form.rows(stop)
        scales = (first, last) if form.quantiser.row_width else (0, 0)
        if form.selector is None:
            ranges = [scales, (start * code, stop * code)]
        else:
            low = int(self._offsets_R[first])
            high = int(self._offsets_R[last])
            ranges = [(2 * first, 2 * last), scales, (2 * low, 2 * high), (low * code, high * code)]
        columns = [
            self._bytes(at + a, b - a) for at, (a, b) in zip(self._columns, ranges, strict=True)
        ]
        return form.decode(columns, stop - start, check=check)
