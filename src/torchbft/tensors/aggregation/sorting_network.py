"""Order statistics of rows by a network of elementwise minima and maxima.

Source: Parberry 1992, "The pairwise sorting network", and Batcher 1968, "Sorting networks and their
applications", by whose merges the compiled loops go. Comparators on which no wanted output depends
are left out. A comparator is one minimum and one maximum of two rows of a block that fits the
cache: no sort, no topk, no quantile, so nothing depends on how a device orders NaN or breaks ties.
On a CPU the rows are NumPy's, whose calls cost a third of torch's; elsewhere they are tensors.

Shapes: N rows, B columns of one block.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import cache, partial, reduce
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from torchbft.tensors.exact import workspace
from torchbft.tensors.kernels import SORTED_ROWS, Pairs, Rows, active

Block = Any
"""Rows of one float dtype, or one of them: an array on a CPU, a tensor on another device."""
_PADDINGS, _MOST_SEARCHED = (0, 1, 2, 4, 8, 16), 128
"""Empty places before the rows that are tried in a network of a power of two, which saves some
hundredths of the steps; and up to which size that is worth the search."""


def as_block(rows_NB: Tensor) -> Block:
    """Return float32 or float64 rows as the network takes them; shares memory."""
    return rows_NB.numpy() if rows_NB.device.type == "cpu" else rows_NB


def functions_of(block_NB: Block) -> Any:
    """Return the library, NumPy or torch, whose elementwise functions take the block."""
    return np if isinstance(block_NB, np.ndarray) else torch


Network = list[tuple[int, int]]
"""The places that are compared, in order; the first of each pair takes the smaller value."""


def _merges(n: int) -> Iterator[tuple[int, int]]:
    """Yield Batcher's odd-even merges of n rows, of which each SORTED_ROWS are sorted already."""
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


def _sorted_pairs(places: range) -> Network:
    """Order pairs of neighbours, then sort the smaller ones and the larger ones by themselves."""
    lows, highs = places[::2], places[1::2]
    return [*zip(lows, highs, strict=False), *pairwise_sort(lows), *pairwise_sort(highs)]


def pairwise_sort(places: range) -> Network:
    """Return Parberry's network for a power of two of places.

    It is as large as Batcher's, but fewer of its comparators bear on the middle ranks.
    """
    if len(places) < 2:
        return []
    network, reach = _sorted_pairs(places), len(places) // 2
    while reach > 1:
        network += zip(places[1::2], places[reach::2], strict=False)
        reach //= 2
    return network


def _split(rank: int) -> Network:
    """Part the ranks below this one from the rest, after ``_sorted_pairs``: the half of a bitonic
    split that the order of the pairs leaves open."""
    return [(low, 2 * rank - 1 - low) for low in range(1, rank, 2)]


def _in_any_order(network: Network, places: Iterable[int]) -> Network:
    """Leave out the comparators that only order the values that end at these places."""
    final, kept = set(places), []
    for pair in reversed(network):
        if not final.issuperset(pair):
            kept.append(pair)
            final.difference_update(pair)
    return kept[::-1]


