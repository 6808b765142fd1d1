"""Side jobs: work that needs the user's model, which the node delegates to its trainer.

``pytorch/links/jobs.py`` runs them. The trainer has at most one job of each kind at a time, so a
trainer that is busy for hours cannot fill the socket, and an urgent job can overtake queued ones.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Hashable
from dataclasses import dataclass

from torchbft.node import ipc
from torchbft.primitives.errors import HaltError

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _QueuedJob:
    request: bytes
    done: Callable[[bytes | None], None]
    priority: int
    round: int
    reads: object


class JobQueue:
    """Queues jobs for the trainer. Call its methods on the event loop.

    Args:
        endpoint: The socket to the trainer, or None if there is no trainer.
        current_round: Returns the ledger's round, by which a job's age is measured.
    """

    def __init__(self, endpoint: ipc.IpcEndpoint | None, current_round: Callable[[], int]) -> None:
        self._endpoint = endpoint
        self._round = current_round
        self._pending: defaultdict[str, dict[Hashable, _QueuedJob]] = defaultdict(dict)
        self._running: dict[str, tuple[Hashable, _QueuedJob]] = {}
        self._is_open = False

    def submit(
        self,
        kind: str,
        key: Hashable,
        request: bytes,
        done: Callable[[bytes | None], None],
        priority: int = 0,
        *,
        reads: object = None,
    ) -> None:
        """Queue a job, unless one with the same kind and key is pending.

        Args:
            kind: Selects the trainer's handler.
            key: Identifies the job within its kind.
            request: The handler's argument.
            done: Called later with the result, or with None if the job failed or cannot run.
            priority: Lower values run first.
            reads: Kept alive while the job is pending, so that a file which it names stays intact.
        """
        self._pending[kind].setdefault(
            key, _QueuedJob(request, done, priority, self._round(), reads)
        )
        self._dispatch()

    def cancel(self, kind: str, key: Hashable) -> None:
        """Drop a job. One that has started runs to its end, and its result is discarded."""
        self._pending[kind].pop(key, None)

    def open(self) -> None:
        """Start sending jobs, once the trainer has been sent ``BeginRun``."""
        self._is_open = True
        self._dispatch()

    def close(self) -> None:
        """Fail all present and future jobs, because the trainer has exited."""
        self._endpoint = None
        self._running.clear()
        self._dispatch()

    def on_done(self, message: ipc.JobDone, result: bytes) -> None:
        """Deliver the trainer's result, and send the next job."""
        key, job = self._running.pop(message.kind, (None, None))
        if message.error:
            _log.warning("the trainer could not run a job (%s): %s", message.kind, message.error)
        if job is not None and self._pending[message.kind].get(key) is job:
            del self._pending[message.kind][key]
            job.done(None if message.error else result)
        self._dispatch()

    def _dispatch(self) -> None:
        for kind, pending in self._pending.items():
            if self._endpoint is None:
                while pending:
                    asyncio.get_running_loop().call_soon(pending.popitem()[1].done, None)
            elif self._is_open and pending and kind not in self._running:
                key, job = min(pending.items(), key=lambda item: item[1].priority)
                self._running[kind] = key, job
                try:
                    self._endpoint.send(ipc.StartJob(kind, self._round() - job.round), job.request)
                except HaltError:
                    self.close()
