"""Compiled loops of the aggregation rules, if they were built; otherwise the reference serves.

``kernels.c`` is a plain shared library: it needs a C compiler and no header of Python, and is
loaded with ctypes, which lets other threads run meanwhile. What it computes has the bits of the
reference, on every vector width; only ``gram_fast``, and sums of squares that are not
``exact``, promise digits instead of bits.

``TORCHBFT_KERNELS`` in the environment names the vectors to use (``off``, ``baseline``, ``avx2``,
``avx512``), for tests and for comparisons; without it the widest that the processor has.

Shapes: N contributions, T points (contributions, then references), D coordinates, B columns, K
blocks of columns.
"""

from __future__ import annotations

import ctypes
import os
import struct
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.autograd.graph import increment_version

from torchbft.primitives.errors import MisuseError
from torchbft.tensors.workspace import scratch

VERSION = 11
"""Of the interface of ``kernels.c``: a library of another version, left by an older checkout, is
not used."""
LEVELS = ("baseline", "avx2", "avx512")
"""Vector widths, narrowest first: those of x86-64 itself (or of the compiler's target), of AVX2
with FMA, of AVX-512 (F, BW, DQ, VL)."""
OFF = "off"
SWITCH = "TORCHBFT_KERNELS"

Singles = NDArray[Any]
"""float32, contiguous."""
Float64s = NDArray[np.float64]
Pairs = NDArray[np.int32]
"""Comparators (C, 3): low, high, and 1 for the lower + 2 for the higher wanted."""

SORTED_ROWS = 32
"""SORTED_ROWS of kernels.c: so many rows it sorts without being told how."""
BORDER_REFERENCES = 2
"""References, the zero vector among them, that the border of a Gram matrix may have."""
_COLUMNS = 64
"""COLUMNS of kernels.c."""
_ALIGNMENT = 64
"""Bytes that a function may skip to reach a cache line."""
_LEAST_SHARE = 1 << 14
"""Columns from which a second thread pays for being woken (some 20 µs)."""
_LEAST_VALUES = 1 << 18
"""The same in values, where threads share out the rows."""
_HELD_PRODUCTS = 1 << 18
"""Entries of the blocks' Gram matrices that threads make before they are added in order: 2 MiB."""
_CPU, _SINGLE = torch.device("cpu"), torch.float32
_BYTES = 4
"""Of a float32."""
_P, _I, _L, _D = ctypes.c_void_p, ctypes.c_int32, ctypes.c_int64, ctypes.c_double


@cache
def _pool(threads: int) -> ThreadPoolExecutor:
    """Its threads keep subnormal numbers, whatever the one that starts them does."""
    return ThreadPoolExecutor(threads, "kernels", torch.set_flush_denormal, (False,))


os.register_at_fork(after_in_child=_pool.cache_clear)  # a child has the pool but not its threads


