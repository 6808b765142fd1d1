"""Rows of any float dtype, read block by block in the dtype in which rules compute.

Shapes: N rows, D columns, B columns of one block.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Protocol

import torch
from torch import Tensor

from torchbft.tensors.exact.scaling import Array
from torchbft.tensors.kernels import Rows

COMPILED_COLUMNS = 1 << 16
"""Columns handed to compiled loops at once: a share for each of some threads."""
READ_VALUES = 1 << 21
"""Of many rows fewer columns are read: 8 MiB of float32."""


def working_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype of a rule's blocks: float64 for float64, float32 for everything else."""
    return torch.float64 if dtype == torch.float64 else torch.float32


class RowSource(Protocol):
    """N float rows of D values that are read by blocks: a tensor (N, D), or pieces, or files."""

    @property
    def shape(self) -> torch.Size:
        """(N, D)."""

    @property
    def dtype(self) -> torch.dtype:
        """Of the rows that are read."""

    @property
    def device(self) -> torch.device:
        """Where the blocks are."""

    def __getitem__(self, at: tuple[slice, slice], /) -> Tensor:
        """The rows and columns asked for, perhaps valid until the next call only."""


class RowList:
    """Rows (D,) that lie apart, read as a matrix (N, D) block by block: one that held them all
    would cost a pass over memory. A block is valid until the next one is read."""

    def __init__(self, rows: Sequence[Tensor]) -> None:
        self.rows, self._block = rows, rows[0].new_empty(0)
        self.shape = torch.Size((len(rows), len(rows[0])))
        self.dtype, self.device = rows[0].dtype, rows[0].device

    def __getitem__(self, at: tuple[slice, slice]) -> Tensor:
        """See RowSource."""
        rows, span = at
        pieces = [row[span] for row in self.rows[rows]]
        size = len(pieces) * len(pieces[0])
        if len(self._block) < size:
            self._block = self._block.new_empty(size)
        return torch.stack(pieces, out=self._block[:size].view(len(pieces), len(pieces[0])))


def float32_blocks(rows_ND: RowSource, width: int = 1) -> Iterable[tuple[slice, Rows]]:
    """Give rows on the CPU by blocks, and where these are, as compiled loops take them: float32 of
    unit step. Rows that are so come at once; other blocks are multiples of ``width``."""
    d = rows_ND.shape[1]
    if rows_ND.dtype == torch.float32:
        if isinstance(rows_ND, Tensor) and rows_ND.stride()[1] == 1:
            return [(slice(0, d), Rows.of_matrix(rows_ND))]
        if isinstance(rows_ND, RowList) and all(row_D.stride(0) == 1 for row_D in rows_ND.rows):
            return [(slice(0, d), Rows.of_vectors(rows_ND.rows))]
    return (
        (span, Rows.of_matrix(rows_ND[:, span].float().contiguous()))
        for span in wide_spans(rows_ND, width)
    )


def wide_spans(rows_ND: RowSource, width: int) -> Iterable[slice]:
    """Give the columns to read at once, multiples of ``width``: a read costs a call for each row
    that lies apart."""
    n, d = rows_ND.shape
    step = max(1, min(COMPILED_COLUMNS, READ_VALUES // max(1, n)) // width) * width
    return (slice(start, min(start + step, d)) for start in range(0, d, step))


class Blocks:
    """``Blocks(rows_ND)[span]`` is an array (N, B), float64 for float64 rows and float32 otherwise.

    It shares memory with the rows where it can: do not write to it.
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
