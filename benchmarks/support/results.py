"""Results that are computed once and kept in files, so that a long benchmark resumes."""

from __future__ import annotations

import hashlib
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import msgspec
import torch


@contextmanager
def process_pool(jobs: int, *, is_fresh: bool = False) -> Iterator[ProcessPoolExecutor]:
    """Yield spawned workers. On an error or Ctrl-C, the calls that have not begun are dropped.

    Args:
        jobs: How many calls run at a time, each on one thread unless it sets more.
        is_fresh: Every call gets a new process.
    """
    pool = ProcessPoolExecutor(
        jobs,
        get_context("spawn"),
        _use_one_thread,
        max_tasks_per_child=1 if is_fresh else None,
    )
    try:
        yield pool
    finally:
        pool.shutdown(cancel_futures=True)


class Results:
    """A directory with one file for each call of a function.

    Args:
        directory: Where the files are.
        jobs: How many calls run at a time. With 0, they run in this process.
    """

    def __init__(self, directory: Path, jobs: int) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._directory = directory
        self.jobs = jobs

    def map(
        self,
        function: Callable[..., Any],
        calls: Sequence[tuple[Any, ...]],
        *,
        at_once: int = 0,
    ) -> list[Any]:
        """Return the result for each tuple of arguments, and compute those that are not stored.

        With ``at_once``, the calls are timed: each has a new process, and so many run at a time.
        """
        paths = [self._path(function, arguments) for arguments in calls]
        missing = {path: x for path, x in zip(paths, calls, strict=True) if not path.exists()}
        name = _name(function)
        if missing:
            print(f"{name}: {len(missing)} of {len(calls)} to run", file=sys.stderr, flush=True)
        for done, _ in enumerate(self._run(function, missing, at_once), 1):
            print(f"{name}: {done} of {len(missing)} done", file=sys.stderr, flush=True)
        return [msgspec.json.decode(path.read_bytes())["result"] for path in paths]

    def forget(self, *functions: Callable[..., Any]) -> None:
        """Delete the stored results of some functions."""
        for function in functions:
            for path in self._directory.glob(f"{_name(function)}-*.json"):
                path.unlink()

    def _run(
        self, function: Callable[..., Any], calls: dict[Path, Any], at_once: int
    ) -> Iterator[None]:
        columns = [function] * len(calls), calls.keys(), calls.values()
        if not (self.jobs and calls):
            yield from map(_store, *columns, strict=True)
            return
        with process_pool(min(at_once or self.jobs, self.jobs), is_fresh=bool(at_once)) as pool:
            yield from pool.map(_store, *columns)

    def _path(self, function: Callable[..., Any], arguments: tuple[Any, ...]) -> Path:
        key = msgspec.json.encode(
            [function.__module__, function.__name__, arguments], order="sorted"
        )
        return self._directory / f"{_name(function)}-{hashlib.sha256(key).hexdigest()[:16]}.json"


def _use_one_thread() -> None:
    torch.set_num_threads(1)


def _name(function: Callable[..., Any]) -> str:
    return f"{function.__module__.rpartition('.')[2]}.{function.__name__}"


def _store(function: Callable[..., Any], path: Path, arguments: tuple[Any, ...]) -> None:
    torch.set_num_threads(1)
    draft = path.with_suffix(f".{os.getpid()}.partial")
    draft.write_bytes(msgspec.json.encode({"arguments": arguments, "result": function(*arguments)}))
    draft.replace(path)
