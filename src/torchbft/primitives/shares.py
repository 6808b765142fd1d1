"""Turn the run file's member weights into shares of the aggregate that f members cannot abuse."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Mapping

RESOLUTION = 1000
"""The cap is a multiple of one weight unit divided by this."""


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
