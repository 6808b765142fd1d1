"""The ``sparseloco`` codec: top-k of each chunk with error feedback (Sarfi et al. 2025).

Members send different coordinates, so no rule can single out an attacker. With f > 0, clipping each
chunk's norm bounds its influence instead. Unlike in the paper, a chunk is a run of consecutive
values and not a square tile. ``docs/protocol/compression.md`` specifies the format.

Shape suffixes: N updates, D parameter values, M values sent, K of them selected, R chunks, C values
per chunk, G groups, E edges, B values of one block.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import torch

from torchbft.primitives.errors import DecodeError
from torchbft.tensors.compression import rice, wire
from torchbft.tensors.compression.levels import (
    SMALLEST_MAGNITUDE,
    Levels,
    group_count,
    group_edges,
    pack,
)
from torchbft.tensors.compression.lowbit import (
    BLOCK_VALUES,
    LowBitCodec,
    LowBitReader,
    Scattered,
    idle_bits,
    parameter_sizes,
    ranked_norms,
)
from torchbft.tensors.compression.reader import Source
from torchbft.tensors.compression.selector import MAX_CHUNK
from torchbft.tensors.exact import Array, workspace
from torchbft.tensors.kernels import active
from torchbft.tensors.layout import StateLayout, TensorSpec
from torchbft.tensors.matrix.update_rows import UpdateRows

_COUNTS = struct.Struct("<QQQ")
"""Selected positions, bytes of their code, and outer values."""
_MAX_ROWS = 1 << 16
"""Rows that fit in the sort keys of ``top_k``."""


@dataclass(frozen=True, kw_only=True)
class SparseLoCoCodec(LowBitCodec):
    """Sends the ``k`` largest magnitudes of every ``chunk`` values. See ``LowBitCodec``."""

    kind = "sparseloco"
    outer_quarters = 8  # selected magnitudes are close together, so few are outer

    keep: float = 0.4
    decay: float = 0.95
    chunk: int = 4096
    k: int = 64

    def __post_init__(self) -> None:
        super().__post_init__()
        self._require("chunk", 1, MAX_CHUNK)
        self._require("k", 1, self.chunk)

    @property
    def robust_compatible(self) -> bool:
        """False: members send different coordinates."""
        return False

    @property
    def header_fields(self) -> tuple[int, ...]:
        """The payload header's selector, quantiser, reserved, chunk and k fields."""
        return wire.CODED_TOP_K, wire.LEVELS[self.bits], 0, self.chunk, self.k

    def _quota(self, size: int) -> int:
        """Return the most positions of ``size`` values. A short chunk gets its share of k."""
        return -(-size * self.k // self.chunk)

    def _max_counts(self, layout: StateLayout) -> list[int]:
        return [n if n <= self.dense else self._quota(n) for n in parameter_sizes(layout)]

    def _max_section_bytes(self, layout: StateLayout) -> int:
        sizes = parameter_sizes(layout)
        counts = self._max_counts(layout)
        selected = sum(self._quota(size) for size in sizes if size > self.dense)
        values = 2 * group_count(counts) + self.bits * -(-sum(counts) // 8)
        return _COUNTS.size + rice.max_bytes(selected, layout.parameter_count) + values

    @property
    def _block_values(self) -> int:
        return min(BLOCK_VALUES // self.chunk, _MAX_ROWS) * self.chunk

    def _select(self, values_B: Array, spec: TensorSpec, span: slice, turn: int) -> Array:
        if spec.size <= self.dense:
            return np.arange(len(values_B))
        rest = len(values_B) % self.chunk
        whole = len(values_B) - rest
        pieces = [top_k(values_B[:whole].reshape(-1, self.chunk), self.k)] if whole else []
        if rest:
            pieces.append(top_k(values_B[None, whole:], self._quota(rest)) + whole)
        return np.concatenate(pieces)

    def _section(self, positions_M: Array, levels: Levels, layout: StateLayout, turn: int) -> bytes:
        sizes = np.array(parameter_sizes(layout), np.int64)
        counts = np.diff(np.searchsorted(positions_M, np.cumsum(sizes)), prepend=0)
        selected_K = positions_M[np.repeat(sizes > self.dense, counts)]
        indices = rice.encode(selected_K, layout.parameter_count)
        outer = levels.outer_indices()
        head = _COUNTS.pack(len(selected_K), len(indices), len(outer))
        columns = levels.codes_G.tobytes(), levels.negative.tobytes()
        return b"".join((head, indices, *columns, rice.encode(outer, levels.count)))

    def _reader(self, source: Source, layout: StateLayout) -> SparseLoCoReader:
        return SparseLoCoReader(self, source, layout)


def top_k(values_RC: Array, k: int) -> Array:
    """Return the flat indices of each row's k largest magnitudes, leaving out negligible ones.

    Ties go to the lower index. A row is folded into about 4k lanes. The k-th largest of their
    maxima is a lower bound, which typically leaves 1.2k candidates to sort.
    """
    if (kernels := active()) is not None:
        return kernels.top_k(values_RC, k, SMALLEST_MAGNITUDE)
    rows, width = values_RC.shape
    magnitudes_RC = workspace("top-k", rows, width, dtype=np.int32)
    np.bitwise_and(values_RC.view(np.int32), 0x7FFFFFFF, out=magnitudes_RC)
    folds = max(width // (4 * k), 1)
    folded = torch.from_numpy(magnitudes_RC)[:, : width - width % folds].view(rows, folds, -1)
    bounds_R = np.sort(folded.amax(dim=1).numpy(), axis=1)[:, -k]
    found = np.flatnonzero(magnitudes_RC >= np.maximum(bounds_R, SMALLEST_MAGNITUDE)[:, None])
    if not len(found):
        return found
    row = found // width
    smallness = 0x7FFFFFFF - magnitudes_RC.reshape(-1).take(found).astype(np.int64)
    keys = row << 47 | smallness << 16 | found - row * width
    edges_E = np.searchsorted(found, np.arange(rows + 1) * width)
    last_R = np.sort(keys)[np.minimum(edges_E[:-1] + k, edges_E[1:]) - 1]
    kept: Array = found[keys <= last_R.take(row)]
    return kept


class SparseLoCoReader(LowBitReader):
    """A payload of the ``sparseloco`` codec.

    Attributes:
        codec: The run's codec.
    """

    def __init__(self, codec: SparseLoCoCodec, source: Source, layout: StateLayout) -> None:
        super().__init__(codec.header_fields, source, layout)
        self.codec, section = codec, self._parameter_section()
        head, section = _split(section, _COUNTS.size)
        selected, index_bytes, outer_count = _COUNTS.unpack(head)
        indices, section = _split(section, index_bytes)
        counts = self._place(rice.decode(indices, selected, self.layout.parameter_count))
        codes, section = _split(section, 2 * group_count(counts))
        negative, section = _split(section, -(-sum(counts) // 8))
        if outer_count and codec.bits == 1:
            raise DecodeError("a 1-bit payload has outer values", code="payload-not-canonical")
        outer_M = np.zeros(sum(counts), np.bool_)
        outer_M[rice.decode(section, outer_count, len(outer_M))] = True
        codes_G = np.frombuffer(codes, "<u2").copy()
        signs = np.frombuffer(negative, np.uint8)
        idle = idle_bits(self.layout, self.positions)
        self.levels = Levels(group_edges(counts), codes_G, signs, pack(outer_M), idle)
        self._counts = counts

    def _place(self, selected_K: Array) -> list[int]:
        """Add the positions of the dense tensors, and return each tensor's number of values."""
        codec = self.codec
        sizes = np.array(parameter_sizes(self.layout), np.int64)
        ends = np.cumsum(sizes)
        is_dense = sizes <= codec.dense
        counts = np.diff(np.searchsorted(selected_K, ends), prepend=0)
        edges_E = self.chunk_edges()
        quotas_R = -(-np.diff(edges_E) * codec.k // codec.chunk)
        if (
            counts[is_dense].any()
            or (np.diff(np.searchsorted(selected_K, edges_E)) > quotas_R).any()
        ):
            raise DecodeError(
                f"a chunk has more than its share of k={codec.k} indices",
                code="payload-not-canonical",
            )
        dense = map(np.arange, (ends - sizes)[is_dense], ends[is_dense], strict=True)
        self._positions_M = np.sort(np.concatenate([selected_K, *dense]), kind="stable")
        return [*map(int, np.where(is_dense, sizes, counts))]

    def positions(self) -> Array:
        """Return the selected positions, and all positions of the dense tensors."""
        return self._positions_M

    def chunk_edges(self) -> Array:
        """Return where each chunk starts in the flat parameters, and then their count."""
        return group_edges(parameter_sizes(self.layout), self.codec.chunk)

    def _validate_parameters(self) -> None:
        self.levels.validate()
        is_selected = np.array(parameter_sizes(self.layout), np.int64) > self.codec.dense
        groups = [group_count([count]) for count in self._counts]
        idle = self.levels.idle
        if (groups and not self.levels.codes_G[np.repeat(is_selected, groups)].all()) or (
            idle is not None and (idle & pack(np.repeat(is_selected, self._counts))).any()
        ):
            raise DecodeError("sparse payload stores a zero", code="payload-not-canonical")


def _split(data: memoryview, size: int) -> tuple[memoryview, memoryview]:
    if size > len(data):
        raise DecodeError("the parameter section is too short", code="payload-wrong-size")
    return data[:size], data[size:]


def clipped_rows(readers: Sequence[SparseLoCoReader], layout: StateLayout, f: int) -> UpdateRows:
    """Return the updates as a matrix (N, D), with each chunk's norm clipped.

    The limit is the (f + 1)-th largest norm of that chunk, which no attacker can raise above the
    largest honest one.
    """
    values = []
    chunks = []
    norms = []
    for reader in readers:
        values_M = reader.levels.values(reader.levels.scales()).astype(np.float64)
        counts_R = np.diff(np.searchsorted(reader.positions(), reader.chunk_edges()))
        chunks_M = np.repeat(np.arange(len(counts_R)), counts_R)
        squares_R = np.bincount(chunks_M, values_M * values_M, len(counts_R))  # adds in order
        per_tensor = [-(-size // reader.codec.chunk) for size in parameter_sizes(reader.layout)]
        values.append(values_M)
        chunks.append(chunks_M)
        norms.append((np.sqrt(squares_R), reader.layout, per_tensor))
    rows = []
    for index, limits_R in enumerate(ranked_norms(norms, larger=f)):
        norms_R, own, _ = norms[index]
        factors_R = np.minimum(limits_R / np.where(norms_R > 0, norms_R, 1.0), 1.0)
        clipped_M = (values[index] * factors_R[chunks[index]]).astype(np.float32)
        rows.append((Scattered(readers[index].positions(), clipped_M), own))
    return UpdateRows(rows, layout)
