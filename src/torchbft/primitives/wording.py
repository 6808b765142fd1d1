"""Format numbers, durations, times and lists for messages and reports."""

from __future__ import annotations

import time
from collections.abc import Iterable

SHORTEST_SECONDS = 0.01
"""The least that an estimate shows."""


def plural(count: int, noun: str) -> str:
    """Format a count with a noun that has a regular plural.

    Example:
        >>> plural(1, "round"), plural(1200, "step")
        ('1 round', '1,200 steps')
    """
    return f"{count:,} {noun}" + "s" * (count != 1)


def first_few(names: Iterable[str], most: int = 1) -> str:
    """Name the first items, and count the rest.

    Example:
        >>> first_few(["a", "b", "c", "d"], 2)
        'a, b and 2 more'
    """
    listed = list(names)
    text = ", ".join(listed[:most])
    return f"{text} and {len(listed) - most} more" if len(listed) > most else text


def format_rounds(rounds: Iterable[int], dash: str = "–") -> str:
    """Format round numbers, collapsing consecutive ones into ranges.

    Example:
        >>> format_rounds([0, 1, 2, 5])
        '0–2, 5'
    """
    ranges: list[list[int]] = []
    for number in sorted(rounds):
        if ranges and number == ranges[-1][1] + 1:
            ranges[-1][1] = number
        else:
            ranges.append([number, number])
    return ", ".join(str(low) if low == high else f"{low}{dash}{high}" for low, high in ranges)


def format_seconds(value: float | None) -> str:
    """Format a duration with a suitable unit."""
    if value is None:
        return "not measured"
    if value < 1e-3:
        return f"{value * 1e6:.0f} µs"
    if value < 1:
        return f"{value * 1e3:.3g} ms"
    if value < 120:
        return f"{value:.3g} s"
    return f"{int(value // 60)} min {int(value % 60):02d} s"


def format_estimate(seconds: float) -> str:
    """Format a duration no more precisely than an estimate deserves.

    Example:
        >>> [format_estimate(seconds) for seconds in (0.254, 42.4, 600, 9000, 400_000)]
        ['0.25 s', '42 s', '10 min', '2.5 h', '4.6 days']
    """
    for size, unit, digits in ((86_400, "days", 1), (3600, "h", 1), (60, "min", 0)):
        if seconds >= 2 * size:
            return f"{seconds / size:,.{digits}f} {unit}"
    return f"{seconds:.0f} s" if seconds >= 10 else f"{max(seconds, SHORTEST_SECONDS):.2g} s"


def format_bytes(value: float) -> str:
    """Format a byte count with a binary unit."""
    for unit in ("B", "KiB", "MiB", "GiB", "TiB"):
        if value < 1024 or unit == "TiB":
            break
        value /= 1024
    return f"{value:.0f} {unit}" if unit == "B" or value >= 100 else f"{value:.3g} {unit}"


def format_weight(share: float | None) -> str:
    """Format a member's share of the aggregate, if it is known."""
    return "" if share is None else f"{100 * share:.0f} %"


def format_percent(fraction: float) -> str:
    """Format a fraction between 0 and 1 as a percentage."""
    return f"{100 * fraction:.1f} %"


def format_count(value: float) -> str:
    """Format a count or a rate in a few characters.

    Example:
        >>> [format_count(value) for value in (0.254, 12_345, 999_999_999)]
        ['0.254', '12,345', '1 B']
    """
    for size, unit in ((1e12, "T"), (1e9, "B"), (1e6, "M")):
        if value >= 0.9995 * size:
            return f"{value / size:.3g} {unit}"
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def format_time(at: float) -> str:
    """Format a Unix time in UTC."""
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(at))
