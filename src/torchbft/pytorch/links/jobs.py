"""Run the node's side jobs, such as replays, in the trainer's own thread.

A job is a generator that yields after each step. It runs while the trainer waits for its node, and
so delays training by at most one step. Only a job that waiting alone does not finish also gets a
share of the time between batches. A thread would race with training for the global random
generators, and a process that uses an accelerator cannot be forked.

The ranks of a member run a job in lockstep: they take the same steps at the same points, and after
each step they agree on whether the job goes on.
"""

from __future__ import annotations

import logging
import random
import time
from collections import deque
from collections.abc import Callable, Generator, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import torch

from torchbft.primitives.console import print_status
from torchbft.primitives.errors import TorchbftError
from torchbft.pytorch.randomness import forked_generators
from torchbft.pytorch.sharding.ranks import Ranks

JobSteps = Generator[None, None, bytes]
JobHandler = Callable[[bytes], JobSteps]
"""Takes a request, yields after each step, and returns the result. It must seed the random
generators again after each yield, and leave the trainer's model as it was, by itself or through its
``JobContext``.

With several ranks, a step may use any collective. Code that may raise on only some ranks before a
collective belongs in ``Ranks.together``, or the others wait for those ranks forever."""
JobContext = Callable[[], AbstractContextManager[object]]
"""Returns the context in which consecutive steps of one kind of job run."""

OVERDUE_ROUNDS = 2
"""The age from which a job also runs between batches."""

TRAINING_SHARE = 0.4
"""Seconds of overdue jobs per second of training. A member that takes less than 1.5 times as long
as the others never misses a commit window."""

PROGRESS_SECONDS = 60.0
"""A job reports its progress each time its own steps have taken this much longer."""

_log = logging.getLogger(__name__)


class _JobKind(NamedTuple):
    """The arguments of ``JobRunner.register``."""

    handler: JobHandler
    around: JobContext | None
    is_urgent: bool
    expires: bool


@dataclass(slots=True)
class _RunningJob:
    kind: str
    steps: JobSteps
    around: JobContext | None
    age: int
    steps_done: int = 0
    seconds: float = 0.0
    reported_seconds: float = 0.0


