"""Rows that are not one matrix: vectors, dictionaries of parameters, or files that outgrow memory.

``Rows`` reads them by blocks of columns, so that a rule runs on 64 updates of 10^8 parameters in
the memory of its result and some blocks.

Shapes: N rows, D columns, B columns of one block.
"""

from __future__ import annotations

import os
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Protocol

import numpy as np
import torch
from torch import Tensor

from torchbft.primitives.errors import MisuseError
from torchbft.tensors.aggregation.validation import (
    SUPPORTED_DTYPES,
    check_dense,
    odd_one,
    refuse_non_finite,
)

Parameters = Mapping[str, Tensor]
"""One contribution by parameter name, as ``state_dict()`` or gradients give it."""
_WITH_HEADER = (".npy", ".npz", ".pt", ".pth", ".safetensors")
"""Files whose header would be read as values."""


class Piece(Protocol):
    """Consecutive values of one row."""

    size: int

    def read(self, start: int, stop: int, into_B: Tensor) -> None:
        """Write the values from start to stop."""


class _InMemory:
    def __init__(self, values: Tensor) -> None:
        check_dense("an update", values)
        self._values, self.size = values.detach().reshape(-1), values.numel()

    def read(self, start: int, stop: int, into_B: Tensor) -> None:
        into_B.copy_(self._values[start:stop])


class _InFile:
    """Raw values of a float dtype, in the byte order of this machine."""

    def __init__(self, path: Path, dtype: torch.dtype) -> None:
        if path.suffix in _WITH_HEADER:
            raise MisuseError(
                f"{path} has a header, but only raw values can be read",
                code="invalid-update-file",
                hint="load it memory-mapped and pass the tensors to Rows.of",
            )
        self._path, self._dtype = path, dtype
        self._bytes, length = dtype.itemsize, path.stat().st_size
        if length % self._bytes:
            raise MisuseError(
                f"{path} has {length} bytes, not a multiple of the size of {dtype}",
                code="invalid-update-file",
            )
        self.size = length // self._bytes
        self._file = os.open(path, os.O_RDONLY)

    def read(self, start: int, stop: int, into_B: Tensor) -> None:
        buffer = into_B.view(torch.uint8).numpy().data
        done, at = 0, start * self._bytes
        while done < len(buffer):
            count = os.preadv(self._file, [buffer[done:]], at + done)
            if count == 0:
                raise MisuseError(f"{self._path} was truncated", code="invalid-update-file")
            done += count

    def __del__(self) -> None:
        if hasattr(self, "_file"):
            os.close(self._file)


class Rows:
    """N rows of D values of one float dtype, read by blocks; each is checked for NaN and infinity.

    Use ``of`` or ``from_files``.
    """

    def __init__(self, pieces: Sequence[Sequence[Piece]], dtype: torch.dtype) -> None:
        sizes = [[piece.size for piece in row] for row in pieces]
        if not sizes:
            raise MisuseError("there are no updates to aggregate", code="no-updates")
        if odd := odd_one([tuple(row) for row in sizes]):
            raise MisuseError(
                f"updates {odd[0]} and {odd[1]} differ in size", code="update-mismatch"
            )
        if dtype not in SUPPORTED_DTYPES:
            raise MisuseError(
                f"cannot aggregate updates of dtype {dtype}", code="unsupported-dtype"
            )
        self._pieces, self._ends = pieces, np.cumsum(sizes[0]).tolist()
        self.shape = torch.Size((len(pieces), self._ends[-1] if self._ends else 0))
        self.dtype, self.device = dtype, torch.device("cpu")

    @staticmethod
    def of(updates: Sequence[Tensor] | Sequence[Parameters]) -> Rows:
        """Rows of equally shaped tensors on the CPU, or of dictionaries with the same entries.

        Nothing is copied. Of several dtypes the widest is read. Entries keep the first row's order.
        """
        rows = [[one] if isinstance(one, Tensor) else _entries(one, updates[0]) for one in updates]
        if odd := odd_one([tuple(values.shape for values in row) for row in rows]):
            raise MisuseError(
                f"updates {odd[0]} and {odd[1]} differ in shape", code="update-mismatch"
            )
        dtypes = {values.dtype for row in rows for values in row} or {torch.float32}
        wrong = dtypes - set(SUPPORTED_DTYPES)
        if wrong:
            raise MisuseError(
                f"cannot aggregate values of dtype {min(map(str, wrong))}",
                code="unsupported-dtype",
                hint="pass floating-point tensors only, without counters",
            )
        widest = dtypes.pop()
        for dtype in dtypes:
            widest = torch.promote_types(widest, dtype)
        return Rows([[_InMemory(values) for values in row] for row in rows], widest)

    @staticmethod
    def from_files(paths: Sequence[str | Path], dtype: torch.dtype = torch.float32) -> Rows:
        """Rows of files that hold raw values, one file a row; read as they are needed."""
        return Rows([[_InFile(Path(path), dtype)] for path in paths], dtype)

    def __getitem__(self, at: tuple[slice, slice]) -> Tensor:
        """Return a copy of some rows and consecutive columns. Raises MisuseError (step, values)."""
        chosen, columns = self._pieces[at[0]], range(*at[1].indices(self.shape[1]))
        if columns.step != 1:
            raise MisuseError(
                f"the column step must be 1, got {columns.step}", code="invalid-option"
            )
        start, stop = columns.start, max(columns.start, columns.stop)
        block_NB = torch.empty(len(chosen), stop - start, dtype=self.dtype, device=self.device)
        place, low = bisect_right(self._ends, start), start
        while low < stop:
            first, high = self._ends[place - 1] if place else 0, min(stop, self._ends[place])
            for pieces, into_B in zip(chosen, block_NB[:, low - start : high - start], strict=True):
                pieces[place].read(low - first, high - first, into_B)
            place, low = place + 1, high
        refuse_non_finite(block_NB, start)
        return block_NB


def _entries(one: Parameters | Tensor, first: Parameters | Tensor) -> list[Tensor]:
    if isinstance(one, Tensor) or isinstance(first, Tensor) or one.keys() != first.keys():
        raise MisuseError("all updates must have the same keys", code="update-mismatch")
    return [one[name] for name in first]
