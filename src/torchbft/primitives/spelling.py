"""Suggest the intended word for a misspelt key, value or name."""

from __future__ import annotations

from collections.abc import Collection
from difflib import get_close_matches

from torchbft.primitives.errors import ConfigError

MAX_WORD = 100
"""Longer words are truncated, because matching takes quadratic time."""


def did_you_mean(word: str, choices: Collection[str]) -> str:
    """Return a question that names the closest choice, to start a hint with, or ``""``.

    Example:
        >>> did_you_mean("Medain", ["mean", "median"]), did_you_mean("best", ["mean", "median"])
        ("did you mean 'median'? ", '')
    """
    closest = get_close_matches(word[:MAX_WORD].lower(), list(choices), n=1, cutoff=0.65)
    return f"did you mean {closest[0]!r}? " if closest else ""


def choices_hint(word: str, choices: Collection[str]) -> str:
    """Return a hint with the closest choice, if any is close, and all valid ones."""
    return f"{did_you_mean(word, choices)}choose one of: {', '.join(choices)}"


def check_choice(option: str, value: str, choices: tuple[str, ...]) -> None:
    """Raise ConfigError unless ``value`` is one of ``choices``."""
    if value not in choices:
        raise ConfigError(
            f"invalid value {value[:40]!r}",
            code="invalid-choice",
            where=option,
            hint=choices_hint(value, choices),
        )
