"""Ask the operator before anything is signed."""

from __future__ import annotations

import sys

from torchbft.primitives.console import print_status
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import (
    RunSpec,
)
from torchbft.signing.plain_settings import format_rows, plain_settings


class DeclinedError(Exception):
    """The operator has not agreed to a run."""


def is_confirmed(question: str, run: RunSpec | None = None) -> bool:
    """Ask a question, and offer a run's settings in full. Raises ConfigError without input."""
    sys.stderr.write(f"{question} [y/N{', or ? for every setting' if run else ''}] ")
    sys.stderr.flush()
    answer = sys.stdin.readline(100) if sys.stdin is not None else ""
    if not (answer and sys.stdin.isatty()):
        print_status("")
    if not answer:
        what, hint = "there is no input to confirm with", "run it in a terminal, or pass --yes"
        raise ConfigError(what, code="confirmation-required", hint=hint)
    if run and answer.strip() == "?":
        print_status(format_rows(plain_settings(run)))
        return is_confirmed(question)
    return answer.strip().lower() in ("y", "yes")
