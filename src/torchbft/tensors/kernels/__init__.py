"""Optional C kernels for the rules, the codecs, the outer step and serving, loaded with ctypes.

``kernels.c`` builds as a plain shared library and needs no Python headers. ctypes releases the GIL
during each call. If the library was not built, the NumPy and torch reference implementation runs
instead. The kernels are bitwise identical to the reference at every SIMD width, except
``gram_fast``, ``linear`` and inexact sums of squares, which are only accurate to rounding.

The environment variable ``TORCHBFT_KERNELS`` selects ``off``, ``baseline``, ``avx2`` or ``avx512``.
The default is the widest that the CPU supports.

Shape suffixes: N updates, T points (updates, then reference vectors), M mixed rows, D coordinates,
K blocks of columns or a contracted axis, S matrices.
"""

from __future__ import annotations

import ctypes
import os
import struct
from collections.abc import Callable, Sequence
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.autograd.graph import increment_version

from torchbft.primitives.errors import MisuseError
from torchbft.tensors.kernels.round import BLOCK_LINES, RoundKernels, address_of
from torchbft.tensors.threads import JOB_VALUES, map_in_order, thread_count
from torchbft.tensors.workspace import scratch

VERSION = 17
"""The interface version of ``kernels.c``. A stale library with another version is ignored."""
LEVELS = ("baseline", "avx2", "avx512")
"""SIMD levels, narrowest first: the compiler's baseline, AVX2 with FMA, and AVX-512 (F, BW, DQ,
VL)."""
OFF = "off"
SWITCH = "TORCHBFT_KERNELS"

Float32s = NDArray[Any]
"""A contiguous float32 array."""
Float64s = NDArray[np.float64]
Int32s = NDArray[np.int32]
"""An int32 array. A comparator network has shape (C, 3): the low wire, the high wire, and a mask of
the outputs that are needed (1 for the minimum, 2 for the maximum)."""

SORTED_ROWS = 32
"""As in kernels.c: the number of rows that it sorts with a built-in network."""
BORDER_REFERENCES = 2
"""The most reference vectors, including zero, that the border of a Gram matrix can have."""
_COLUMNS = 64
"""As ``COLUMNS`` in kernels.c."""
_LINE = 16
"""As ``LINE`` in kernels.c."""
_ALIGNMENT = 64
"""Extra scratch bytes that let a kernel align its buffer to a cache line."""
_MIN_THREAD_COLUMNS = 1 << 14
"""Columns per thread needed to pay for waking it (about 20 µs)."""
_MIN_THREAD_VALUES = 1 << 18
"""The same threshold in values, for kernels that split the rows among threads."""
_BUFFERED_PRODUCTS = 1 << 18
"""Entries of per-block Gram matrices that are buffered before being added in order: 2 MiB."""
_CPU = torch.device("cpu")
_FLOAT32 = torch.float32
_BYTES = 4
"""The size of a float32."""
_P = ctypes.c_void_p
_I = ctypes.c_int32
_L = ctypes.c_int64
_D = ctypes.c_double


