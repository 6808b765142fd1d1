"""Operator commands for a running node: a file in the peer directory, then a signal to read it.

Commands are not authenticated, because anyone who can write to the directory also holds the
member's keys.
"""

from __future__ import annotations

import signal
from contextlib import suppress
from pathlib import Path

from torchbft.storage.lock import signal_holder

ADMIN_SIGNAL = signal.SIGURG
"""Ignored by default, so it cannot kill a node that has not installed its handler yet."""
MAX_REASON = 120
"""Longest reason, in characters, that a vote to void carries."""
_FILE = "prefer-void"
_STOP_FILES = {False: "prefer-stop", True: "withdraw-stop"}


def wake_node(folder: Path) -> bool:
    """Have the node read what was left in its directory. Return False if it is not running."""
    return signal_holder(folder, ADMIN_SIGNAL)


def request_void(folder: Path, reason: str) -> None:
    """Ask the node to vote to void the round that is waiting for its root."""
    (folder / _FILE).write_text(reason[:MAX_REASON], encoding="utf-8")
    wake_node(folder)


def has_void_request(folder: Path) -> bool:
    """Return whether a request is waiting for the node to read it."""
    return (folder / _FILE).exists()


def cancel_void_request(folder: Path) -> None:
    """Delete a pending request, if there is one."""
    (folder / _FILE).unlink(missing_ok=True)


def pop_void_request(folder: Path) -> str | None:
    """Delete a pending request and return its reason, or return None if there is none."""
    with suppress(OSError), (folder / _FILE).open(encoding="utf-8", errors="replace") as file:
        reason = file.read(MAX_REASON)
        cancel_void_request(folder)
        return reason
    return None


def request_stop(folder: Path, *, withdraw: bool = False) -> None:
    """Ask the node to vote to end the run, or to take that back. A starting node reads it later."""
    pop_stop_request(folder, withdraw=not withdraw)
    (folder / _STOP_FILES[withdraw]).touch()
    wake_node(folder)


def has_stop_request(folder: Path) -> bool:
    """Return whether a request of either kind is waiting for the node to read it."""
    return any((folder / name).exists() for name in _STOP_FILES.values())


def pop_stop_request(folder: Path, *, withdraw: bool = False) -> bool:
    """Delete a pending request of one kind, and return whether there was one."""
    with suppress(OSError):
        (folder / _STOP_FILES[withdraw]).unlink()
        return True
    return False
