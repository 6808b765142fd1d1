"""Memory that is used again: an allocator gives large blocks back to the system, and the page
faults of the next round would cost more than its arithmetic.

Scratch space belongs to a thread and a name (``workspace``). Tensors that are handed on come from a
pool to which their memory returns by itself (``memory``)."""

from __future__ import annotations

import ctypes
import threading
from collections.abc import Sequence
from math import prod
from typing import Any

import numpy as np
import torch
from numpy.typing import DTypeLike, NDArray
from torch import Tensor

MOST_HELD_BYTES = 1 << 23
"""One buffer that a thread keeps: eight times the work block of a few rows. Larger requests, for
many rows, are allocated each time; beside their work the faults are few."""
_CACHE_LINE = 64
"""Bytes. Where a buffer begins on one, no vector is written across two."""


class _Held(threading.local):
    def __init__(self) -> None:
        self.buffers: dict[str, NDArray[np.uint8]] = {}
        self.scratch = ctypes.create_string_buffer(0)


_held = _Held()


def workspace(name: str, *shape: int, dtype: DTypeLike = np.float64) -> NDArray[Any]:
    """Return an uninitialised array, valid until this thread asks for ``name`` again."""
    size = prod(shape) * np.dtype(dtype).itemsize
    if size > MOST_HELD_BYTES:
        return np.empty(shape, dtype)
    flat = _held.buffers.get(name)
    if flat is None or len(flat) < size:
        flat = np.empty(size + _CACHE_LINE, np.uint8)
        flat = _held.buffers[name] = flat[-flat.ctypes.data % _CACHE_LINE :]
    return flat[:size].view(dtype).reshape(shape)


def scratch(size: int) -> ctypes.Array[ctypes.c_char]:
    """Return so many bytes or more for one call of a compiled function."""
    found = _held.scratch
    if len(found) < size:
        found = ctypes.create_string_buffer(size)
        if size <= MOST_HELD_BYTES:
            _held.scratch = found
    return found


# Large tensors that outlive a function

LEAST_POOLED_BYTES = 1 << 20
"""Smaller blocks come from memory that the allocator keeps anyway."""
MOST_POOLED_BYTES = 1 << 30
"""Free memory that a process keeps; what was given back first goes first."""

_free: dict[int, NDArray[np.uint8]] = {}
"""By identity. Each access is one step of the interpreter, since a collection may give memory back
at any moment, on any thread."""


class _Lease:
    """Owns memory for as long as an array or tensor looks at it; then it is free again."""

    def __init__(self, block: NDArray[np.uint8]) -> None:
        self._block, self.__array_interface__ = block, block.__array_interface__

    def __del__(self) -> None:
        _free[id(self._block)] = self._block
        while sum(map(len, list(_free.values()))) > MOST_POOLED_BYTES:
            _free.pop(next(iter(list(_free))), None)


def pooled_bytes(size: int) -> NDArray[np.uint8]:
    """Return uninitialised bytes, of a block that was used before if there is one of this size."""
    if size < LEAST_POOLED_BYTES:
        return np.empty(size, np.uint8)
    for key, block in list(_free.items()):
        if len(block) == size and _free.pop(key, None) is not None:
            return np.asarray(_Lease(block))
    return np.asarray(_Lease(np.empty(size, np.uint8)))


def pooled_empty(elements: int, like: Tensor) -> Tensor:
    """Return room for a flat CPU tensor, see ``memory``."""
    if not elements:
        return torch.empty(0, dtype=like.dtype)
    return torch.from_numpy(pooled_bytes(elements * like.itemsize)).view(like.dtype)


def lazy_zeros(elements: int) -> Tensor:
    """Return float32 zeros on the CPU that take no memory until they are written to."""
    return torch.from_numpy(np.zeros(elements, np.float32))


def pooled_cat(pieces: Sequence[Tensor], into_D: Tensor | None = None) -> Tensor:
    """Return the parts of a vector as one, in memory of its own or in ``into_D``."""
    whole_D = pooled_empty(sum(map(len, pieces)), pieces[0]) if into_D is None else into_D
    return torch.cat(list(pieces), out=whole_D)


def stack(rows: Sequence[Tensor]) -> Tensor:
    """Return rows (B,) as a matrix (N, B)."""
    return pooled_cat(rows).view(len(rows), len(rows[0]))
