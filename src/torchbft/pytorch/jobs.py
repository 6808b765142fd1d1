"""Run the node's side jobs, such as replays, in the trainer's own thread.

A job is a generator that yields after each step. It runs while the trainer waits for its node, and
so delays training by at most one step. Only a job that waiting alone does not finish also gets a
share of the time between batches. A thread would race with training for the global random
generators, and a process that uses an accelerator cannot be forked.
"""

from __future__ import annotations

import logging
import random
import time
from collections import deque
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

import numpy as np
import torch

from torchbft.primitives.errors import TorchbftError
from torchbft.pytorch.round.randomness import forked_generators

JobSteps = Generator[None, None, bytes]
JobHandler = Callable[[bytes], JobSteps]
"""Takes a request, yields after each step, and returns the result. It must use a model of its own,
and seed the random generators again after each yield."""

OVERDUE_ROUNDS = 2
"""The age from which a job also runs between batches."""

TRAINING_SHARE = 0.4
"""Seconds of overdue jobs per second of training. A member that takes less than 1.5 times as long
as the others never misses a commit window."""

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class _RunningJob:
    kind: str
    steps: JobSteps
    age: int


class JobRunner:
    """Advances the jobs of different kinds in turn.

    Args:
        reply: Takes a finished job's kind, its result, and why it failed, which is empty if it did
            not.
    """

    def __init__(self, reply: Callable[[str, bytes, str], None]) -> None:
        self._reply = reply
        self._handlers: dict[str, JobHandler] = {}
        self._jobs: deque[_RunningJob] = deque()
        self._credit, self._paused_at = 0.0, time.monotonic()

    def register(self, kind: str, handler: JobHandler) -> None:
        """Set the handler for a kind of job. Call it before the first round."""
        self._handlers[kind] = handler

    def add(self, kind: str, request: bytes, age: int) -> None:
        """Accept a job that the node queued ``age`` rounds ago."""
        if kind in self._handlers:
            self._jobs.append(_RunningJob(kind, self._handlers[kind](request), age))
        else:
            self._reply(kind, b"", "this trainer has no handler for it")

    def on_round(self) -> None:
        """Note that a round of training begins."""
        self._credit, self._paused_at = min(self._credit, 0.0), time.monotonic()
        for job in self._jobs:
            job.age += 1

    def run_until(self, is_interrupted: Callable[[], bool]) -> None:
        """Take steps until no job is left or ``is_interrupted()`` is true."""
        if self._jobs and not is_interrupted():
            with _isolated():
                self._step()
                while self._jobs and not is_interrupted():
                    self._step()

    def run_share(self) -> None:
        """Between two batches, give overdue jobs their share of the time."""
        began = time.monotonic()
        if any(job.age >= OVERDUE_ROUNDS for job in self._jobs):
            until = began + self._credit + TRAINING_SHARE * (began - self._paused_at)
            self.run_until(lambda: time.monotonic() >= until)
            self._credit = min(until - time.monotonic(), 0.0)
        self._paused_at = time.monotonic()

    def _step(self) -> None:
        job = self._jobs.popleft()
        try:
            next(job.steps)
        except StopIteration as finished:
            self._reply(job.kind, finished.value, "")
        except Exception as error:  # noqa: BLE001  (a failed side job must not end training)
            is_expected = isinstance(error, TorchbftError)
            _log.warning("a side job (%s) failed: %s", job.kind, error, exc_info=not is_expected)
            self._reply(job.kind, b"", f"{type(error).__name__}: {error}")
        else:
            self._jobs.append(job)


@runtime_checkable
class JobLink(Protocol):
    """A link whose node sends side jobs."""

    jobs: JobRunner


@contextmanager
def _isolated() -> Iterator[None]:
    """Enable gradients, and leave the global random generators as they were."""
    python, numpy = random.getstate(), np.random.get_state()
    try:
        with forked_generators(), torch.enable_grad():
            yield
    finally:
        random.setstate(python)
        np.random.set_state(numpy)