def _threads_for(count: int, least: int = _LEAST_SHARE) -> int:
    """Return how many of torch's threads have a share of ``least`` or more; one at least."""
    return 1 if count < 2 * least else min(torch.get_num_threads(), count // least)


def _in_threads(count: int, least: int, call: Callable[[int, int], Any]) -> list[Any]:
    """Return call(start, stop) for consecutive shares of ``count``, one a thread of torch's."""
    if (threads := _threads_for(count, least)) == 1:
        return [call(0, count)]
    edges = [count * share // threads for share in range(threads + 1)]
    return list(_pool(threads).map(call, edges[:-1], edges[1:]))


class Rows:
    """Addresses of float32 rows that lie in memory; 0 stands for the zero vector."""

    def __init__(self, addresses: Sequence[int], keep: object) -> None:
        self._addresses, self._keep, self.count = addresses, keep, len(addresses)

    @staticmethod
    def of(rows_ND: NDArray[Any]) -> Rows | None:
        """Return the rows of an array, or None unless they are float32 of unit step."""
        (n, d), (step, along) = rows_ND.shape, rows_ND.strides
        if rows_ND.dtype != np.float32 or (along != _BYTES and d > 1):
            return None
        first = rows_ND.__array_interface__["data"][0]
        return Rows([first + step * row for row in range(n)], rows_ND)

    @staticmethod
    def of_matrix(rows_ND: Tensor) -> Rows:
        """Return the rows of a matrix that is float32 of unit step on the CPU."""
        first, step, n = rows_ND.data_ptr(), _BYTES * rows_ND.stride()[0], rows_ND.shape[0]
        return Rows(range(first, first + n * step, step) if step else [first] * n, rows_ND)

    @staticmethod
    def of_vectors(rows: Sequence[Tensor]) -> Rows:
        """Return vectors that are float32 of unit step on the CPU."""
        return Rows([row_D.data_ptr() for row_D in rows], rows)

    def picked(self, chosen: Sequence[int]) -> Rows:
        """Return some of the rows."""
        return Rows([self._addresses[row] for row in chosen], self)

    def with_references(self, references: Sequence[Tensor], span: slice) -> Rows:
        """Return these rows, the zero vector, and a span of each of some vectors on the CPU."""
        addresses, kept = [*self._addresses, 0], [self._keep]
        for vector_D in references:
            held, start = vector_D, span.start
            if held.dtype is not _SINGLE or not held.is_contiguous():
                held, start = vector_D[span].float().contiguous(), 0
            addresses.append(held.data_ptr() + _BYTES * start)
            kept.append(held)
        return Rows(addresses, kept)

    def at(self, column: int) -> bytes:
        """Return the addresses of a column, as an array of C."""
        places = self._addresses
        if column:
            places = [place and place + _BYTES * column for place in places]
        return struct.pack("P" * self.count, *places)


class Mixture(NamedTuple):
    """Sums of rows, as ``tb_mixed`` in kernels.c takes them."""

    weights: Float64s
    absent: Pairs | None
    sums: int
    width: int
    bits: int


class Kernels:
    """The functions of a library, at one vector width."""

    def __init__(self, library: ctypes.CDLL, level: int) -> None:
        self.level = level

        def bound(name: str, returns: Any, *takes: Any) -> Any:
            return ctypes.CFUNCTYPE(returns, *takes)((f"tb_{name}", library))

        self._ranks = bound("ranks", _I, _I, _P, _I, _L, _P, _I, _I, _I, _I, _I, _I, _P, _P)
        self._weighted = bound("weighted", _I, _I, _P, _P, _I, _L, _I, _I, _P)
        self._mean = bound("mean", _I, _I, _P, _L, _L, _I, _P)
        self._squares = bound("squares", None, _I, _P, _I, _L, _I, _P)
        mixing = (_I, _P, _I, _L, _P, _P, _I, _L, _I)
        self._mixed = bound("mixed", None, *mixing, _L, _P, _P)
        self._mixed_ranks = bound("mixed_ranks", None, *mixing, _P, _I, _I, _I, _I, _P, _P)
        self._mixed_scratch = cache(bound("mixed_scratch", _L, _I, _I, _L))
        self._fast = bound("gram_fast", None, _I, _P, _I, _I, _L, _I, _P, _P)
        self._exact = bound("gram_exact", _I, _I, _P, _I, _I, _L, _L, _P, _I, _I, _I, _P, _P)
        self._gram_scratch = cache(bound("gram_scratch", _L, _I))
        self._near = bound("near_centre", _I, _P, _I, _I, _I, _D, _D)
        self._apart = bound("neighbours_apart", _I, _P, _I, _I, _I, _D, _D)
        self._product = bound("product", None, _I, _P, _P, _I, _I, _I, _P)
        self._eigenpairs = bound("top_eigenpairs", None, _I, _P, _I, _I, _I, _I, _P, _P)

    def ranks(
        self,
        rows: Rows,
        pairs: Pairs,
        kept: tuple[int, int],
        out_D: Singles,
        *,
        nearest: int = 0,
        exact: bool,
        guarded: bool = False,
    ) -> bool:
        """Write the mean of the kept ranks of each column, or of the ``nearest`` to the median.

        guarded: stop, and return False, where a value may be NaN or infinite.
        """

        def some(start: int, stop: int) -> Any:
            room = scratch(_COLUMNS * _BYTES * (rows.count + 2) + _ALIGNMENT)
            sizes = (len(pairs), *kept, nearest, exact, guarded)
            return self._ranks(
                *(self.level, rows.at(start), rows.count, stop - start, pairs.tobytes()),
                *(*sizes, room, _of(out_D) + _BYTES * start),
            )

        return all(_in_threads(len(out_D), _LEAST_SHARE, some))

    def weighted(
        self,
        rows: Rows,
        weights_N: Float64s,
        out_D: Tensor,
        span: slice,
        *,
        exact: bool,
        guarded: bool = False,
    ) -> bool:
        """Write Σ w_n·x_n to a span: in float64, rounded once, rows in order, or in float32.

        guarded: as in ``ranks``, of the rows that have a weight.
        """
        weights, first = _doubles(weights_N), out_D.data_ptr() + _BYTES * span.start

        def some(start: int, stop: int) -> Any:
            at, to = rows.at(start), first + _BYTES * start
            return self._weighted(
                self.level, at, weights, rows.count, stop - start, exact, guarded, to
            )

        return all(_in_threads(span.stop - span.start, _LEAST_SHARE, some))

    def mean(self, rows_ND: Tensor, out_D: Tensor | None, *, exact: bool) -> Tensor | None:
        """Return the bits of ``weighted`` with equal weights, by one call in this thread.

        Takes any tensors. None unless they are float32 as C has it and fit each other, if threads
        would pay, and where a value may be NaN or infinite.
        """
        if rows_ND.ndim != 2 or not (first := _as_in_c(rows_ND)):
            return None
        n, d = rows_ND.shape
        if _threads_for(d) > 1:
            return None
        if out_D is None:
            out_D = rows_ND.new_empty(d)
        if not (to := _as_in_c(out_D)) or out_D.shape != (d,) or out_D.requires_grad:
            return None
        increment_version(out_D)
        return out_D if self._mean(self.level, first, n, d, exact, to) else None

    def add_squares_(self, rows: Rows, d: int, total_N: Float64s, *, exact: bool) -> None:
        """Add what ``row_squares`` says of d columns."""

        def some(start: int, stop: int) -> None:
            places = rows.at(0)[start * ctypes.sizeof(_P) :]
            self._squares(self.level, places, stop - start, d, exact, _of(total_N[start:]))

        _in_threads(rows.count, 1 + _LEAST_VALUES // (d + 1), some)

    def mixed_ranks(
        self,
        rows: Rows,
        mixture: Mixture,
        pairs: Pairs,
        kept: tuple[int, int],
        out_D: Singles,
        *,
        nearest: int = 0,
    ) -> None:
        """Write what ``ranks`` says of sums of rows, exact."""
        ranking = (pairs.tobytes(), len(pairs), *kept, nearest)
        self._mix(self._mixed_ranks, rows, mixture, ranking, _of(out_D), len(out_D))

    def mixed(self, rows: Rows, mixture: Mixture, out_MD: Tensor, span: slice) -> None:
        """Write sums of rows, exact, to a span of float32 rows of unit step."""
        first = out_MD.data_ptr() + _BYTES * span.start
        self._mix(self._mixed, rows, mixture, out_MD.stride()[:1], first, span.stop - span.start)

    def _mix(
        self, call: Any, rows: Rows, mixture: Mixture, more: tuple[Any, ...], out: int, d: int
    ) -> None:
        n, m, width = rows.count, mixture.sums, mixture.width
        weights, absent = _doubles(mixture.weights), mixture.absent
        listed = None if absent is None else absent.tobytes()

        def some(start: int, stop: int) -> None:
            at, end = start * width, min(d, stop * width)
            call(
                *(self.level, rows.at(at), n, end - at, weights, listed, m, width, mixture.bits),
                *(*more, scratch(self._mixed_scratch(n, m, width)), out + _BYTES * at),
            )

        _in_threads(-(-d // width), max(1, _LEAST_SHARE // width), some)

    def gram_fast(self, rows: Rows, n: int, d: int, *, border: bool = False) -> Float64s:
        """Return the inner products (T, T) about the middle of three rows, in float32.

        border: zeros for two contributions that are no neighbours.
        """
        size = rows.count

        def some(start: int, stop: int) -> Float64s:
            total, room = _matrix(size)(), scratch(self._gram_scratch(size))
            self._fast(self.level, rows.at(start), size, n, stop - start, border, room, total)
            return np.ndarray((size, size), buffer=total)

        first_TT: Float64s
        first_TT, *more = _in_threads(d, _LEAST_SHARE, some)
        for part_TT in more:
            first_TT += part_TT
        return first_TT

    def product(self, left_MK: Float64s, right_KN: Float64s) -> Float64s:
        """Return what ``matmul_in_order`` says, of matrices that fit each other."""
        m, (k, n) = len(left_MK), right_KN.shape
        out_MN = np.empty((m, n))
        self._product(self.level, _doubles(left_MK), _doubles(right_KN), m, k, n, _of(out_MN))
        return out_MN

    def top_eigenpairs(
        self, matrices_SNN: Float64s, squarings: int, refinements: int
    ) -> tuple[Float64s, Float64s]:
        """Return what ``spectrum.top_eigenpairs`` says."""
        count, n, _ = matrices_SNN.shape
        found = np.empty((count, 1 + n))
        room = scratch(3 * n * n * found.itemsize + _ALIGNMENT)
        self._eigenpairs(
            self.level, _doubles(matrices_SNN), count, n, squarings, refinements, room, _of(found)
        )
        return found[:, 0], found[:, 1:]

    def near_centre(
        self, gram_TT: Float64s, n: int, honest: int, *, least: float, far: float
    ) -> bool:
        """Say what ``geometry.near_centre`` says."""
        return bool(self._near(gram_TT.tobytes(), len(gram_TT), n, honest, least, far))

    def neighbours_apart(
        self, gram_TT: Float64s, n: int, f: int, *, least: float, far: float
    ) -> bool:
        """Whether a border of ``gram_fast`` is enough to show that its centre is near."""
        return bool(self._apart(gram_TT.tobytes(), len(gram_TT), n, f, least, far))

    def add_gram_(
        self,
        rows: Rows,
        n: int,
        d: int,
        width: int,
        pairs: Pairs,
        total_TT: Float64s,
        *,
        border: bool = False,
    ) -> bool:
        """Add the exact products of blocks of ``width`` columns about their median, in order.

        border: none of two contributions. Returns False, and leaves the total spoiled, if a value
        is too large for float32 or is none.
        """
        size, threads = rows.count, torch.get_num_threads()

        def add(start: int, stop: int, to: Float64s) -> bool:
            room, apart = scratch(self._gram_scratch(size)), to is not total_TT
            sizes = (size, n, min(d, stop) - start, width, pairs.tobytes(), len(pairs))
            return bool(
                self._exact(self.level, rows.at(start), *sizes, border, apart, room, _of(to))
            )

        if _threads_for(d) == 1:
            return add(0, d, total_TT)
        least = max(1, _LEAST_SHARE // width)
        held = max(threads * least, _HELD_PRODUCTS // (size * size))

        def add_held(at: int) -> bool:
            blocks_KTT = np.zeros((min(held, -(-(d - at) // width)), size, size))

            def some(start: int, stop: int) -> bool:
                return add(at + start * width, at + stop * width, blocks_KTT[start:])

            if not all(_in_threads(len(blocks_KTT), least, some)):
                return False
            for block_TT in blocks_KTT:
                np.add(total_TT, block_TT, out=total_TT)
            return True

        return all(map(add_held, range(0, d, held * width)))


def is_dense(found: object) -> bool:
    """Whether it is a tensor whose values all lie in memory. FSDP's lose their storage; a read
    would end the process."""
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
    """Whether a dense tensor on the CPU has not its values at its address: a wrapper, autograd's
    zeros, a sign that is yet to be applied."""
    nowhere = values.data_ptr() <= values.storage_offset() * values.itemsize
    return bool(nowhere or values.is_neg()) and values.is_cpu


def _as_in_c(values: Tensor) -> int:
    """Return the address of contiguous float32 on the CPU, dense and not lazy; of all else 0.

    It asks torch each thing once: the questions are a tenth of a mean of short rows."""
    if type(values) is not Tensor or values.layout is not torch.strided:
        return 0
    if values.dtype is not _SINGLE or not values.is_cpu or not values.is_contiguous():
        return 0
    address, before = values.data_ptr(), _BYTES * values.storage_offset()
    whole = before < address and before + values.nbytes <= values.untyped_storage().nbytes()
    return address if whole and not values.is_neg() else 0


@cache
def _matrix(size: int) -> Any:
    """Return the type of a square matrix of C, which begins as zeros."""
    return _D * (size * size)


def _doubles(values: NDArray[Any]) -> bytes:
    """Return an array of C, also of what a user's rule made in another dtype."""
    return np.asarray(values, np.float64).tobytes()


def _of(array: NDArray[Any]) -> int:
    """Return the address of contiguous memory that may be written; NumPy takes four times as long
    to say it."""
    return ctypes.addressof(ctypes.c_char.from_buffer(array.data)) if array.size else 0


def load(path: Path) -> tuple[Kernels, ...]:
    """Return the kernels of a library by vector width, narrowest first; none if it does not fit."""
    try:
        library = ctypes.CDLL(str(path))
        if library.tb_version() != VERSION:
            return ()
        return tuple(Kernels(library, level) for level in range(library.tb_level() + 1))
    except (OSError, AttributeError):  # built for another machine, or no library of ours
        return ()


@cache
def built() -> tuple[Kernels, ...]:
    """Return the kernels of the library that was built with this package, if it was."""
    for path in sorted(Path(__file__).parent.glob("_kernels*")):
        if path.suffix in (".so", ".dylib") and (found := load(path)):
            return found
    return ()


class _Chosen:
    def __init__(self) -> None:
        self.kernels: Kernels | None = None
        self.known = False


_chosen = _Chosen()


def active() -> Kernels | None:
    """Return the kernels that serve now, None where the reference does."""
    if not _chosen.known:
        wanted = os.environ.get(SWITCH, LEVELS[-1])
        if wanted not in (OFF, *LEVELS):
            raise MisuseError(
                f"{SWITCH} must be one of {(OFF, *LEVELS)}, got {wanted!r}",
                code="unknown-kernel-level",
            )
        found = built() if wanted != OFF else ()
        _chosen.kernels = found[: LEVELS.index(wanted) + 1][-1] if found else None
        _chosen.known = True
    return _chosen.kernels


def serving(rows_ND: Any) -> Kernels | None:
    """Return the kernels if they take these rows: on the CPU, and of float32 or less."""
    on_cpu = rows_ND.is_cpu if isinstance(rows_ND, Tensor) else rows_ND.device == _CPU
    return active() if on_cpu and rows_ND.dtype != torch.float64 else None


@contextmanager
def using(kernels: Kernels | None) -> Iterator[None]:
    """Let these kernels serve in the meantime, or with None the reference (in all threads)."""
    before = active()
    _chosen.kernels = kernels
    try:
        yield
    finally:
        _chosen.kernels = before
