"""The kernels of a round: aggregation on bits, the outer step, and a member's encoding.

``kernels.c`` documents each function, and ``round.h`` the structs. Callers pass contiguous arrays
of the right dtype and size.

Shape suffixes: N payloads, G groups, E = G + 1 group edges, B values of one block, K blocks,
T = N + 1 points of a Gram matrix, R runs of columns, S blocks that are sent, W values of each.
"""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from torchbft.tensors.workspace import aligned_empty, scratch

Array = NDArray[Any]

BLOCK_SIDE, BLOCK_LINES, GROUP = 64, 4096, 256
"""As ``BLOCK_SIDE``, ``BLOCK_COLUMNS`` and ``GROUP`` in the C code."""
_P = ctypes.c_void_p
_I = ctypes.c_int32
_L = ctypes.c_int64
_F = ctypes.c_float


def address_of(array: Array | None) -> int:
    """Return the address of a contiguous array, or 0 for None."""
    if array is None:
        return 0
    assert array.flags.c_contiguous, "the kernels read contiguous memory"
    if array.size and array.flags.writeable:  # four times faster
        return ctypes.addressof(ctypes.c_char.from_buffer(array.data))
    return int(array.__array_interface__["data"][0])


class _Struct(ctypes.Structure):
    """A struct that takes an array or None for each pointer, and keeps the array alive."""

    def __init__(self, *fields: Any) -> None:
        self.kept = fields
        super().__init__(*(address_of(x) if isinstance(x, np.ndarray) else x for x in fields))


class Stripes(_Struct):
    """The values of a tensor that are sent."""

    _fields_ = (
        ("offsets", _P),
        *((name, _L) for name in ("count", "parts", "rows", "width")),
    )


class TensorStep(_Struct):
    """One tensor of an aggregate, and the factors of the outer optimizer."""

    _fields_ = (
        ("stripes", Stripes),
        *((name, _P) for name in ("values", "rare_rows")),
        *((name, _F) for name in ("decay", "ahead", "rate")),
        ("nesterov", _I),
    )


class TensorUpdate(_Struct):
    """One tensor of a member's update, and of its residual."""

    _fields_ = (
        ("stripes", Stripes),
        *((name, _P) for name in ("agreed", "weights", "shift", "before", "after", "idle_rows")),
        *((name, _F) for name in ("keep", "decay")),
    )


class PayloadBits(NamedTuple):
    """The packed bits of one payload. None stands for bits that are all clear."""

    negative: Array | None
    outer: Array | None
    idle: Array | None


class Payloads(_Struct):
    """Low-bit payloads with the same groups. See ``round.h``."""

    _fields_ = (
        *((name, _P) for name in (*PayloadBits._fields, "hidden", "scales", "edges")),
        *((name, _L) for name in ("n", "groups")),
    )

    def __init__(
        self,
        bits: Sequence[PayloadBits],
        scales_GN: Array,
        edges_E: Array,
        hidden: Array | None = None,
    ) -> None:
        groups = len(edges_E) - 1
        n = len(bits)
        assert (scales_GN.nbytes, edges_E.itemsize) == (4 * groups * n, 8), "float32 and int64"
        packed = (tensor for own in (*bits, [hidden]) for tensor in own if tensor is not None)
        assert all(8 * len(part) >= edges_E[-1] for part in packed), "a bit for every value"
        pointers = np.array([[*map(address_of, own)] for own in bits], np.uintp).T.copy()
        super().__init__(*pointers, hidden, scales_GN, edges_E, n, groups)
        self.bits = bits


