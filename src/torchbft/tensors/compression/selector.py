"""Top-k sparsification within fixed-size chunks.

Shape suffixes: D parameter values, R rows (chunks), C values per chunk, W selected values per
chunk.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

MAX_CHUNK = 1 << 16
"""Largest chunk, because an index within a chunk is sent as 16 bits."""


@dataclass(frozen=True)
class ChunkTopK:
    """Selects the k largest magnitudes of every ``chunk`` values (DeMo; SparseLoCo 2025).

    Ties go to the lower index, so that an audit that re-encodes the update gets the same bytes.
    """

    chunk: int
    k: int

    def select(self, values_D: Tensor) -> tuple[Tensor, Tensor]:
        """Return the selected values (R, k) and their ascending int64 indices within each chunk."""
        chunks_RC = padded(values_D, self.chunk)
        magnitude_RC = chunks_RC.view(torch.int32) & 0x7FFFFFFF
        order_C = torch.arange(self.chunk - 1, -1, -1)
        keys_RC = (magnitude_RC.to(torch.int64) << 16) | order_C  # unique, so ties cannot arise
        indices_RW = keys_RC.topk(self.k, dim=1, sorted=False).indices.sort(dim=1).values
        return chunks_RC.gather(1, indices_RW), indices_RW

    def scatter(self, values_RW: Tensor, indices_RW: Tensor, size: int) -> Tensor:
        """Return a dense float32 vector with the non-zero values at their indices."""
        dense_D = torch.zeros(len(indices_RW) * self.chunk)
        positions_RW = indices_RW + self.chunk * torch.arange(len(indices_RW))[:, None]
        stored_RW = values_RW != 0
        dense_D[positions_RW[stored_RW]] = values_RW[stored_RW]
        return dense_D[:size].clone()


def padded(values_D: Tensor, width: int) -> Tensor:
    """Reshape a vector to rows of ``width`` values, padding the last row with zeros."""
    rows = -(-len(values_D) // width)
    if rows * width == len(values_D):
        return values_D.contiguous().view(rows, width)
    return torch.nn.functional.pad(values_D, (0, rows * width - len(values_D))).view(rows, width)
