"""Parse numbers with a unit: byte sizes (``20GB``), counts (``7B``) and times (``30m``)."""

from __future__ import annotations

import re
from collections.abc import Mapping
from fractions import Fraction

from torchbft.primitives.errors import ConfigError

MAX_QUANTITY = 2**62

_QUANTITY = re.compile(r"([0-9]{1,19}(?:\.[0-9]{1,19})?) ?([a-z]*)")
_COUNT_UNITS = {"": 1, "k": 10**3, "m": 10**6, "b": 10**9, "t": 10**12}
_TIME_UNITS = {"s": 1, "m": 60, "h": 3600, "d": 86_400}
_BYTE_UNITS = {
    "": 1,
    "b": 1,
    **{f"{prefix}b": 1000**power for power, prefix in enumerate("kmgt", 1)},
    **{f"{prefix}ib": 1024**power for power, prefix in enumerate("kmgt", 1)},
}


def parse_bytes(text: str, option: str) -> int:
    """Parse a byte size. Raises ConfigError, which names ``option``, if it is invalid.

    Example:
        >>> parse_bytes("1.5 KiB", "--disk-budget")
        1536
    """
    return _parse(text, option, _BYTE_UNITS, "use a size such as 500MB, 20GB or 4GiB")


def parse_count(text: str, option: str) -> int:
    """Parse a count such as ``7B``. Raises ConfigError, which names ``option``, if invalid."""
    return _parse(text, option, _COUNT_UNITS, "use a count such as 50000, 20M or 7B")


def parse_seconds(text: str, option: str, limit: int) -> int:
    """Parse a time such as ``30m``. Raises ConfigError if it is invalid or above ``limit``."""
    hint = "use a time such as 90s, 30m, 24h or 7d"
    if (seconds := _parse(text, option, _TIME_UNITS, hint)) > limit:
        what = f"must be at most {limit:,} seconds, got {text!r}"
        raise ConfigError(what, code="invalid-quantity", where=option, hint=hint)
    return seconds


def _parse(text: str, option: str, units: Mapping[str, int], hint: str) -> int:
    match = _QUANTITY.fullmatch(text.strip().lower())
    if match is None or match[2] not in units:
        what = f"{text!r} is not a number with a known unit"
    elif 1 <= (value := int(Fraction(match[1]) * units[match[2]])) <= MAX_QUANTITY:
        return value
    else:
        what = f"must be between 1 and 2**62, got {text!r}"
    raise ConfigError(what, code="invalid-quantity", where=option, hint=hint)
