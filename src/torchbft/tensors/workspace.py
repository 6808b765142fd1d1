"""Reusable memory for large temporaries.

The allocator returns large blocks to the operating system, and faulting them in again in the next
round would cost more than the arithmetic. ``workspace`` and ``scratch`` return thread-local scratch
space. The ``pooled_*`` functions return memory that may outlive the call and goes back to a pool
when it is garbage-collected.
"""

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

MAX_SCRATCH_BYTES = 1 << 23
"""Largest scratch buffer that a thread keeps: eight times the work block for a few updates. Larger
requests come with so much work that the page faults of a new allocation do not matter."""
_CACHE_LINE = 64
"""Buffers are aligned to this many bytes, so that no SIMD store spans two cache lines."""


class _ThreadBuffers(threading.local):
    def __init__(self) -> None:
        self.buffers: dict[str, NDArray[np.uint8]] = {}
        self.scratch = ctypes.create_string_buffer(0)


_thread_buffers = _ThreadBuffers()


def workspace(name: str, *shape: int, dtype: DTypeLike = np.float64) -> NDArray[Any]:
    """Return an uninitialised scratch array, valid until this thread asks for ``name`` again.

    Args:
        name: Identifies the buffer within the thread.
        *shape: The shape of the array.
        dtype: Its NumPy dtype.
    """
    size = prod(shape) * np.dtype(dtype).itemsize
    if size > MAX_SCRATCH_BYTES:
        return np.empty(shape, dtype)
    flat = _thread_buffers.buffers.get(name)
    if flat is None or len(flat) < size:
        flat = _thread_buffers.buffers[name] = aligned_empty(size)
    return flat[:size].view(dtype).reshape(shape)


def aligned_empty(size: int) -> NDArray[np.uint8]:
    """Return ``size`` uninitialised bytes that begin with a cache line."""
    flat = np.empty(size + _CACHE_LINE, np.uint8)
    return flat[-flat.__array_interface__["data"][0] % _CACHE_LINE :][:size]


def scratch(size: int) -> ctypes.Array[ctypes.c_char]:
    """Return at least ``size`` bytes of scratch space for one call of a C kernel."""
    found = _thread_buffers.scratch
    if len(found) < size:
        found = ctypes.create_string_buffer(size)
        if size <= MAX_SCRATCH_BYTES:
            _thread_buffers.scratch = found
    return found


# The pool, for large tensors that outlive a call.

MIN_POOLED_BYTES = 1 << 20
"""Smaller blocks are not pooled, because the allocator already reuses them."""
SIZE_BITS = 4
"""A block's size is rounded up to so many binary digits, so that texts of any length share them."""
MAX_POOLED_BYTES = 1 << 30
"""Limit on the free memory in the pool. The oldest blocks are released first."""

_free: dict[int, NDArray[np.uint8]] = {}
"""Free blocks by ``id``. The garbage collector may add one at any time and on any thread, so every
access must be a single operation that is atomic under the GIL."""


class _Lease:
    """Owns a block while any array or tensor refers to it, then returns it to the pool."""

    def __init__(self, block: NDArray[np.uint8]) -> None:
        self._block = block
        self.__array_interface__ = block.__array_interface__

    def __del__(self) -> None:
        if _free is None:  # the interpreter is exiting, and has cleared this module
            return  # type: ignore[unreachable, unused-ignore]
        _free[id(self._block)] = self._block
        while sum(map(len, list(_free.values()))) > MAX_POOLED_BYTES:
            _free.pop(next(iter(list(_free))), None)


def pooled_bytes(size: int) -> NDArray[np.uint8]:
    """Return ``size`` uninitialised bytes, reusing a free block of about that size."""
    if size < MIN_POOLED_BYTES:
        return np.empty(size, np.uint8)
    step = 1 << (size.bit_length() - SIZE_BITS)
    rounded = -(-size // step) * step
    for key, block in list(_free.items()):
        if len(block) == rounded and _free.pop(key, None) is not None:
            return np.asarray(_Lease(block))[:size]
    return np.asarray(_Lease(np.empty(rounded, np.uint8)))[:size]


def pooled_empty(elements: int, like: Tensor) -> Tensor:
    """Return an uninitialised flat CPU tensor from the pool, with the dtype of ``like``."""
    if not elements:
        return torch.empty(0, dtype=like.dtype)
    return torch.from_numpy(pooled_bytes(elements * like.itemsize)).view(like.dtype)


def lazy_zeros(elements: int) -> Tensor:
    """Return float32 zeros on the CPU that occupy no memory until they are written to."""
    return torch.from_numpy(np.zeros(elements, np.float32))


def pooled_cat(pieces: Sequence[Tensor], into_D: Tensor | None = None) -> Tensor:
    """Concatenate vectors into ``into_D``, or into a new tensor from the pool."""
    whole_D = pooled_empty(sum(map(len, pieces)), pieces[0]) if into_D is None else into_D
    return torch.cat(list(pieces), out=whole_D)
