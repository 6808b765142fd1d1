"""Sanitize untrusted text for display."""

import logging
import shlex


def printable(text: str) -> str:
    """Replace control characters, so that text from a peer cannot manipulate a terminal."""
    return "".join(char if char.isprintable() else "\ufffd" for char in text)


def printable_lines(text: str) -> str:
    """Like ``printable``, but keep line breaks."""
    return "\n".join(map(printable, text.split("\n")))


def printable_record(record: logging.LogRecord) -> bool:
    """A log filter. It indents a message's further lines, so that none passes for a record."""
    record.msg, record.args = printable_lines(record.getMessage()).replace("\n", "\n  "), ()
    return True


def shell_path(path: object) -> str:
    """Quote a path for a suggested command. Another member may have chosen the file's name."""
    return shlex.quote(f"./{path}" if str(path).startswith("-") else str(path))
