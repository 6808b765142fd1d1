"""Words for who waits: said only if something takes long."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def warn_if_slow(seconds: float, tell: Callable[[], None]) -> Iterator[None]:
    """Call ``tell`` once if the block takes longer. No thread is left of it afterwards, so
    processes may be forked then."""
    timer = threading.Timer(seconds, tell)
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()
