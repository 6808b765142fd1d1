"""A notebook runs a cell again, while the session from its last run may still be open."""

from __future__ import annotations

import os
import sys
import threading
import weakref
from pathlib import Path
from typing import Protocol


class _Session(Protocol):
    def make_way(self) -> None: ...


_sessions: weakref.WeakValueDictionary[object, _Session] = weakref.WeakValueDictionary()


def is_interactive() -> bool:
    """Return whether the code comes from a notebook or a Python prompt."""
    get_shell = getattr(sys.modules.get("IPython"), "get_ipython", lambda: None)
    return get_shell() is not None or hasattr(sys, "ps1")


def remember_session(directory: Path, session: _Session) -> None:
    """Note the session that uses a member's directory."""
    _sessions[_key(directory)] = session


def end_earlier_session(directory: Path) -> None:
    """End this thread's session in a member's directory. Another thread may still be training."""
    if (session := _sessions.pop(_key(directory), None)) is not None:
        session.make_way()


def _key(directory: Path) -> object:
    return os.getpid(), threading.get_ident(), directory.resolve()
