"""The share of the aggregate that each update is due, and when one counts as left out."""

from __future__ import annotations

import statistics
from bisect import bisect_left
from collections.abc import Collection, Iterable, Mapping

RESOLUTION = 1000
"""The cap is a multiple of one weight unit divided by this."""
LEFT_OUT_SHARE = 0.5
"""An update is left out if it gets less than this part of its due share."""
WINDOW = 20
"""A warning covers so many of the latest rounds."""
MIN_LEFT_OUT, USUALLY = 6, 0.75
"""A member is named if it was left out of so many rounds, and of this share of them. The rule for
shared data leaves one of four honest updates out of every round, so fewer would be noise."""


def capped_weights(listed: Mapping[str, int], names: Iterable[str], f: int) -> dict[str, int]:
    """Return integer weights of which the f largest are a minority among any n - f.

    A rule may drop f honest updates, so the others alone must outweigh the attackers. These may
    hold (f + 1)/(2f + 3), as the attackers of an unweighted run of 3f + 4 members do. The cap is
    the largest that achieves this. If none does, all weights are equal.

    Args:
        listed: The run file's weights. An unlisted member gets the smallest.
        names: The members whose updates are aggregated.
        f: How many of them may be Byzantine.

    Example:
        >>> capped_weights({"a": 20000, "b": 30}, "abcd", f=1)
        {'a': 40000, 'b': 30000, 'c': 30000, 'd': 30000}
    """
    default = min(listed.values(), default=1)
    weights = {name: RESOLUTION * listed.get(name, default) for name in names}
    ordered = sorted(weights.values(), reverse=True)

    def is_too_high(cap: int) -> bool:
        capped = [min(weight, cap) for weight in ordered]
        heaviest = sum(capped[:f])
        return (2 * f + 3) * heaviest > (f + 1) * (heaviest + sum(capped[2 * f :]))

    higher = range(ordered[-1] + 1, ordered[0] + 1)
    cap = ordered[-1] + bisect_left(higher, True, key=is_too_high)
    return {name: min(weight, cap) for name, weight in weights.items()}


def shares(listed: Mapping[str, int], names: Iterable[str], f: int) -> dict[str, float]:
    """Return ``capped_weights`` as fractions of their sum."""
    weights = capped_weights(listed, names, f)
    total = sum(weights.values())
    return {name: weight / total for name, weight in weights.items()}


def due_shares(
    listed: Mapping[str, int] | None, names: Collection[str], f: int, steps: Mapping[str, int]
) -> dict[str, float]:
    """Return each update's share of the aggregate if the rule and the judges find no fault.

    Args:
        listed: The run file's weights, if it has any.
        names: The authors of the accepted updates.
        f: How many of them may be Byzantine.
        steps: Their inner steps, or empty. Fewer steps than the median earn a smaller share.

    Example:
        >>> due_shares(None, "abc", 0, {"a": 20, "b": 20, "c": 10})
        {'a': 0.4, 'b': 0.4, 'c': 0.2}
    """
    weights = capped_weights(listed, names, max(f, 0)) if listed and names else {}
    taken = {name: count for name in names if (count := steps.get(name))}
    typical = statistics.median_high(taken.values() or [1])
    due = {name: weights.get(name, 1) * min(taken.get(name, typical), typical) for name in names}
    total = sum(due.values())
    return {name: part / total for name, part in due.items()}


def is_left_out(weight: float, due: float) -> bool:
    """Return whether an accepted update hardly counted. One that screening dropped has weight 0."""
    return weight < LEFT_OUT_SHARE * due


def is_usually_left_out(count: int, rounds: int) -> bool:
    """Return whether a member that was left out of so many of its rounds is worth a warning."""
    return count >= max(MIN_LEFT_OUT, USUALLY * rounds)