def _threads_for(count: int, least: int = _MIN_THREAD_COLUMNS) -> int:
    """Return how many threads get at least ``least`` items each, from 1 to ``thread_count``."""
    return 1 if count < 2 * least else min(thread_count(), count // least)


def _in_threads(count: int, least: int, call: Callable[[int, int], Any]) -> list[Any]:
    """Split ``range(count)`` among threads, and return each thread's ``call(start, stop)``."""
    if (threads := _threads_for(count, least)) == 1:
        return [call(0, count)]
    edges = [count * share // threads for share in range(threads + 1)]
    return [*map_in_order(lambda share: call(*share), pairwise(edges), JOB_VALUES)]


class RowPointers:
    """The addresses of float32 rows, with their owner kept alive. Address 0 is the zero vector."""

    def __init__(self, addresses: Sequence[int], keep: object) -> None:
        self._addresses = addresses
        self._keep = keep
        self.count = len(addresses)

    @staticmethod
    def of(rows_ND: NDArray[Any]) -> RowPointers | None:
        """Point to the rows of an array. Return None unless it is float32 with unit stride."""
        (n, d) = rows_ND.shape
        (step, along) = rows_ND.strides
        if rows_ND.dtype != np.float32 or (along != _BYTES and d > 1):
            return None
        first = rows_ND.__array_interface__["data"][0]
        return RowPointers([first + step * row for row in range(n)], rows_ND)

    @staticmethod
    def of_matrix(rows_ND: Tensor) -> RowPointers:
        """Point to the rows of a float32 CPU matrix with unit stride."""
        first = rows_ND.data_ptr()
        step = _BYTES * rows_ND.stride()[0]
        n = rows_ND.shape[0]
        return RowPointers(range(first, first + n * step, step) if step else [first] * n, rows_ND)

    @staticmethod
    def of_vectors(rows: Sequence[Tensor]) -> RowPointers:
        """Point to float32 CPU vectors with unit stride."""
        return RowPointers([row_D.data_ptr() for row_D in rows], rows)

    def picked(self, chosen: Sequence[int]) -> RowPointers:
        """Return the rows with these indices."""
        return RowPointers([self._addresses[row] for row in chosen], self)

    def with_references(self, references: Sequence[Tensor], span: slice) -> RowPointers:
        """Append the zero vector and a slice of each reference vector, which must be on the CPU."""
        addresses = [*self._addresses, 0]
        kept = [self._keep]
        for vector_D in references:
            held = vector_D
            start = span.start
            if held.dtype is not _FLOAT32 or not held.is_contiguous():
                held = vector_D[span].float().contiguous()
                start = 0
            addresses.append(held.data_ptr() + _BYTES * start)
            kept.append(held)
        return RowPointers(addresses, kept)

    def at(self, column: int) -> bytes:
        """Return a C array of pointers to this column of each row."""
        addresses = self._addresses
        if column:
            addresses = [address and address + _BYTES * column for address in addresses]
        return struct.pack("P" * self.count, *addresses)


class MixingSpec(NamedTuple):
    """Weighted sums of rows, as the arguments of ``tb_mixed`` in kernels.c."""

    weights: Float64s
    excluded: Int32s | None
    sums: int
    width: int
    bits: int


class Kernels:
    """The functions of a loaded library, at one SIMD level."""

    def __init__(self, library: ctypes.CDLL, level: int) -> None:
        self.level = level
        self.round = RoundKernels(library, level)

        def bind(name: str, returns: Any, *takes: Any) -> Any:
            return ctypes.CFUNCTYPE(returns, *takes)((f"tb_{name}", library))

        self._ranks = bind("ranks", _I, _I, _P, _I, _L, _P, _I, _I, _I, _I, _I, _I, _P, _P)
        self._weighted = bind("weighted", _I, _I, _P, _P, _I, _L, _I, _I, _P)
        self._mean = bind("mean", _I, _I, _P, _L, _L, _I, _P)
        self._squares = bind("squares", None, _I, _P, _I, _L, _I, _L, _P)
        mixing = (_I, _P, _I, _L, _P, _P, _I, _L, _I)
        self._mixed = bind("mixed", None, *mixing, _L, _P, _P)
        self._mixed_ranks = bind("mixed_ranks", None, *mixing, _P, _I, _I, _I, _I, _P, _P)
        self._mixed_scratch = cache(bind("mixed_scratch", _L, _I, _I, _L))
        self._fast = bind("gram_fast", None, _I, _P, _I, _I, _L, _I, _P, _P)
        self._exact = bind("gram_exact", _I, _I, _P, _I, _I, _L, _L, _P, _I, _I, _I, _P, _P)
        self._gram_scratch = cache(bind("gram_scratch", _L, _I))
        self._near = bind("near_centre", _I, _P, _I, _I, _I, _D, _D)
        self._apart = bind("neighbours_apart", _I, _P, _I, _I, _I, _D, _D)
        self._product = bind("product", None, _I, _P, _P, _I, _I, _I, _P)
        self._linear = bind("linear", None, _I, _P, _L, _P, _L, _L, _P, _L)
        self._eigenpairs = bind("top_eigenpairs", None, _I, _P, _I, _I, _I, _I, _P, _P)
        self._decayed_sum = bind("decayed_sum", _I, _I, _P, _D, _P, _L, _P)
        self._stripe_indices = bind("stripe_indices", None, _P, _L, _P, _L, _P)
        self._top_k = bind("top_k", _L, _I, _P, _L, _I, _I, _I, _P, _P)

    def ranks(
        self,
        rows: RowPointers,
        pairs: Int32s,
        kept: tuple[int, int],
        out_D: Float32s,
        *,
        nearest: int = 0,
        exact: bool,
        guarded: bool = False,
    ) -> bool:
        """Write the mean of a range of order statistics of each column.

        Args:
            rows: The input rows.
            pairs: The comparators from ``kernel_comparators``.
            kept: The first rank to average, and the one after the last.
            out_D: Receives the result.
            nearest: If positive, average this many values nearest to the median instead.
            exact: Sum in float64 instead of float32.
            guarded: Stop before writing a column that may contain NaN or Inf.

        Returns:
            False if ``guarded`` stopped the kernel.
        """

        def run_share(start: int, stop: int) -> Any:
            buffer = scratch(_COLUMNS * _BYTES * (rows.count + 2) + _ALIGNMENT)
            sizes = (len(pairs), *kept, nearest, exact, guarded)
            return self._ranks(
                *(self.level, rows.at(start), rows.count, stop - start, pairs.tobytes()),
                *(*sizes, buffer, address_of(out_D) + _BYTES * start),
            )

        return all(_in_threads(len(out_D), _MIN_THREAD_COLUMNS, run_share))

    def weighted(
        self,
        rows: RowPointers,
        weights_N: Float64s,
        out_D: Tensor,
        span: slice,
        *,
        exact: bool,
        guarded: bool = False,
    ) -> bool:
        """Write Σ w_n·x_n to ``out_D[span]``, adding the rows in order.

        ``exact``, ``guarded`` and the result are as in ``ranks``. Rows of weight 0 are not read.
        """
        weights = _float64_bytes(weights_N)
        first = out_D.data_ptr() + _BYTES * span.start

        def run_share(start: int, stop: int) -> Any:
            at = rows.at(start)
            to = first + _BYTES * start
            return self._weighted(
                self.level, at, weights, rows.count, stop - start, exact, guarded, to
            )

        return all(_in_threads(span.stop - span.start, _MIN_THREAD_COLUMNS, run_share))

    def mean(self, rows_ND: Tensor, out_D: Tensor | None, *, exact: bool) -> Tensor | None:
        """Compute ``weighted`` with equal weights in a single call on this thread.

        Returns:
            The mean, or None if this fast path does not apply: the tensors are not contiguous
            float32 of matching shapes, more threads would be faster, or a value may be NaN or Inf.
        """
        if rows_ND.ndim != 2 or not (first := _float32_address(rows_ND)):
            return None
        n, d = rows_ND.shape
        if _threads_for(d) > 1:
            return None
        if out_D is None:
            out_D = rows_ND.new_empty(d)
        if not (to := _float32_address(out_D)) or out_D.shape != (d,) or out_D.requires_grad:
            return None
        increment_version(out_D)
        return out_D if self._mean(self.level, first, n, d, exact, to) else None

    def add_squares_(self, rows: RowPointers, d: int, total_N: Float64s, *, exact: bool) -> None:
        """Add each row's sum of squares over ``d`` columns to ``total_N``."""

        def run_share(start: int, stop: int) -> None:
            addresses = rows.at(0)[start * ctypes.sizeof(_P) :]
            to = address_of(total_N[start:])
            self._squares(self.level, addresses, stop - start, d, exact, 0, to)

        _in_threads(rows.count, 1 + _MIN_THREAD_VALUES // (d + 1), run_share)

    def block_squares(self, rows: RowPointers, d: int, *, exact: bool) -> Float64s:
        """Return the terms (K, N) that ``add_squares_`` adds, computed on this thread."""
        found_KN = np.zeros((-(-d // BLOCK_LINES), rows.count))
        self._squares(
            self.level, rows.at(0), rows.count, d, exact, rows.count, address_of(found_KN)
        )
        return found_KN

    def mixed_ranks(
        self,
        rows: RowPointers,
        mixture: MixingSpec,
        pairs: Int32s,
        kept: tuple[int, int],
        out_D: Float32s,
        *,
        nearest: int = 0,
    ) -> None:
        """Mix the rows, then apply ``ranks`` to the mixed rows with exact sums."""
        ranking = (pairs.tobytes(), len(pairs), *kept, nearest)
        self._mix(self._mixed_ranks, rows, mixture, ranking, address_of(out_D), len(out_D))

    def mixed(self, rows: RowPointers, mixture: MixingSpec, out_MD: Tensor, span: slice) -> None:
        """Write the exact mixed rows to ``out_MD[:, span]``, which is float32 with unit stride."""
        first = out_MD.data_ptr() + _BYTES * span.start
        self._mix(self._mixed, rows, mixture, out_MD.stride()[:1], first, span.stop - span.start)

    def _mix(
        self,
        call: Any,
        rows: RowPointers,
        mixture: MixingSpec,
        more: tuple[Any, ...],
        out: int,
        d: int,
    ) -> None:
        n = rows.count
        m = mixture.sums
        width = mixture.width
        weights = _float64_bytes(mixture.weights)
        excluded = mixture.excluded
        listed = None if excluded is None else excluded.tobytes()

        def run_share(start: int, stop: int) -> None:
            at = start * width
            end = min(d, stop * width)
            call(
                *(self.level, rows.at(at), n, end - at, weights, listed, m, width, mixture.bits),
                *(*more, scratch(self._mixed_scratch(n, m, width)), out + _BYTES * at),
            )

        _in_threads(-(-d // width), max(1, _MIN_THREAD_COLUMNS // width), run_share)

    def gram_fast(self, rows: RowPointers, n: int, d: int, *, border: bool = False) -> Float64s:
        """Return the Gram matrix (T, T) from float32 products, centred on the median of three rows.

        With ``border``, the products of non-adjacent updates are left as zero.
        """
        size = rows.count

        def run_share(start: int, stop: int) -> Float64s:
            total = _matrix_type(size)()
            buffer = scratch(self._gram_scratch(size))
            self._fast(self.level, rows.at(start), size, n, stop - start, border, buffer, total)
            return np.ndarray((size, size), buffer=total)

        parts: list[Float64s] = _in_threads(d, _MIN_THREAD_COLUMNS, run_share)
        first_TT, *more = parts
        for part_TT in more:
            first_TT += part_TT
        return first_TT

    def linear(self, x: Tensor, weight_OI: Tensor) -> Tensor | None:
        """Return x·Wᵀ for a float32 x and a contiguous bfloat16 W, or None if they are not that."""
        (outputs, inputs), x = weight_OI.shape, x.contiguous()
        is_plain = type(weight_OI) is Tensor and weight_OI.is_cpu and weight_OI.is_contiguous()
        fits = weight_OI.dtype is torch.bfloat16 and x.shape[-1] == inputs and not inputs % _LINE
        if not (is_plain and fits and x.numel() and (first := _float32_address(x))):
            return None
        y, rows = x.new_empty(*x.shape[:-1], outputs), x.numel() // inputs

        def run_share(start: int, stop: int) -> None:
            weight, to = weight_OI.data_ptr() + 2 * inputs * start, y.data_ptr() + _BYTES * start
            self._linear(self.level, first, rows, weight, stop - start, inputs, to, outputs)

        _in_threads(outputs, 1 + _MIN_THREAD_VALUES // inputs, run_share)
        return y

    def product(self, left_MK: Float64s, right_KN: Float64s) -> Float64s:
        """Compute ``matmul_in_order`` for matrices of matching shapes."""
        m = len(left_MK)
        (k, n) = right_KN.shape
        out_MN = np.empty((m, n))
        self._product(
            self.level,
            _float64_bytes(left_MK),
            _float64_bytes(right_KN),
            m,
            k,
            n,
            address_of(out_MN),
        )
        return out_MN

    def top_eigenpairs(
        self, matrices_SNN: Float64s, squarings: int, refinements: int
    ) -> tuple[Float64s, Float64s]:
        """Compute ``spectrum.top_eigenpairs``."""
        count, n, _ = matrices_SNN.shape
        found = np.empty((count, 1 + n))
        buffer = scratch(3 * n * n * found.itemsize + _ALIGNMENT)
        self._eigenpairs(
            self.level,
            _float64_bytes(matrices_SNN),
            count,
            n,
            squarings,
            refinements,
            buffer,
            address_of(found),
        )
        return found[:, 0], found[:, 1:]

    def decayed_sum(
        self, before_D: Float32s, decay: float, update_D: Float32s, out_D: Float32s
    ) -> bool:
        """Compute ``lowbit.decayed_sum`` for vectors of equal length."""
        before, update, out = map(address_of, (before_D, update_D, out_D))
        return bool(self._decayed_sum(self.level, before, decay, update, len(out_D), out))

    def stripe_indices(self, stream: bytes, offsets: bytes, width: int) -> NDArray[np.int64]:
        """Return j·width + offsets[stream[j]] for every j, given 256 offsets."""
        found = np.empty(len(stream), np.int64)
        self._stripe_indices(stream, len(stream), offsets, width, address_of(found))
        return found

    def top_k(self, rows_ND: Float32s, k: int, least: int) -> NDArray[np.int64]:
        """Compute ``sparseloco.top_k``. ``least`` is the bit pattern of the smallest magnitude."""
        n, d = rows_ND.shape
        found = np.empty(n * k + 1, np.int64)
        buffer = scratch(9 * d + 2 * _ALIGNMENT)
        return found[
            : self._top_k(
                self.level, address_of(rows_ND), n, d, k, least, buffer, address_of(found)
            )
        ]

    def is_centre_near(
        self, gram_TT: Float64s, n: int, honest: int, *, least: float, far: float
    ) -> bool:
        """Compute ``gram.is_centre_near``."""
        return bool(self._near(gram_TT.tobytes(), len(gram_TT), n, honest, least, far))

    def are_neighbours_apart(
        self, gram_TT: Float64s, n: int, f: int, *, least: float, far: float
    ) -> bool:
        """Return whether a border from ``gram_fast`` proves that its centre is near."""
        return bool(self._apart(gram_TT.tobytes(), len(gram_TT), n, f, least, far))

    def add_gram_(
        self,
        rows: RowPointers,
        n: int,
        d: int,
        width: int,
        pairs: Int32s,
        total_TT: Float64s,
        *,
        border: bool = False,
    ) -> bool:
        """Add the exact median-centred products of blocks of ``width`` columns, in order.

        With ``border``, the products of two different updates are skipped. If ``total_TT`` has a
        matrix (K, T, T) for each block, the products are kept apart.

        Returns:
            False if a value is NaN or too large to quantise in float32. ``total_TT`` is then
            invalid.
        """
        size = rows.count

        def add(start: int, stop: int, to: Float64s) -> bool:
            buffer = scratch(self._gram_scratch(size))
            per_block = to.ndim > 2
            sizes = (size, n, min(d, stop) - start, width, pairs.tobytes(), len(pairs))
            return bool(
                self._exact(
                    self.level, rows.at(start), *sizes, border, per_block, buffer, address_of(to)
                )
            )

        if total_TT.ndim > 2 or _threads_for(d) == 1:
            return add(0, d, total_TT)
        least = max(1, _MIN_THREAD_COLUMNS // width)
        held = max(thread_count() * least, _BUFFERED_PRODUCTS // (size * size))

        def add_batch(at: int) -> bool:
            blocks_KTT = np.zeros((min(held, -(-(d - at) // width)), size, size))

            def run_share(start: int, stop: int) -> bool:
                return add(at + start * width, at + stop * width, blocks_KTT[start:])

            if not all(_in_threads(len(blocks_KTT), least, run_share)):
                return False
            for block_TT in blocks_KTT:
                np.add(total_TT, block_TT, out=total_TT)
            return True

        return all(map(add_batch, range(0, d, held * width)))


def is_dense(found: object) -> bool:
    """Return whether ``found`` is a strided tensor whose storage holds all of its values.

    FSDP frees the storage of its tensors, and reading one would crash the process.
    """
    if not isinstance(found, Tensor) or found.layout is not torch.strided:
        return False
    if found.is_meta or found.is_nested:
        return False
    reach = found.numel()
    if not reach:
        return True
    if not found.is_contiguous():
        axes = zip(found.shape, found.stride(), strict=True)
        reach = 1 + sum((size - 1) * step for size, step in axes)
    end = (int(found.storage_offset()) + reach) * found.itemsize
    return end <= found.untyped_storage().nbytes()


def is_lazy(values: Tensor) -> bool:
    """Return whether the values of a dense CPU tensor cannot be read from ``data_ptr()``.

    That is the case for wrapper subclasses, autograd's zero tensors and lazily negated views.
    """
    no_storage = values.data_ptr() <= values.storage_offset() * values.itemsize
    return bool(no_storage or values.is_neg()) and values.is_cpu


def _float32_address(values: Tensor) -> int:
    """Return the address of a plain, contiguous float32 CPU tensor, or 0 for anything else.

    This inlines ``is_dense`` and ``is_lazy`` to query each property once: the queries take a tenth
    of the time of a mean of short rows.
    """
    if type(values) is not Tensor or values.layout is not torch.strided:
        return 0
    if values.dtype is not _FLOAT32 or not values.is_cpu or not values.is_contiguous():
        return 0
    address = values.data_ptr()
    before = _BYTES * values.storage_offset()
    whole = before < address and before + values.nbytes <= values.untyped_storage().nbytes()
    return address if whole and not values.is_neg() else 0


@cache
def _matrix_type(size: int) -> Any:
    """Return the ctypes type of a square float64 matrix. Instances start as zeros."""
    return _D * (size * size)


def _float64_bytes(values: NDArray[Any]) -> bytes:
    """Return the values as a C array of doubles. A user's rule may have used another dtype."""
    return np.asarray(values, np.float64).tobytes()


def load(path: Path) -> tuple[Kernels, ...]:
    """Load a library's kernels, one per SIMD level, narrowest first. Empty if it is unusable."""
    try:
        library = ctypes.CDLL(str(path))
        if library.tb_version() != VERSION:
            return ()
        return tuple(Kernels(library, level) for level in range(library.tb_level() + 1))
    except OSError, AttributeError:  # built for another machine, or not this library
        return ()


@cache
def built() -> tuple[Kernels, ...]:
    """Return the kernels of the library that was built with this package, if there is one."""
    for path in sorted(Path(__file__).parent.glob("_kernels*")):
        if path.suffix in (".so", ".dylib") and (found := load(path)):
            return found
    return ()


@cache
def active() -> Kernels | None:
    """Return the kernels that ``TORCHBFT_KERNELS`` selects, or None to use the reference.

    Raises:
        MisuseError: The variable has an unknown value.
    """
    wanted = os.environ.get(SWITCH, LEVELS[-1])
    choices = (OFF, *LEVELS)
    if wanted not in choices:
        raise MisuseError(
            f"{SWITCH} must be one of {choices}, got {wanted!r}", code="unknown-kernel-level"
        )
    found = built() if wanted != OFF else ()
    return found[: LEVELS.index(wanted) + 1][-1] if found else None


def kernels_for(rows_ND: Any) -> Kernels | None:
    """Return the active kernels if the rows are on the CPU and not float64, otherwise None."""
    on_cpu = rows_ND.is_cpu if isinstance(rows_ND, Tensor) else rows_ND.device == _CPU
    return active() if on_cpu and rows_ND.dtype != torch.float64 else None
