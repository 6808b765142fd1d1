"""Run a sans-I/O state machine under asyncio: deliver its inputs and execute its effects.

Every host uses this loop, so the ordering rules exist once:

- Inputs are handled one at a time, in arrival order. An input that an effect handler produces waits
  until all effects of the current input have been executed.
- ``Persist`` appends to a log. All logs are synced before the next message is sent and before any
  other effect is executed, so no peer can hold a signature that its signer might forget.
- ``Send`` and ``Broadcast`` are batched, so that one sync serves all queued inputs.
- Every other effect goes to the handler for its type. An effect without a handler is an error.
- A ``Tick`` is delivered no later than the machine's deadline.

Tensor work runs on one worker thread, so that it never delays a vote.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Protocol

from torchbft.net.control import ControlChannel
from torchbft.primitives.effects import Broadcast, Effect, Persist, Received, Send, Tick
from torchbft.primitives.errors import MisuseError
from torchbft.primitives.ids import PeerId
from torchbft.storage.wal import AppendLog

ErrorHandler = Callable[[BaseException], None]


class EffectMachine(Protocol):
    """A sans-I/O state machine. ``now`` is the event loop's time."""

    def start(self, now: float) -> list[Effect]:
        """Return the first effects."""

    def handle(self, event: object, now: float) -> list[Effect]:
        """Handle one input and return its effects."""

    def deadline(self) -> float | None:
        """Return when the next ``Tick`` is due, or None if none is."""


def _reraise(error: BaseException) -> None:
    raise error


class EffectLoop:
    """Drives one machine. Create and use it on a running event loop.

    Inputs may be fed at once; they wait for ``start``.

    Args:
        on_error: Called with any exception from the machine, a log, a handler or the worker thread.
            These are local failures: a remote peer's misbehaviour never raises. By default the
            exception propagates.

    Attributes:
        stopped: Whether ``stop`` has been called.
    """

    def __init__(self, on_error: ErrorHandler = _reraise) -> None:
        self._on_error, self._loop = on_error, asyncio.get_running_loop()
        self._worker = ThreadPoolExecutor(1, thread_name_prefix="torchbft-tensors")
        self._inbox: deque[object] = deque()
        self._outbox: list[Broadcast | Send] = []
        self._unsynced: set[str] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._busy, self.stopped = True, False

    def start(
        self,
        machine: EffectMachine,
        control: ControlChannel,
        handlers: Mapping[type, Callable[[Any], None]],
        logs: Mapping[str, AppendLog],
    ) -> None:
        """Execute the machine's first effects, then handle the inputs that are waiting.

        An exception from the first effects propagates to the caller.

        Args:
            machine: The machine to drive.
            control: Carries its messages.
            handlers: The handler for each type of effect that the machine defines.
            logs: The logs that its ``Persist`` effects name.
        """
        self._machine, self._control, self._handlers, self._logs = machine, control, handlers, logs
        self._execute(machine.start(self._loop.time()))
        self._flush()
        self._busy = False
        self._drain()

    def feed(self, event: object) -> None:
        """Deliver an input now, after any that are already queued."""
        self._inbox.append(event)
        self._drain()

    def receive(self, sender: PeerId, message: bytes) -> None:
        """Queue a peer's message, to be handled with all others from this event loop iteration.

        The CPU time that it takes is charged to the sender's rate limit.
        """
        if not self._inbox:
            self._loop.call_soon(self._drain)
        self._inbox.append(Received(sender, message))

    def in_thread[T](
        self,
        work: Callable[[], T],
        then: Callable[[T], None],
        on_error: ErrorHandler | None = None,
    ) -> None:
        """Run ``work`` on the worker thread, then call ``then`` with its result on the event loop.

        Args:
            work: Runs after all work submitted earlier.
            then: Not called if the loop has stopped meanwhile.
            on_error: Replaces the loop's error handler for exceptions from either.
        """

        def finished(job: asyncio.Future[T]) -> None:
            if job.cancelled():
                return
            job.exception()  # retrieve it, or asyncio logs one that arrives after the stop
            try:
                if not self.stopped:
                    then(job.result())
            except BaseException as error:
                (on_error or self._on_error)(error)

        self._loop.run_in_executor(self._worker, work).add_done_callback(finished)

    def stop(self) -> None:
        """Deliver no further inputs, ticks or results. Idempotent."""
        self.stopped = True
        if self._timer is not None:
            self._timer.cancel()

    def close(self, *, wait: bool) -> None:
        """Stop, and cancel queued work. With ``wait``, block until running work has finished."""
        self.stop()
        self._worker.shutdown(wait=wait, cancel_futures=True)

    def _drain(self) -> None:
        if self._busy:
            return
        self._busy = True
        try:
            while self._inbox and not self.stopped:
                event, began = self._inbox.popleft(), time.thread_time()
                self._execute(self._machine.handle(event, self._loop.time()))
                if isinstance(event, Received):
                    self._control.charge(event.sender, time.thread_time() - began)
            self._flush()
        except Exception as error:
            self._on_error(error)
        finally:
            self._busy = False
            self._schedule()

    def _execute(self, effects: Sequence[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Persist):
                self._logs[effect.log].append(effect.record)
                self._unsynced.add(effect.log)
            elif isinstance(effect, Broadcast | Send):
                self._outbox.append(effect)
            elif type(effect) in self._handlers:
                self._flush()
                self._handlers[type(effect)](effect)
            else:
                name = type(effect).__name__
                raise MisuseError(f"no handler for the effect {name}", code="unhandled-effect")

    def _flush(self) -> None:
        """Sync the logs, then send the messages that were waiting for that."""
        for name in self._unsynced:
            self._logs[name].sync()
        self._unsynced.clear()
        outbox, self._outbox = self._outbox, []
        for effect in outbox:
            if isinstance(effect, Broadcast):
                self._control.broadcast(effect.message)
            else:
                self._control.send(effect.to, effect.message)
        if outbox:
            self._control.flush_all()

    def _schedule(self) -> None:
        """Make sure that a timer fires no later than the machine's deadline.

        An early tick is harmless, and cheaper than moving the timer after every input.
        """
        if self.stopped:
            return
        if self._inbox:  # left over after an error
            self._loop.call_soon(self._drain)
        at, timer = self._machine.deadline(), self._timer
        if at is None or (timer is not None and self._loop.time() < timer.when() <= at):
            return
        if timer is not None:
            timer.cancel()
        self._timer = self._loop.call_at(at, self._tick)

    def _tick(self) -> None:
        self._timer = None
        self.feed(Tick())
