"""Make a chat template that prints the date give the same text on every machine."""

from __future__ import annotations

from datetime import date
from typing import Any

_DIRECTIVES = (*"aAbBdDeFHIjmMpSTyY", "-d", "-m")


def uses_date(tokenizer: Any) -> bool:
    """Return whether a tokenizer's chat template reads the clock."""
    return "strftime_now" in str(getattr(tokenizer, "chat_template", ""))


def date_options(tokenizer: Any, day: date) -> dict[str, Any]:
    """Return the arguments with which ``apply_chat_template`` takes ``day`` for today."""
    if not uses_date(tokenizer):
        return {}
    # A macro, since transformers passes no function to a template.
    filters = "".join(f"|replace('%{each}', '{day:%{each}}')" for each in _DIRECTIVES)
    macro = "{% macro strftime_now(format) %}{{ format" + filters + " }}{% endmacro %}\n"
    return {"chat_template": macro + tokenizer.get_chat_template()}
