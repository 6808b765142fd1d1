"""Let SIGTERM unwind a command as Ctrl-C does, so that it removes its temporary files."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

_NAMES = ("SIGINT", "SIGTERM", "SIGHUP", "SIGUSR1", "SIGUSR2")
_NOTICES = [number for number in signal.Signals if number.name in _NAMES]


@contextmanager
def sigterm_interrupts() -> Iterator[None]:
    """Raise KeyboardInterrupt on SIGTERM. This has no effect outside the main thread."""
    with ExitStack() as stack:
        if threading.current_thread() is threading.main_thread():
            previous = signal.signal(signal.SIGTERM, signal.default_int_handler)
            stack.callback(signal.signal, signal.SIGTERM, previous)
        yield


@contextmanager
def deferring_handlers() -> Iterator[None]:
    """Run a script's own handlers of the signals that end a job only after the block."""
    received: list[int] = []

    def deliver() -> None:
        for number in received:
            signal.raise_signal(number)

    is_main = threading.current_thread() is threading.main_thread()
    with ExitStack() as stack:
        stack.callback(deliver)
        for number in _NOTICES if is_main else ():
            handler = signal.getsignal(number)
            if callable(handler) and handler is not signal.default_int_handler:
                stack.callback(signal.signal, number, handler)
                signal.signal(number, lambda number, _: received.append(number))
        yield
