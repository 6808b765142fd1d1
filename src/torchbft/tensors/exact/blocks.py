"""Read a matrix of any float dtype block by block, in the dtype that rules compute in.

Shape suffixes: N rows, D columns, B columns of one block.
"""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Protocol

import numpy as np
import torch
from torch import Tensor

from torchbft.tensors.exact.scaling import Array, Float64s
from torchbft.tensors.kernels import RowPointers
from torchbft.tensors.threads import map_in_order
from torchbft.tensors.workspace import pooled_bytes

COMPILED_COLUMNS = 1 << 16
"""Columns passed to a C kernel at a time: enough to split among several threads."""
READ_VALUES = 1 << 21
"""Limit on the values read at a time (8 MiB of float32). It applies if there are many rows."""
_SPANS_PER_JOB = 8
"""Jobs are this much longer than usual, because computing directly takes so little time."""


def working_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype that rules compute in: float64 for float64, otherwise float32."""
    return torch.float64 if dtype == torch.float64 else torch.float32


class RowSource(Protocol):
    """A float matrix (N, D) that is read in blocks: a tensor, a list of vectors, or files."""

    @property
    def shape(self) -> torch.Size:
        """The shape (N, D)."""

    @property
    def dtype(self) -> torch.dtype:
        """The dtype of the blocks."""

    @property
    def device(self) -> torch.device:
        """The device of the blocks."""

    def __getitem__(self, at: tuple[slice, slice], /) -> Tensor:
        """Return a block. It may be overwritten by the next call."""


class RowList:
    """A ``RowSource`` over separate vectors, which saves the pass over memory to stack them.

    Args:
        rows: Vectors (D,) with the same length, dtype and device.
    """

    def __init__(self, rows: Sequence[Tensor]) -> None:
        self.rows = rows
        self._block = rows[0].new_empty(0)
        self.shape = torch.Size((len(rows), len(rows[0])))
        self.dtype = rows[0].dtype
        self.device = rows[0].device

    def __getitem__(self, at: tuple[slice, slice]) -> Tensor:
        """Return a block, which is valid until the next one is read."""
        rows, span = at
        pieces = [row[span] for row in self.rows[rows]]
        size = len(pieces) * len(pieces[0])
        if len(self._block) < size:
            self._block = self._block.new_empty(size)
        return torch.stack(pieces, out=self._block[:size].view(len(pieces), len(pieces[0])))


class RoundRows(ABC):
    """A ``RowSource`` of a round's updates, which several threads may read at once.

    The methods that compute *directly* do so without decoding any block, if they can. Their results
    are bitwise identical to those from the blocks.

    Args:
        n: The number of updates.
        d: The number of columns.
    """

    dtype = torch.float32
    device = torch.device("cpu")

    def __init__(self, n: int, d: int) -> None:
        self.shape = torch.Size((n, d))
        self._own = threading.local()

    @abstractmethod
    def __getitem__(self, at: tuple[slice, slice], /) -> Tensor:
        """Return a block, which is valid until this thread reads the next."""

    def on_device(self, span: slice, device: torch.device) -> Tensor:
        """Return all rows in a span, like ``__getitem__``. An accelerator may decode them."""
        return self[:, span] if device.type == "cpu" else self._on_accelerator(span, device)

    def _on_accelerator(self, span: slice, device: torch.device) -> Tensor:
        return self[:, span].to(device)

    def buffer(self, rows: int, columns: int) -> Tensor:
        """Return memory for this thread's next block."""
        flat = getattr(self._own, "flat", None)
        if flat is None or len(flat) < rows * columns:
            flat = self._own.flat = pooled_bytes(4 * rows * columns).view(np.float32)
        return torch.from_numpy(flat[: rows * columns].reshape(rows, columns))

    def is_zero(self, span: slice) -> bool:
        """Return whether a span is known to hold only zeros."""
        return False

    def sum_directly(self, weights_N: Float64s, out_D: Tensor) -> bool:
        """Write the exact ``weighted_sum``, or return False."""
        return False

    def grams_directly(self, span: slice, width: int, *, is_centred: bool) -> Float64s | None:
        """Return a Gram matrix of the updates and zero for each block of a span, or None.

        They are the terms of the exact ``centred_gram``, or of ``gram`` unless ``is_centred``.
        """
        return None

    def shortcuts_without(self, edges_E: Array) -> RoundRows | None:
        """Return rows that compute directly as if some runs of columns were zero, or None."""
        return None


def map_spans[R](
    function: Callable[[slice], R], rows_ND: RowSource, spans: Iterable[slice]
) -> Iterator[R]:
    """Call a function with each wide span of the rows, on threads if they are ``RoundRows``."""
    if not isinstance(rows_ND, RoundRows):
        return map(function, spans)
    return map_in_order(function, spans, rows_ND.shape[0] * COMPILED_COLUMNS // _SPANS_PER_JOB)


def float32_blocks(rows_ND: RowSource, width: int = 1) -> Iterable[tuple[slice, RowPointers]]:
    """Convert CPU rows to the input of the C kernels: float32 with unit stride.

    Args:
        rows_ND: The rows. If they need no conversion, they are returned as a single block.
        width: Converted blocks are a multiple of this many columns wide.

    Returns:
        The column slice and the row pointers of each block.
    """
    d = rows_ND.shape[1]
    if rows_ND.dtype == torch.float32:
        if isinstance(rows_ND, Tensor) and rows_ND.stride()[1] == 1:
            return [(slice(0, d), RowPointers.of_matrix(rows_ND))]
        if isinstance(rows_ND, RowList) and all(row_D.stride(0) == 1 for row_D in rows_ND.rows):
            return [(slice(0, d), RowPointers.of_vectors(rows_ND.rows))]
    return ((span, read_float32(rows_ND, span)) for span in wide_spans(rows_ND, width))


def read_float32(rows_ND: RowSource, span: slice) -> RowPointers:
    """Return one block as the input of the C kernels."""
    return RowPointers.of_matrix(rows_ND[:, span].float().contiguous())


def wide_spans(rows_ND: RowSource, width: int) -> Iterable[slice]:
    """Return wide column slices for reading ``rows_ND``, each a multiple of ``width``.

    Wide slices matter because each read of separately stored rows costs one call per row.
    """
    n, d = rows_ND.shape
    columns = COMPILED_COLUMNS
    if isinstance(rows_ND, RoundRows):  # decoding a payload has a high cost per call
        columns *= 2
    step = max(1, min(columns, READ_VALUES // max(1, n)) // width) * width
    return (slice(start, min(start + step, d)) for start in range(0, d, step))


class Blocks:
    """NumPy access to column blocks: ``Blocks(rows_ND)[span]`` is an array (N, B).

    The array has the ``working_dtype``. It may share memory with the rows, so do not write to it.

    Args:
        rows_ND: The rows to read.
    """

    def __init__(self, rows_ND: RowSource) -> None:
        self._rows_ND = rows_ND
        working = working_dtype(rows_ND.dtype)
        plain = isinstance(rows_ND, Tensor) and rows_ND.dtype == working
        self._array_ND: Array | None = None
        if plain and rows_ND.device.type == "cpu":
            self._array_ND = rows_ND[:, :].numpy()
        self._working = working

    def __getitem__(self, span: slice) -> Array:
        if self._array_ND is not None:
            return self._array_ND[:, span]
        block: Array = self._rows_ND[:, span].to("cpu", self._working).numpy()
        return block
