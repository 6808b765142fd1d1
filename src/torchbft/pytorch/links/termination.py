"""Let SIGTERM end a wait for the other members.

Lightning, the Trainer and many scripts handle SIGTERM by setting a flag, which they read after the
next step. A member that waits takes no step. So if it is still waiting soon after the signal, its
node is stopped. That ends the loop on every rank, with the agreed model loaded.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from types import FrameType
from typing import Any

GRACE_SECONDS = 3.0
"""After SIGTERM, a single wait may last so long."""


class TerminationWatch:
    """Calls ``stop`` from another thread, once a wait lasts too long after SIGTERM."""

    def __init__(self, stop: Callable[[], None]) -> None:
        self._stop = stop
        self._handler: partial[None] | None = None
        self._waiting_since: float | None = None
        self._is_closed = False

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Mark a wait. The script may have installed a handler since the last one."""
        current = signal.getsignal(signal.SIGTERM)
        # The first process of a container ignores every signal for which it has no handler.
        is_unkillable = current == signal.SIG_DFL and os.getpid() == 1
        if current is not self._handler and (callable(current) or is_unkillable) and _is_main():
            self._handler = partial(self._on_signal, current)
            signal.signal(signal.SIGTERM, self._handler)
        self._waiting_since = time.monotonic()
        try:
            yield
        finally:
            self._waiting_since = None

    def close(self) -> None:
        """Give the signal back to the script."""
        self._is_closed = True
        is_installed = signal.getsignal(signal.SIGTERM) is self._handler
        if self._handler and is_installed and _is_main():
            signal.signal(signal.SIGTERM, self._handler.args[0])

    def _on_signal(self, own: Any, number: int, frame: FrameType | None) -> None:
        if not callable(own):
            raise SystemExit(128 + number)
        own(number, frame)
        threading.Thread(target=self._watch, name="sigterm", daemon=True).start()

    def _watch(self) -> None:
        while not self._is_closed:
            since = self._waiting_since
            if since is not None and time.monotonic() - since > GRACE_SECONDS:
                self._stop()
                return
            time.sleep(0.1)


def _is_main() -> bool:
    return threading.current_thread() is threading.main_thread()