class Mixings(NamedTuple):
    """What orthogonalizes each of some blocks."""

    matrices_K: Array
    grids_K: Array

    @staticmethod
    def empty(blocks: int, lines: int) -> Mixings:
        """Return room for blocks of this length."""
        matrices_K = aligned_empty(8 * blocks * BLOCK_SIDE**2).reshape(blocks, -1)
        return Mixings(matrices_K, np.empty((blocks, -(-lines // BLOCK_LINES))))


class RoundKernels:
    """These functions of a loaded library, at one SIMD level."""

    def __init__(self, library: ctypes.CDLL, level: int) -> None:
        self._level = level

        def bind(name: str, returns: Any, *takes: Any) -> Any:
            return ctypes.CFUNCTYPE(returns, *takes)((f"tb_{name}", library))

        payloads = ctypes.POINTER(Payloads)
        step = ctypes.POINTER(TensorStep)
        self._decode = bind("decode", None, _I, payloads, _L, _L, _L, _L, _P)
        self._count = bind("count_per_group", None, _I, _P, _P, _L, _P)
        self._bits_scratch = bind("bits_scratch", _L, _L)
        self._weighted = bind("weighted_bits", None, _I, payloads, _P, _L, _L, _P, _P)
        self._gram = bind("gram_bits", _I, _I, payloads, _L, _L, _L, _I, _P, _P)
        self._run_squares = bind("run_squares", None, _P, _L, _L, _P, _L, _P)
        self._run_mean = bind("run_mean", None, _I, _P, _L, _L, _P, _L, _P, _P)
        self._step_bytes = bind("step_scratch", _L)()
        self._span = bind("step_span", None, _I, step, _L, _L, *[_P] * 5)
        self._mixings = bind("find_mixings", None, _I, step, _L, _L, _P, _P, _P)
        self._rows = bind("step_rows", None, _I, step, _L, _L, *[_P] * 7)
        self._quantise = bind("quantise_blocks", None, _I, _P, _L, _P, _P)
        self._expand = bind("expand_blocks", None, _I, _P, _P, _L, _L, _P)
        self._clear = bind("clear_runs", None, _I, _P, _L, _L, _L, _P, _L, _I)
        self._translate = bind("translate", None, _P, _L, _P, _P)
        self._encode = bind(
            "encode_levels", _I, _I, ctypes.POINTER(TensorUpdate), _L, _L, _I, _P, _P, _P
        )

    def decode(self, payloads: Payloads, rows: range, span: slice, out_NB: Array) -> None:
        """Write the float32 values of consecutive payloads in a span."""
        where = (rows.start, len(rows), span.start, span.stop)
        self._decode(self._level, payloads, *where, address_of(out_NB))

    def count_per_group(self, packed: Array, edges_E: Array) -> Array:
        """Return the number of set bits in each group."""
        assert 8 * len(packed) >= edges_E[-1], "a bit for every value"
        counts_G = np.empty(len(edges_E) - 1, np.int64)
        self._count(
            self._level,
            address_of(packed),
            address_of(edges_E),
            len(counts_G),
            address_of(counts_G),
        )
        return counts_G

    def weighted_sum(self, payloads: Payloads, weights_N: Array, span: slice, out_B: Array) -> None:
        """Write the exact float32 sum of the payloads in a span, given float64 weights."""
        buffer = scratch(self._bits_scratch(payloads.n))
        weights = address_of(weights_N)
        out = address_of(out_B)
        self._weighted(self._level, payloads, weights, span.start, span.stop, buffer, out)

    def block_grams(
        self, payloads: Payloads, span: slice, width: int, *, is_centred: bool
    ) -> Array | None:
        """Return the Gram matrices (K, T, T) of a span, or None if it needs the general kernel."""
        size = payloads.n + 1
        buffer = scratch(self._bits_scratch(payloads.n))
        grams_KTT = np.empty((-(-(span.stop - span.start) // width), size, size))
        where = (span.start, span.stop, width)
        is_done = self._gram(
            self._level, payloads, *where, is_centred, buffer, address_of(grams_KTT)
        )
        return grams_KTT if is_done else None

    def run_squares(self, block_NB: Array, counts_R: Array) -> Array:
        """Compute ``row_bounds.run_squares``."""
        found_NR = np.empty((len(block_NB), len(counts_R)))
        runs = (address_of(counts_R), len(counts_R))
        self._run_squares(address_of(block_NB), *block_NB.shape, *runs, address_of(found_NR))
        return found_NR

    def run_mean(self, block_NB: Array, counts_R: Array, factors_NR: Array) -> Array:
        """Compute ``row_bounds._run_mean``."""
        mean_B = np.empty(block_NB.shape[1], np.float32)
        runs = (address_of(counts_R), len(counts_R), address_of(factors_NR))
        self._run_mean(
            self._level, address_of(block_NB), *block_NB.shape, *runs, address_of(mean_B)
        )
        return mean_B

    def step_span(self, step: TensorStep, span: slice, vectors: Sequence[Tensor]) -> None:
        """Step a span. ``vectors`` are its weights and momentum, and room for the next ones."""
        where = (span.start, span.stop - span.start)
        self._span(
            self._level, step, *where, scratch(self._step_bytes), *map(Tensor.data_ptr, vectors)
        )

    def find_mixings(self, step: TensorStep, blocks: slice, out: Mixings) -> None:
        """Write what orthogonalizes some blocks of a tall matrix."""
        where = (blocks.start, blocks.stop, *map(address_of, out))
        self._mixings(self._level, step, *where, scratch(self._step_bytes))

    def step_rows(
        self, step: TensorStep, rows: slice, mixings: Mixings, vectors: Sequence[Tensor]
    ) -> None:
        """Like ``step_span`` for rows that are orthogonalized."""
        where = (rows.start, rows.stop, *map(address_of, mixings), scratch(self._step_bytes))
        self._rows(self._level, step, *where, *map(Tensor.data_ptr, vectors))

    def quantise_blocks(self, values_KW: Array) -> tuple[Array, Array]:
        """Return the scales and the codes of ``compact`` blocks."""
        assert values_KW.dtype == np.float32, "updates are float32"
        scales_K = np.empty(len(values_KW), np.uint8)
        codes_KW = np.empty(values_KW.shape, np.int8)
        outputs = map(address_of, (scales_K, codes_KW))
        self._quantise(self._level, address_of(values_KW), len(values_KW), *outputs)
        return scales_K, codes_KW

    def expand_blocks(self, scales_K: Array, codes_SW: Array, skipped: int, out_B: Array) -> None:
        """Write the values of ``compact`` blocks, without the first ``skipped``."""
        assert out_B.dtype == np.float32, "updates are float32"
        blocks = map(address_of, (scales_K, codes_SW))
        self._expand(self._level, *blocks, skipped, len(out_B), address_of(out_B))

    def clear_runs(self, block_NB: Array, start: int, edges_E: Array, *, keeps_first: bool) -> None:
        """Multiply every second run of a block by zero. Its first column is ``start``."""
        runs = (start, address_of(edges_E), len(edges_E), keeps_first)
        self._clear(self._level, address_of(block_NB), *block_NB.shape, *runs)

    def translate(self, data: bytes, table: bytes, out: Array) -> None:
        """Write ``data.translate(table)``."""
        self._translate(data, len(data), table, address_of(out))

    def encode_levels(
        self, update: TensorUpdate, span: slice, outer_quarters: int
    ) -> tuple[int, Array, list[Array]] | None:
        """Return a span's number of sent values, codes and bit columns, or None for NaN or Inf.

        ``outer_quarters`` is as for ``levels.quantise``, or 0 for one bit per value.
        """
        stripes = update.stripes
        count = min(-(-span.stop // stripes.parts), stripes.count) - span.start // stripes.parts
        codes_G = np.empty(-(-count // GROUP), np.uint16)
        negative, outer = np.empty((2, len(codes_G) * GROUP // 8), np.uint8)
        outputs = map(address_of, (codes_G, negative, outer))
        if not self._encode(self._level, update, span.start, span.stop, outer_quarters, *outputs):
            return None
        return count, codes_G, [negative, outer] if outer_quarters else [negative]
