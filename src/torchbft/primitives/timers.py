"""Log a notice when a blocking call runs longer than expected."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def warn_if_slow(seconds: float, notify: Callable[[], None]) -> Iterator[None]:
    """Call ``notify`` once if the ``with`` block takes longer than ``seconds``.

    The timer thread is joined on exit, so it is safe to fork afterwards.
    """
    timer = threading.Timer(seconds, notify)
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()


@contextmanager
def poll_while_slow(seconds: float, poll: Callable[[], None]) -> Iterator[None]:
    """Like ``warn_if_slow``, but call ``poll`` again every ``seconds``."""
    is_over = threading.Event()

    def repeat() -> None:
        poll()
        while not is_over.wait(seconds):
            poll()

    with warn_if_slow(seconds, repeat):
        try:
            yield
        finally:
            is_over.set()
