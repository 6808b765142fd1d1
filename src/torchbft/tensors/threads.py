"""Run the independent jobs of tensor code on a pool of threads.

Jobs spend their time in C kernels, NumPy or BLAKE3, which release the GIL. No result may depend on
the number of threads. A job that starts further jobs runs them itself.
"""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from functools import cache
from itertools import chain, islice
from typing import Any

import torch

JOB_VALUES = 1 << 18
"""A job should work on about this many values or more. Starting one takes some 50 µs."""
QUEUED_PER_THREAD = 4
"""Jobs that may be unfinished at a time. This bounds the memory of their arguments and results."""


_count: Callable[[], int] = torch.get_num_threads
_this_thread = threading.local()


def thread_count() -> int:
    """Return how many threads the caller may use: by default as many as torch does."""
    return 1 if hasattr(_this_thread, "is_worker") else _count()


@contextmanager
def using_threads(count: Callable[[], int]) -> Iterator[None]:
    """Let a function decide the number of threads in this process, instead of torch."""
    global _count
    before = _count
    _count = count
    try:
        yield
    finally:
        _count = before


def _become_worker() -> None:
    _this_thread.is_worker = True
    torch.set_flush_denormal(False)  # a new thread inherits this from the one that starts it
    # After a fork, the first new thread that computes rebuilds torch's own pool without a lock, and
    # others fail meanwhile with "Invalid thread pool!". This call does that while holding the GIL.
    torch.get_num_threads()


@cache
def _pool(threads: int) -> ThreadPoolExecutor:
    return ThreadPoolExecutor(threads, "tensors", _become_worker)


os.register_at_fork(after_in_child=_pool.cache_clear)  # a forked child inherits no threads


class Jobs:
    """Starts jobs in order, so a job may wait for an earlier one. Use it as a context manager.

    When the context ends, no job is running any more, and the first error has been raised.

    Args:
        values: About how many values all jobs work on. Few are not worth a thread.

    Attributes:
        threads: How many jobs run at a time. With 1, ``start`` runs each itself.
    """

    def __init__(self, values: int) -> None:
        self.threads = thread_count() if values >= 2 * JOB_VALUES else 1
        self._unfinished: list[Future[Any]] = []

    def __enter__(self) -> Jobs:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if self._unfinished:
            wait(self._unfinished)
        if error_type is None:
            self._forget_finished()

    def start[R](self, job: Callable[..., R], *arguments: Any) -> Callable[[], R]:
        """Start a job once few others are queued, and return a function that waits for it."""
        if self.threads == 1:
            result = job(*arguments)
            return lambda: result
        if len(self._unfinished) >= QUEUED_PER_THREAD * self.threads:
            wait(self._unfinished, return_when=FIRST_COMPLETED)
            self._forget_finished()
        if torch.is_inference_mode_enabled():  # or it could not write to the caller's tensors
            job = torch.inference_mode()(job)
        try:
            self._unfinished.append(_pool(self.threads).submit(job, *arguments))
        except RuntimeError:  # Python closes its pools when the main thread ends
            self.threads = 1
            return self.start(job, *arguments)
        return self._unfinished[-1].result

    def _forget_finished(self) -> None:
        """Raises the error of the first one that failed."""
        unfinished = []
        for future in self._unfinished:
            if future.done():
                future.result()
            else:
                unfinished.append(future)
        self._unfinished = unfinished


def map_in_order[T, R](function: Callable[[T], R], items: Iterable[T], values: int) -> Iterator[R]:
    """Like ``map``, on threads. Each call works on about ``values`` values."""
    rest = iter(items)
    size = -(-JOB_VALUES // max(values, 1))
    batches = iter(lambda: [*islice(rest, size)], [])
    first = [*islice(batches, 2)]
    with Jobs(len(first) * JOB_VALUES) as jobs:
        if jobs.threads == 1:
            yield from map(function, chain(*first, rest))
            return
        started: deque[Callable[[], list[R]]] = deque()
        for batch in chain(first, batches):
            started.append(jobs.start(lambda own: [*map(function, own)], batch))
            if len(started) > QUEUED_PER_THREAD * jobs.threads:
                yield from started.popleft()()
        while started:
            yield from started.popleft()()


def for_each[T](function: Callable[[T], object], items: Iterable[T], values: int) -> None:
    """Like ``map_in_order``, for a function without a result."""
    deque(map_in_order(function, items, values), maxlen=0)
