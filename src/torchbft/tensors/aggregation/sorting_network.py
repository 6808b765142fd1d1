"""Compute order statistics of each column with a sorting network of elementwise min and max.

A comparator is one minimum and one maximum of two rows of a cache-sized block. Comparators that no
requested rank depends on are pruned. Because ``sort``, ``topk`` and ``quantile`` are not used, the
result does not depend on how a device orders NaN or breaks ties. On a CPU the rows are NumPy
arrays, whose call overhead is a third of torch's; elsewhere they are tensors.

The networks are from Parberry 1992, "The pairwise sorting network". The C kernels use the merges of
Batcher 1968, "Sorting networks and their applications".

Shape suffixes: N rows, B columns of one block.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import cache, partial, reduce
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from torchbft.tensors.exact import workspace
from torchbft.tensors.kernels import SORTED_ROWS, Int32s, RowPointers, active

RowBlock = Any
"""One or several rows of a float dtype: an array on a CPU, or a tensor on another device."""
_PADDINGS, _MAX_SEARCHED = (0, 1, 2, 4, 8, 16), 128
"""Offsets tried for the rows within a power-of-two network, which saves a few percent of the steps,
and the largest network for which that search is worthwhile."""


def as_block(rows_NB: Tensor) -> RowBlock:
    """Return float32 or float64 rows as a ``RowBlock``, sharing memory."""
    return rows_NB.numpy() if rows_NB.device.type == "cpu" else rows_NB


def namespace_of(block_NB: RowBlock) -> Any:
    """Return the module, ``numpy`` or ``torch``, whose functions accept the block."""
    return np if isinstance(block_NB, np.ndarray) else torch


Network = list[tuple[int, int]]
"""Pairs of wires to compare, in order. The first of each pair receives the smaller value."""


def _merges(n: int) -> Iterator[tuple[int, int]]:
    """Yield Batcher's odd-even merges for n rows that are already sorted in runs of SORTED_ROWS."""
    span = SORTED_ROWS
    while span < n:
        gap = span
        while gap:
            for start in range(gap % span, n - gap, 2 * gap):
                for low in range(start, min(start + gap, n - gap)):
                    if low // (2 * span) == (low + gap) // (2 * span):
                        yield low, low + gap
            gap //= 2
        span *= 2


def _sorted_pairs(wires: range) -> Network:
    """Order adjacent pairs, then sort the smaller values and the larger values separately."""
    lows = wires[::2]
    highs = wires[1::2]
    return [*zip(lows, highs, strict=False), *pairwise_sort(lows), *pairwise_sort(highs)]


def pairwise_sort(wires: range) -> Network:
    """Return Parberry's sorting network for a power-of-two number of wires.

    It is the same size as Batcher's, but the middle ranks depend on fewer of its comparators.
    """
    if len(wires) < 2:
        return []
    network = _sorted_pairs(wires)
    reach = len(wires) // 2
    while reach > 1:
        network += zip(wires[1::2], wires[reach::2], strict=False)
        reach //= 2
    return network


def _split(rank: int) -> Network:
    """Separate the ranks below ``rank`` from the rest, after ``_sorted_pairs``.

    This is the half of a bitonic split that the ordering of the pairs does not already imply.
    """
    return [(low, 2 * rank - 1 - low) for low in range(1, rank, 2)]


def _prune_ordering(network: Network, wires: Iterable[int]) -> Network:
    """Remove the comparators that only reorder the final values on these wires."""
    final = set(wires)
    kept = []
    for pair in reversed(network):
        if not final.issuperset(pair):
            kept.append(pair)
            final.difference_update(pair)
    return kept[::-1]