def _without_extremes(n: int, f: int) -> Network:
    """Return a network that moves the f least and the f greatest of n rows to the ends.

    The least of some rows is none of the rest if enough of them lie above it, so only as many are
    looked at ("forgetful selection"). For few rows that takes a third less than a sort.
    """
    network: Network = []
    for gone in range(f):
        some = [*range(gone, n - f), n - 1 - gone]
        network += zip(some[::2], some[1::2], strict=False)
        lows, highs = some[::2], some[1::2] + some[len(some) // 2 * 2 :]
        network += [(lows[0], low) for low in lows[1:]] + [(high, highs[-1]) for high in highs[:-1]]
    return network


def selections(n: int, first: int, last: int, *, ordered: bool) -> Iterator[Network]:
    """Yield networks that bring the ranks first <= r < last of n rows to their places, or unless
    ordered to each other's."""
    size = 1 << (n - 1).bit_length()
    whole, halves = pairwise_sort(range(size)), _sorted_pairs(range(size))
    trims = not ordered and 0 < first == n - last
    # Places before and behind the rows stand for infinities, which no comparator moves.
    for before in (each for each in _PADDINGS if each == 0 or n + each <= size <= _MOST_SEARCHED):
        padded = [whole]
        if trims and 2 * first <= last:  # or both splits would touch one place
            padded.append(halves + _split(before + first) + _split(before + last))
        for each in padded:
            yield [(a - before, b - before) for a, b in each if before <= a and b < before + n]
    if trims and first <= size.bit_length():  # it grows as n·f
        yield _without_extremes(n, first)


@cache
def pairs(n: int, first: int, last: int) -> Pairs:
    """Return the comparators that a compiled network is told: it sorts SORTED_ROWS by itself."""
    wanted, found = set(range(first, last)), []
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
    """Return the steps on which the results depend, each to a new slot, and the results' slots."""
    steps: list[_Step] = []

    def step(larger: bool, left: int, right: int) -> int:
        steps.append(_Step(larger, left, right, n + len(steps)))
        return steps[-1].out

    slots = list(range(n))
    lows, highs = set(slots), set(slots)  # where the least and the greatest value may be
    for low, high in network:
        both = slots[low], slots[high]
        slots[low], slots[high] = step(False, *both), step(True, *both)
        for open_, slot in ((lows, slots[low]), (highs, slots[high])):
            if open_.issuperset(both):
                open_.difference_update(both)
                open_.add(slot)
    results = [slots[rank] for rank in ranks]
    if extremes:
        results += reduce(partial(step, False), lows), reduce(partial(step, True), highs)
    wanted = set(results)
    for each in reversed(steps):
        if each.out in wanted:
            wanted |= {each.left, each.right}
    return [each for each in steps if each.out in wanted], results


@cache
def program(
    n: int, first: int, last: int, *, ordered: bool, extremes: bool = False
) -> tuple[tuple[_Step, ...], int, tuple[int, ...]]:
    """Return the fewest steps of any selection, how many slots they use, and the slots of the
    wanted ranks; with ``extremes`` then those of the least and of the greatest value.

    Slots below n are the rows themselves, which are only read. The slot that was freed last is
    filled next, while the cache holds it.
    """
    ranks = range(first, last)
    found = (
        _steps(network if ordered else _in_any_order(network, ranks), n, ranks, extremes=extremes)
        for network in selections(n, first, last, ordered=ordered)
    )
    steps, results = min(found, key=lambda each: len(each[0]))
    last_reader = {slot: step for step in steps for slot in (step.left, step.right)}
    slots, held, used = {row: row for row in range(n)}, {*range(n), *results}, n
    free: list[int] = []
    for step in steps:
        read = (step.left, step.right)
        free += [slots[slot] for slot in read if slot not in held and last_reader[slot] is step]
        slots[step.out] = free.pop() if free else used
        used = max(used, slots[step.out] + 1)
    placed = (_Step(larger, slots[a], slots[b], slots[out]) for larger, a, b, out in steps)
    return tuple(placed), used, tuple(slots[slot] for slot in results)


def order_statistics(
    block_NB: Block, first: int, last: int, *, ordered: bool = True, extremes: bool = False
) -> list[Block]:
    """Return the rows that hold ranks first <= r < last of each column, smallest first if ordered.

    Finite floats; the block is not changed. The result points into it, or into a workspace that the
    next call overwrites. A zero may come out with either sign, since -0 and +0 compare equal (add
    +0 to settle it). extremes: the least and the greatest value of each column follow, for a few
    steps more. Values may then be any: a NaN or an infinity shows in these two.
    """
    n, width = block_NB.shape
    steps, used, kept = program(n, first, last, ordered=ordered, extremes=extremes)
    on_cpu = isinstance(block_NB, np.ndarray)
    minimum, maximum = functions_of(block_NB).minimum, functions_of(block_NB).maximum
    if on_cpu:
        slots = [*block_NB, *workspace("network", used - n, width, dtype=block_NB.dtype)]
    else:
        slots = [*block_NB, *block_NB.new_empty(used - n, width)]
    for larger, left, right, out in steps:
        (maximum if larger else minimum)(slots[left], slots[right], out=slots[out])
    return [slots[slot] for slot in kept]


def mean_of_ranks(
    block_NB: Block,
    first: int,
    last: int,
    *,
    nearest: int = 0,
    exact: bool,
    out_B: Block | None = None,
) -> Block | None:
    """Return ``mean_of`` the ranks first <= r < last, or None where no compiled network serves.

    nearest: of all ranks keep as many, those nearest to the median. Written to
    ``out_B`` (float32), otherwise valid until the next call.
    """
    kernels = active()
    if kernels is None or not isinstance(block_NB, np.ndarray):
        return None
    rows = Rows.of(block_NB)
    if rows is None:
        return None
    if out_B is None:
        out_B = workspace("ranked", block_NB.shape[1], dtype=np.float32)
    found = pairs(block_NB.shape[0], first, last)
    kernels.ranks(rows, found, (first, last), out_B, nearest=nearest, exact=exact)
    return out_B


def median_of(block_NB: Block) -> Block:
    """Return the true median of each column: the mean of both middle ranks when N is even.

    The mean is taken in float64 and rounded once to the block's dtype.
    """
    n = block_NB.shape[0]
    return mean_of(order_statistics(block_NB, (n - 1) // 2, n // 2 + 1, ordered=False))


def mean_of(rows: list[Block], *, exact: bool = True, out_B: Block | None = None) -> Block:
    """Return the mean of equally long rows: added in float64 in the order given, divided once.

    Never -0. Not exact: added in their own dtype, in which a sum may overflow. ``out_B``, of that
    dtype, takes the result.
    """
    functions = functions_of(rows[0])
    if len(rows) == 1:
        return functions.add(rows[0], 0, out=out_B)
    if not exact:
        with np.errstate(over="ignore", invalid="ignore"):  # the caller looks for it
            quick_B = functions.add(rows[0], rows[1], out=out_B)
            for row_B in rows[2:]:
                quick_B += row_B
            quick_B *= 1.0 / len(rows)
        return quick_B
    if out_B is None:
        out_B = functions.empty_like(rows[0])
    if functions is np:
        total_B = np.add(rows[0], 0.0, dtype=np.float64)  # settles the sign of zero
        for row_B in rows[1:]:
            np.add(total_B, row_B, out=total_B)
        return np.divide(total_B, len(rows), out=out_B)
    total = torch.zeros_like(rows[0], dtype=torch.float64)
    for row in rows:
        total.add_(row)
    # a tensor, since a device may turn division by a Python number into a product with 1/n
    return out_B.copy_(total.div_(total.new_tensor(len(rows))))
