"""Read updates block by block from vectors, state dicts or files.

With ``Rows``, aggregating 64 updates of 10^8 parameters needs memory only for the result and a few
blocks.

Shape suffixes: N updates, D columns, B columns of one block.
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
    check_finite,
    find_mismatch,
)

Parameters = Mapping[str, Tensor]
"""One update by parameter name, such as a ``state_dict()`` or a dict of gradients."""
_WITH_HEADER = (".npy", ".npz", ".pt", ".pth", ".safetensors")
"""Suffixes of formats whose header would be misread as values."""


class Piece(Protocol):
    """A run of consecutive values of one update."""

    size: int

    def read(self, start: int, stop: int, into_B: Tensor) -> None:
        """Copy the values from ``start`` to ``stop`` into ``into_B``."""


class _InMemory:
    def __init__(self, values: Tensor) -> None:
        check_dense("an update", values)
        self._values = values.detach().reshape(-1)
        self.size = values.numel()

    def read(self, start: int, stop: int, into_B: Tensor) -> None:
        into_B.copy_(self._values[start:stop])


class _InFile:
    """A file of raw floats in native byte order."""

    def __init__(self, path: Path, dtype: torch.dtype) -> None:
        if path.suffix in _WITH_HEADER:
            raise MisuseError(
                f"{path} has a header, but only raw values can be read",
                code="invalid-update-file",
                hint="load it memory-mapped and pass the tensors to Rows.of",
            )
        self._path = path
        self._dtype = dtype
        self._bytes = dtype.itemsize
        length = path.stat().st_size
        if length % self._bytes:
            raise MisuseError(
                f"{path} has {length} bytes, not a multiple of the size of {dtype}",
                code="invalid-update-file",
            )
        self.size = length // self._bytes
        self._file = os.open(path, os.O_RDONLY)

    def read(self, start: int, stop: int, into_B: Tensor) -> None:
        buffer = into_B.view(torch.uint8).numpy().data
        done = 0
        at = start * self._bytes
        while done < len(buffer):
            count = os.preadv(self._file, [buffer[done:]], at + done)
            if count == 0:
                raise MisuseError(f"{self._path} was truncated", code="invalid-update-file")
            done += count

    def __del__(self) -> None:
        if hasattr(self, "_file"):
            os.close(self._file)


class Rows:
    """N updates of D values that a rule reads in blocks, without stacking them.

    Create one with ``of`` or ``from_files``, and pass it to a rule in place of a tensor. Each block
    is checked for NaN and Inf as it is read.

    Args:
        pieces: For each update, its consecutive pieces. All updates must be split alike.
        dtype: The float dtype of the blocks.

    Raises:
        MisuseError: There are no updates, their sizes differ, or the dtype is not supported.

    Example:
        >>> rows = Rows.of([{"w": torch.zeros(2, 2), "b": torch.ones(2)}] * 3)
        >>> rows.shape
        torch.Size([3, 6])
        >>> rows[:1, 3:]
        tensor([[0., 1., 1.]])
    """

    def __init__(self, pieces: Sequence[Sequence[Piece]], dtype: torch.dtype) -> None:
        sizes = [[piece.size for piece in row] for row in pieces]
        if not sizes:
            raise MisuseError("there are no updates to aggregate", code="no-updates")
        if odd := find_mismatch([tuple(row) for row in sizes]):
            raise MisuseError(
                f"updates {odd[0]} and {odd[1]} differ in size", code="update-mismatch"
            )
        if dtype not in SUPPORTED_DTYPES:
            raise MisuseError(
                f"cannot aggregate updates of dtype {dtype}", code="unsupported-dtype"
            )
        self._pieces = pieces
        self._ends = np.cumsum(sizes[0]).tolist()
        self.shape = torch.Size((len(pieces), self._ends[-1] if self._ends else 0))
        self.dtype = dtype
        self.device = torch.device("cpu")

    @staticmethod
    def of(updates: Sequence[Tensor] | Sequence[Parameters]) -> Rows:
        """Wrap CPU tensors or state dicts, without copies if contiguous.

        Args:
            updates: Tensors of one shape, or dicts with the same keys and shapes. Dicts are read in
                the first one's key order. Mixed dtypes are promoted to the widest.

        Raises:
            MisuseError: The updates do not match, or contain a tensor that is not floating-point.
        """
        rows = [[one] if isinstance(one, Tensor) else _entries(one, updates[0]) for one in updates]
        if odd := find_mismatch([tuple(values.shape for values in row) for row in rows]):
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
        """Wrap files of raw values, which are read on demand.

        Args:
            paths: One file per update, in native byte order and without a header.
            dtype: The dtype of the values.

        Raises:
            MisuseError: The files differ in size, or one is not a file of raw ``dtype`` values.
        """
        return Rows([[_InFile(Path(path), dtype)] for path in paths], dtype)

    def __getitem__(self, at: tuple[slice, slice]) -> Tensor:
        """Return a copy of a block. Raise ``MisuseError`` for NaN, Inf or a column step."""
        chosen = self._pieces[at[0]]
        columns = range(*at[1].indices(self.shape[1]))
        if columns.step != 1:
            raise MisuseError(
                f"the column step must be 1, got {columns.step}", code="invalid-option"
            )
        start = columns.start
        stop = max(columns.start, columns.stop)
        block_NB = torch.empty(len(chosen), stop - start, dtype=self.dtype, device=self.device)
        place = bisect_right(self._ends, start)
        low = start
        while low < stop:
            first = self._ends[place - 1] if place else 0
            high = min(stop, self._ends[place])
            for pieces, into_B in zip(chosen, block_NB[:, low - start : high - start], strict=True):
                pieces[place].read(low - first, high - first, into_B)
            place = place + 1
            low = high
        check_finite(block_NB, start)
        return block_NB


def _entries(one: Parameters | Tensor, first: Parameters | Tensor) -> list[Tensor]:
    if isinstance(one, Tensor) or isinstance(first, Tensor) or one.keys() != first.keys():
        raise MisuseError("all updates must have the same keys", code="update-mismatch")
    return [one[name] for name in first]