def _without_extremes(n: int, f: int) -> Network:
    """Return a network that moves the f smallest and the f largest of n rows to the ends.

    This is "forgetful selection": the minimum of a large enough subset cannot be one of the kept
    ranks, so only such a subset is examined. For few rows it takes a third fewer steps than a sort.
    """
    network: Network = []
    for dropped in range(f):
        some = [*range(dropped, n - f), n - 1 - dropped]
        network += zip(some[::2], some[1::2], strict=False)
        lows = some[::2]
        highs = some[1::2] + some[len(some) // 2 * 2 :]
        network += [(lows[0], low) for low in lows[1:]] + [(high, highs[-1]) for high in highs[:-1]]
    return network


def candidate_networks(n: int, first: int, last: int, *, ordered: bool) -> Iterator[Network]:
    """Yield networks that move the ranks first <= r < last of n rows to the wires in that range.

    Unless ``ordered``, those ranks may end up in any order.
    """
    size = 1 << (n - 1).bit_length()
    whole = pairwise_sort(range(size))
    halves = _sorted_pairs(range(size))
    trims = not ordered and 0 < first == n - last
    # Unused wires before and after the rows act as infinities, which no comparator moves.
    for before in (
        padding for padding in _PADDINGS if padding == 0 or n + padding <= size <= _MAX_SEARCHED
    ):
        padded = [whole]
        if trims and 2 * first <= last:  # otherwise the two splits would overlap
            padded.append(halves + _split(before + first) + _split(before + last))
        for part in padded:
            yield [(a - before, b - before) for a, b in part if before <= a and b < before + n]
    if trims and first <= size.bit_length():  # its size grows as n·f
        yield _without_extremes(n, first)


@cache
def kernel_comparators(n: int, first: int, last: int) -> Int32s:
    """Return the merge network for the C kernels, which sort runs of SORTED_ROWS themselves."""
    wanted = set(range(first, last))
    found = []
    for low, high in reversed([*_merges(n)]):
        if which := (low in wanted) + 2 * (high in wanted):
            found.append((low, high, which))
            wanted |= {low, high}
    return np.array(found[::-1], np.int32).reshape(-1, 3)


class _Step(NamedTuple):
    """Write the minimum or the maximum of two slots to a third."""

    maximum: bool
    left: int
    right: int
    out: int


def _steps(
    network: Network, n: int, ranks: range, *, extremes: bool
) -> tuple[list[_Step], list[int]]:
    """Return the steps that the results depend on, each with a new slot, and the result slots."""
    steps: list[_Step] = []

    def step(larger: bool, left: int, right: int) -> int:
        steps.append(_Step(larger, left, right, n + len(steps)))
        return steps[-1].out

    slots = list(range(n))
    lows, highs = set(slots), set(slots)  # slots that may hold the minimum, the maximum
    for low, high in network:
        both = slots[low], slots[high]
        slots[low] = step(False, *both)
        slots[high] = step(True, *both)
        for open_, slot in ((lows, slots[low]), (highs, slots[high])):
            if open_.issuperset(both):
                open_.difference_update(both)
                open_.add(slot)
    results = [slots[rank] for rank in ranks]
    if extremes:
        results += reduce(partial(step, False), lows), reduce(partial(step, True), highs)
    wanted = set(results)
    for comparison in reversed(steps):
        if comparison.out in wanted:
            wanted |= {comparison.left, comparison.right}
    return [step for step in steps if step.out in wanted], results


@cache
def compile_network(
    n: int, first: int, last: int, *, ordered: bool, extremes: bool = False
) -> tuple[tuple[_Step, ...], int, tuple[int, ...]]:
    """Compile the candidate network with the fewest steps, and allocate its buffer slots.

    Slots below n are the input rows and are never written. The most recently freed slot is reused
    first, while it is still in cache.

    Returns:
        The steps, the number of slots, and the slots of the requested ranks. With ``extremes``, the
        slots of the minimum and the maximum follow.
    """
    ranks = range(first, last)
    found = (
        _steps(network if ordered else _prune_ordering(network, ranks), n, ranks, extremes=extremes)
        for network in candidate_networks(n, first, last, ordered=ordered)
    )
    steps, results = min(found, key=lambda each: len(each[0]))
    last_reader = {slot: step for step in steps for slot in (step.left, step.right)}
    slots = {row: row for row in range(n)}
    held = {*range(n), *results}
    used = n
    free: list[int] = []
    for step in steps:
        read = (step.left, step.right)
        free += [slots[slot] for slot in read if slot not in held and last_reader[slot] is step]
        slots[step.out] = free.pop() if free else used
        used = max(used, slots[step.out] + 1)
    placed = (_Step(larger, slots[a], slots[b], slots[out]) for larger, a, b, out in steps)
    return tuple(placed), used, tuple(slots[slot] for slot in results)


def order_statistics(
    block_NB: RowBlock, first: int, last: int, *, ordered: bool = True, extremes: bool = False
) -> list[RowBlock]:
    """Return the rows that hold the ranks first <= r < last of each column.

    The results alias either the block or a workspace that the next call overwrites. A zero may have
    either sign, since −0 and +0 compare equal; add +0 to normalise it.

    Args:
        block_NB: Finite values. They are not modified.
        first: The lowest rank, counting from 0.
        last: One past the highest rank.
        ordered: Return the ranks in ascending order.
        extremes: Append the minimum and the maximum of each column, for a few extra steps. The
            block may then contain NaN or Inf, which show up in these two rows.
    """
    n, width = block_NB.shape
    steps, used, kept = compile_network(n, first, last, ordered=ordered, extremes=extremes)
    on_cpu = isinstance(block_NB, np.ndarray)
    minimum = namespace_of(block_NB).minimum
    maximum = namespace_of(block_NB).maximum
    if on_cpu:
        slots = [*block_NB, *workspace("network", used - n, width, dtype=block_NB.dtype)]
    else:
        slots = [*block_NB, *block_NB.new_empty(used - n, width)]
    for larger, left, right, out in steps:
        (maximum if larger else minimum)(slots[left], slots[right], out=slots[out])
    return [slots[slot] for slot in kept]


def mean_of_ranks(
    block_NB: RowBlock,
    first: int,
    last: int,
    *,
    nearest: int = 0,
    exact: bool,
    out_B: RowBlock | None = None,
) -> RowBlock | None:
    """Return the mean of the ranks first <= r < last using the C kernels, or None if unavailable.

    If ``nearest`` is positive, that many values nearest to the median are averaged instead. Unless
    the float32 buffer ``out_B`` is given, the result is only valid until the next call.
    """
    kernels = active()
    if kernels is None or not isinstance(block_NB, np.ndarray):
        return None
    rows = RowPointers.of(block_NB)
    if rows is None:
        return None
    if out_B is None:
        out_B = workspace("ranked", block_NB.shape[1], dtype=np.float32)
    found = kernel_comparators(block_NB.shape[0], first, last)
    kernels.ranks(rows, found, (first, last), out_B, nearest=nearest, exact=exact)
    return out_B


def median_of(block_NB: RowBlock) -> RowBlock:
    """Return the median of each column.

    For an even number of rows, the two middle values are averaged in float64 and rounded once.
    """
    n = block_NB.shape[0]
    return mean_of(order_statistics(block_NB, (n - 1) // 2, n // 2 + 1, ordered=False))


def mean_of(rows: list[RowBlock], *, exact: bool = True, out_B: RowBlock | None = None) -> RowBlock:
    """Return the mean of rows of equal length.

    Args:
        rows: The rows, which are added in this order.
        exact: Add in float64 and divide once; the result is never −0. Otherwise add in the rows'
            own dtype, which may overflow.
        out_B: Receives the result, if given. It has the rows' dtype.
    """
    functions = namespace_of(rows[0])
    if len(rows) == 1:
        return functions.add(rows[0], 0, out=out_B)
    if not exact:
        with np.errstate(over="ignore", invalid="ignore"):  # the caller checks for overflow
            sum_B = functions.add(rows[0], rows[1], out=out_B)
            for row_B in rows[2:]:
                sum_B += row_B
            sum_B *= 1.0 / len(rows)
        return sum_B
    if out_B is None:
        out_B = functions.empty_like(rows[0])
    if functions is np:
        total_B = np.add(rows[0], 0.0, dtype=np.float64)  # turns −0 into +0
        for row_B in rows[1:]:
            np.add(total_B, row_B, out=total_B)
        return np.divide(total_B, len(rows), out=out_B)
    total = torch.zeros_like(rows[0], dtype=torch.float64)
    for row in rows:
        total.add_(row)
    # Divide by a tensor: a device may turn division by a scalar into multiplication by 1/n.
    return out_B.copy_(total.div_(total.new_tensor(len(rows))))
