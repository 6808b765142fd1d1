"""Hash one tensor as a domain-separated BLAKE3 Merkle tree.

Leaves are small, so that a dispute about one value needs only one leaf and its path. A matrix is
split into 64 x 64 tiles, smaller at the edges; tiles, and the values in a tile, are in row-major
order. Any other tensor is split into 64 KiB chunks. The digest covers the tensor's name, dtype and
shape, and hence the number and position of the leaves. Integers are little-endian.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from functools import cache

import numpy as np
import torch
from torch import Tensor

from torchbft.primitives.digests import CHUNK_BYTES, blake3_digest, merkle_root

TILE = 64
"""Side length of a matrix tile. 16 KiB of float32 fits in a single dispute message."""

if sys.byteorder != "little":
    raise ImportError("torchbft hashes and sends little-endian tensors; this machine is big-endian")


def tensor_view(tensor: Tensor) -> memoryview:
    """Return the little-endian bytes of a CPU tensor, without copying if it is contiguous."""
    raw = tensor.detach().contiguous().reshape(-1).view(torch.uint8)
    return memoryview(raw.numpy()).cast("B")


def tensor_root(name: str, tensor: Tensor) -> bytes:
    """Return the 32-byte Merkle root of a named CPU tensor of any dtype and shape."""
    return root_of_bytes(name, tensor_view(tensor), tensor.dtype, tuple(tensor.shape))


def root_of_bytes(name: str, flat: memoryview, dtype: torch.dtype, shape: tuple[int, ...]) -> bytes:
    """Return ``tensor_root`` of a tensor, given its bytes."""
    sizes = b"".join(n.to_bytes(8, "little") for n in shape)
    pieces = [blake3_digest("state/piece", piece) for piece in _pieces(flat, dtype, shape)]
    tree = merkle_root("state/pieces", pieces)
    return blake3_digest("state/tensor", name.encode(), _dtype_name(dtype), sizes, tree)


@cache
def _dtype_name(dtype: torch.dtype) -> bytes:
    return str(dtype).removeprefix("torch.").encode()


def _pieces(
    flat: memoryview, dtype: torch.dtype, shape: tuple[int, ...]
) -> Iterator[bytes | memoryview]:
    if len(shape) != 2:
        yield from (flat[start : start + CHUNK_BYTES] for start in range(0, len(flat), CHUNK_BYTES))
        return
    width = shape[1] * dtype.itemsize
    tile = TILE * dtype.itemsize
    matrix = np.frombuffer(flat, np.uint8).reshape(shape[0], width)
    for row in range(0, shape[0], TILE):
        for start in range(0, width, tile):
            yield matrix[row : row + TILE, start : start + tile].tobytes()
