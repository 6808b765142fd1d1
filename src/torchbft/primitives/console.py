"""Progress messages on stderr, for the command line and the code behind it."""

from __future__ import annotations

import sys
from contextlib import AbstractContextManager

from torchbft.primitives.printable import printable_lines
from torchbft.primitives.timers import warn_if_slow

DEBUG_VARIABLE = "TORCHBFT_DEBUG"
"""Environment variable that enables debug logs and tracebacks of unexpected exceptions."""
SLOW_SECONDS = 4.0
"""A step that takes longer prints a progress message, so that it does not look like a hang."""


def print_status(message: str) -> None:
    """Print a progress message, note or warning to stderr."""
    sys.stderr.write(printable_lines(message) + "\n")
    sys.stderr.flush()


def report_if_slow(activity: str) -> AbstractContextManager[None]:
    """Print ``activity`` if the ``with`` block takes longer than ``SLOW_SECONDS``."""
    return warn_if_slow(SLOW_SECONDS, lambda: print_status(f"{activity}…"))
