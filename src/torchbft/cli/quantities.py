"""Numbers with a unit on the command line: byte sizes (``20GB``) and parameter counts (``7B``)."""

from __future__ import annotations

import re
from collections.abc import Mapping
from fractions import Fraction

from torchbft.primitives.errors import ConfigError

MAX_QUANTITY = 2**62

_QUANTITY = re.compile(r"([0-9]{1,19}(?:\.[0-9]{1,19})?) ?([a-z]*)")
_COUNT_UNITS = {"": 1, "k": 10**3, "m": 10**6, "b": 10**9, "t": 10**12}
_BYTE_UNITS = {
    "": 1,
    "b": 1,
    **{f"{prefix}b": 1000**power for power, prefix in enumerate("kmgt", 1)},
    **{f"{prefix}ib": 1024**power for power, prefix in enumerate("kmgt", 1)},
}


def parse_bytes(text: str, option: str) -> int:
    """Return the bytes that ``text`` names. Raises ConfigError, which names ``option``."""
    return _parse(text, option, _BYTE_UNITS, "write a size such as 500MB, 20GB or 4GiB")


def parse_count(text: str, option: str) -> int:
    """Return the count that ``text`` names. Raises ConfigError, which names ``option``."""
    return _parse(text, option, _COUNT_UNITS, "write a count such as 50000, 20M or 7B")


def format_bytes(count: float) -> str:
    """Return a size with three digits and a binary unit, as ``parse_bytes`` reads it."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if count < 999.5:
            return f"{count:.3g} {unit}"
        count /= 1024
    return f"{count:.3g} TiB" if count < 999.5 else f"{count:.0f} TiB"


def _parse(text: str, option: str, units: Mapping[str, int], hint: str) -> int:
    match = _QUANTITY.fullmatch(text.strip().lower())
    if match is None or match[2] not in units:
        raise ConfigError(f"{text!r} is not a number with a known unit", where=option, hint=hint)
    value = int(Fraction(match[1]) * units[match[2]])
    if not 1 <= value <= MAX_QUANTITY:
        raise ConfigError(f"must be between 1 and 2**62, got {text!r}", where=option, hint=hint)
    return value
