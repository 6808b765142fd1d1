"""Sanitize untrusted text for display."""

import logging
import shlex

from torchbft.primitives.redaction import redact_userinfo


def printable(text: str) -> str:
    """Replace control characters, so that text from a peer cannot manipulate a terminal."""
    return "".join(char if char.isprintable() else "\ufffd" for char in text)


def printable_lines(text: str) -> str:
    """Like ``printable``, but keep line breaks, and mask the credentials of URLs."""
    return "\n".join(map(printable, redact_userinfo(text).split("\n")))


def printable_record(record: logging.LogRecord) -> bool:
    """A log filter. It indents a message's further lines, so that none passes for a record."""
    record.msg, record.args = printable_lines(record.getMessage()).replace("\n", "\n  "), ()
    if record.exc_info:
        record.exc_text = redact_userinfo(logging.Formatter().formatException(record.exc_info))
    return True


def shell_path(path: object) -> str:
    """Quote a path for a suggested command. Another member may have chosen the file's name."""
    return shlex.quote(f"./{path}" if str(path).startswith("-") else str(path))
