"""Output shared by all commands: exit codes, results on stdout, messages and logs on stderr.

Text may come from other peers, so control characters are replaced before it reaches a terminal.
"""

from __future__ import annotations

import json
import logging
import os
import re
from collections.abc import Mapping
from enum import IntEnum
from typing import Any

import msgspec

from torchbft.primitives.console import DEBUG_VARIABLE, print_status
from torchbft.primitives.errors import TorchbftError
from torchbft.primitives.printable import printable_lines


class ExitCode(IntEnum):
    """Exit codes of all commands. They are stable, so scripts can rely on them."""

    OK = 0
    CHECK_FAILED = 1
    """A check failed, as in ``verify``, ``doctor``, ``sim`` or ``demo``, or the node died."""
    USAGE = 2
    """An option, the run file or a key is invalid, or the user's task raised an error."""
    HALTED = 3
    """The run halted, no round counted, or this member is no longer in the run."""
    STORAGE = 4
    """Persistent state cannot be read or written, for example a full disk or a corrupt log."""
    INTERNAL = 70
    """A bug in torchbft (``EX_SOFTWARE``)."""
    INTERRUPTED = 130
    """Interrupted by Ctrl-C or ``torchbft leave``, after a clean shutdown."""


def exit_code(error: TorchbftError) -> ExitCode:
    """Return the exit code for an error."""
    return ExitCode(error.exit_code)


def outcome_exit_code(result: Mapping[str, Any]) -> ExitCode:
    """Return the exit code for a result of ``assess_run``. A fork takes precedence over a halt."""
    if result["finalized_wrong"]:
        return ExitCode.CHECK_FAILED
    if result["status"] != "finished" or result["rounds_counted"] == 0:
        return ExitCode.HALTED
    is_sound = result["honest_roots_equal"] and result["ledger_verified"]
    return ExitCode.OK if is_sound else ExitCode.CHECK_FAILED


def print_result(data: object, *, as_json: bool, text: str = "") -> None:
    """Print a command's result to stdout: ``data`` as JSON, or else ``text`` if there is any."""
    if as_json:
        encoded = msgspec.json.encode(data, enc_hook=str)
        text = msgspec.json.format(encoded, indent=2).decode()
        print(re.sub(r"[^\n -~]", _escape_unprintable, text), flush=True)
    elif text:
        print(printable_lines(text.rstrip("\n")), flush=True)


def _escape_unprintable(match: re.Match[str]) -> str:
    """JSON need not escape the 8-bit controls, which some terminals obey."""
    return match[0] if match[0].isprintable() else json.dumps(match[0])[1:-1]


def print_error(error: TorchbftError) -> None:
    """Print ``error: WHERE: WHAT [code]`` to stderr, and ``hint: ...`` if the error has one."""
    print_status(f"error: {' '.join(str(error).split())} [{error.code}]")
    if error.hint:
        print_status(f"hint: {' '.join(error.hint.split())}")


def configure_logging() -> None:
    """Send torchbft's log records to stderr, unless the process has configured logging itself."""
    if not logging.getLogger().handlers:
        logging.getLogger().addHandler(_StderrHandler())
        level = logging.DEBUG if os.environ.get(DEBUG_VARIABLE) else logging.INFO
        logging.getLogger("torchbft").setLevel(level)


class _StderrHandler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        try:
            print_status(self.format(record))
        except Exception:  # as in the standard handlers, a failed write must not stop the caller
            self.handleError(record)
