"""Vertex cover by bounded search: which updates to drop so that no two of the rest conflict.

A set of updates is an integer bitmask. ``conflicts[i]`` is the set that update i conflicts with.
"""

from __future__ import annotations


def has_cover(conflicts: list[int], remaining: int, budget: int) -> bool:
    """Return whether dropping at most ``budget`` of the remaining updates removes all conflicts.

    The search branches on the update with the most conflicts: either it is dropped, or all of its
    neighbours are. That visits at most 1.47^budget cases (Downey and Fellows 1999, "Parameterized
    complexity").
    """
    degrees = {row: (conflicts[row] & remaining).bit_count() for row in set_bits(remaining)}
    row, degree = max(degrees.items(), key=lambda item: item[1], default=(0, 0))
    if degree == 0:
        return True
    if sum(degrees.values()) > 2 * degree * budget:
        return False
    if degree <= 2:
        return _cover_of_paths_and_cycles(conflicts, remaining) <= budget
    without = remaining & ~(1 << row)
    if has_cover(conflicts, without, budget - 1):
        return True
    return degree <= budget and has_cover(conflicts, without & ~conflicts[row], budget - degree)


def _cover_of_paths_and_cycles(conflicts: list[int], remaining: int) -> int:
    """Return the minimum cover of a graph of degree at most 2: half of each component's edges."""
    least = 0
    while remaining:
        component = 0
        grown = remaining & -remaining
        while grown != component:
            component = grown
            for row in set_bits(component):
                grown |= conflicts[row] & remaining
        edges = sum((conflicts[row] & component).bit_count() for row in set_bits(component)) // 2
        least += (edges + 1) // 2
        remaining &= ~component
    return least


def first_independent_set(conflicts: list[int], budget: int) -> list[int]:
    """Return the conflict-free set with the lowest indices that drops at most ``budget`` updates.

    ``has_cover`` must hold for all updates and this budget.
    """
    remaining = (1 << len(conflicts)) - 1
    chosen = []
    for row, conflict in enumerate(conflicts):
        if not remaining >> row & 1:
            continue
        remaining &= ~(1 << row)
        left = budget - (conflict & remaining).bit_count()
        if left >= 0 and has_cover(conflicts, remaining & ~conflict, left):
            chosen.append(row)
            remaining = remaining & ~conflict
            budget = left
        else:
            budget -= 1
    return chosen


def set_bits(rows: int) -> list[int]:
    """Return the indices in a bitmask, in ascending order."""
    found = []
    while rows:
        lowest = rows & -rows
        found.append(lowest.bit_length() - 1)
        rows ^= lowest
    return found