class JobRunner:
    """Advances the jobs of different kinds in turn.

    Args:
        reply: Takes a finished job's kind, its result, and why it failed, which is empty if it did
            not.
        ranks: The processes that run each job together. ``add`` and the methods that take steps are
            then collective.

    Attributes:
        reply: As given.
        is_paused: Makes ``run_share`` and ``run_while_idle`` do nothing. It must be equal on all
            ranks.
        forward: If set, it takes the arguments of ``add`` for a job that has no handler here.
    """

    def __init__(
        self, reply: Callable[[str, bytes, str], None], ranks: Ranks | None = None
    ) -> None:
        self.reply, self._ranks = reply, ranks or Ranks()
        self.is_paused = False
        self.forward: Callable[[str, bytes, int], None] | None = None
        self._handlers: dict[str, _JobKind] = {}
        self._preparations: list[Callable[[], None]] = []
        self._jobs: deque[_RunningJob] = deque()
        self._credit, self._paused_at = 0.0, time.monotonic()

    @property
    def has_jobs(self) -> bool:
        """Whether some job is not finished."""
        return bool(self._jobs)

    def register(
        self,
        kind: str,
        handler: JobHandler,
        around: JobContext | None = None,
        *,
        is_urgent: bool = False,
        expires: bool = False,
    ) -> None:
        """Set the handler for a kind of job. Call it on every rank, before the first round.

        Args:
            kind: The kind of job.
            handler: Runs a job.
            around: Is entered before a step, within ``isolated``, and left before training goes on
                or a job of another kind does. An error on entering fails the job. An error on
                leaving is raised, because the model may not have been restored.
            is_urgent: Such a job is overdue from the start.
            expires: Such a job ends with an empty result when the next round opens.
        """
        self._handlers[kind] = _JobKind(handler, around, is_urgent, expires)

    def after_next_batch(self, prepare: Callable[[], None]) -> None:
        """Have the next ``run_share`` call a function, within ``isolated``."""
        self._preparations.append(prepare)

    def add(self, kind: str, request: bytes, age: int) -> None:
        """Accept a job that the node queued ``age`` rounds ago."""
        if not self._ranks.any([kind not in self._handlers])[0]:
            handler, around, is_urgent, _ = self._handlers[kind]
            age = max(age, OVERDUE_ROUNDS * is_urgent)
            self._jobs.append(_RunningJob(kind, _deferred(handler, request), around, age))
        elif self.forward is not None:
            self.forward(kind, request, age)
        else:
            self.reply(kind, b"", "this trainer has no handler for it")

    def on_round(self) -> None:
        """Note that a round of training begins."""
        self._credit, self._paused_at = min(self._credit, 0.0), time.monotonic()
        for job in tuple(self._jobs):
            job.age += 1
            if self._handlers[job.kind].expires:
                self._jobs.remove(job)
                self._fail(job, "")

    def run_until(self, is_interrupted: Callable[[], bool]) -> None:
        """Take steps until no job is left or ``is_interrupted()`` is true, on all ranks alike."""
        if self._jobs and not is_interrupted():
            with isolated():
                while self._run_kind(is_interrupted):
                    pass

    def _finish_expiring(self, is_moot: Callable[[], bool]) -> None:
        """Such a job compares measurements, so no training must change the state between them."""

        def is_done() -> bool:
            return not any(self._handlers[job.kind].expires for job in self._jobs) or is_moot()

        self.run_until(is_done)

    def run_share(self, has_outcome: Callable[[], bool] = lambda: False) -> None:
        """Between two batches, give overdue jobs their share of the time, by rank 0's clock.

        A job that expires runs to its end, or until ``has_outcome()`` says that it is too late.
        """
        if self.is_paused:
            return
        trained = time.monotonic() - self._paused_at
        while self._preparations:
            with isolated():
                self._preparations.pop(0)()
        self._finish_expiring(has_outcome)
        if any(job.age >= OVERDUE_ROUNDS for job in self._jobs):
            until = time.monotonic() + self._credit + TRAINING_SHARE * trained
            self.run_until(lambda: self._ranks.broadcast(time.monotonic() >= until))
            self._credit = min(until - time.monotonic(), 0.0)
        self._paused_at = time.monotonic()

    def run_while_idle(self, news: Callable[[], object]) -> None:
        """While the trainer has nothing to do, run jobs until the result of ``news()`` changes.

        They need not be overdue: a job ages when a round opens, and none does after a vote to stop.
        """
        if self._jobs and not self.is_paused:
            known = news()
            self.run_until(lambda: news() != known)
            self._paused_at = time.monotonic()

    def _run_kind(self, is_interrupted: Callable[[], bool]) -> bool:
        """Take steps in one entry of a context, and return whether to go on with another."""
        kind, around = self._jobs[0].kind, self._jobs[0].around
        with ExitStack() as context:
            is_entered = around is None or self._enter(context, around)
            if is_entered:
                self._step()
            while (goes_on := self.has_jobs and not is_interrupted()) and is_entered:
                if self._jobs[0].kind != kind:
                    break
                self._step()
            if around is not None:
                with self._ranks.together():
                    context.close()
        return goes_on

    def _enter(self, context: ExitStack, around: JobContext) -> bool:
        """Enter the next job's context. If that raises on some rank, fail the job."""
        failure = ""
        try:
            context.enter_context(around())
        except Exception as error:  # noqa: BLE001  (a failed side job must not end training)
            failure = _log_failure(self._jobs[0].kind, error)
        if failure := next(filter(None, self._ranks.gather(failure)), ""):
            self._fail(self._jobs.popleft(), failure)
        return not failure

    def _step(self) -> None:
        job, result, is_done, failure = self._jobs.popleft(), b"", False, ""
        began = time.monotonic()
        try:
            next(job.steps)
        except StopIteration as finished:
            result, is_done = finished.value, True
        except Exception as error:  # noqa: BLE001  (a failed side job must not end training)
            failure = _log_failure(job.kind, error)
        done, failures = zip(*self._ranks.gather((is_done, failure)), strict=True)
        if any(failures) or any(done) != all(done):
            uneven = "it ended on only some ranks"
            self._fail(job, next(filter(None, failures), uneven))
        elif is_done:
            self.reply(job.kind, result, "")
        else:
            self._jobs.append(job)
            self._count_step(job, time.monotonic() - began)

    def _count_step(self, job: _RunningJob, seconds: float) -> None:
        job.steps_done += 1
        job.seconds += seconds
        if job.seconds >= job.reported_seconds + PROGRESS_SECONDS and self._ranks.is_first:
            job.reported_seconds = job.seconds
            progress = f"step {job.steps_done:,} after {job.seconds:.0f} s"
            print_status(f"this member is still working on its {job.kind} job: {progress}")

    def _fail(self, job: _RunningJob, failure: str) -> None:
        with suppress(Exception):  # the first failure is the one to report
            job.steps.close()
        self.reply(job.kind, b"", failure)


def run_to_end[T](steps: Generator[None, None, T]) -> T:
    """Take all of a job's steps at once, and return its result."""
    try:
        while True:
            next(steps)
    except StopIteration as finished:
        result: T = finished.value
        return result


def _deferred(handler: JobHandler, request: bytes) -> JobSteps:
    """Call the handler in the first step, even if it is not a generator function."""
    return (yield from handler(request))


def _log_failure(kind: str, error: Exception) -> str:
    is_expected = isinstance(error, TorchbftError)
    _log.warning("a side job (%s) failed: %s", kind, error, exc_info=not is_expected)
    return f"{type(error).__name__}: {error}"


@contextmanager
def isolated() -> Iterator[None]:
    """Enable gradients, turn off inference mode and autocast, and restore the random generators."""
    python, numpy = random.getstate(), np.random.get_state()
    try:
        with forked_generators(), torch.inference_mode(False), torch.enable_grad(), _no_autocast():
            yield
    finally:
        random.setstate(python)
        np.random.set_state(numpy)


@contextmanager
def _no_autocast() -> Iterator[None]:
    accelerator = torch.accelerator.current_accelerator()
    with ExitStack() as stack:
        for device in {"cpu", accelerator.type if accelerator else "cpu"}:
            if torch.amp.is_autocast_available(device) and torch.is_autocast_enabled(device):
                stack.enter_context(torch.autocast(device, enabled=False))
                torch.clear_autocast_cache()  # it holds casts of weights that a job may replace
                stack.callback(torch.clear_autocast_cache)
        yield
