"""Runs a vote in the world: a thread for each worker that is asked."""

from __future__ import annotations

import queue
import secrets
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any

from torchbft.primitives.effects import Effect, Tick
from torchbft.primitives.ids import PeerId
from torchbft.protocols.redundancy.interface import (
    AskWorkers,
    BeginVote,
    VoteResult,
    WorkerAnswered,
    WorkerFailed,
)
from torchbft.protocols.redundancy.machine import VotingMachine


class VoteHost:
    """The machine's host in the process of who asks. Answers come to it alone, so no worker learns
    what another said. A thread whose worker never returns ends with the process."""

    def __init__(
        self, machine: VotingMachine, workers: Mapping[PeerId, Callable[[Any], Any]], request: Any
    ) -> None:
        self._machine, self._workers, self._request = machine, workers, request
        self._heard: queue.SimpleQueue[WorkerAnswered | WorkerFailed] = queue.SimpleQueue()

    def run(self, last: frozenset[PeerId]) -> VoteResult:
        """The request is fixed by now, so the randomness of the draw may be made."""
        effects = self._machine.handle(BeginVote(secrets.token_bytes(32), last), time.monotonic())
        while True:
            for effect in effects:
                if isinstance(effect, VoteResult):
                    return effect
                if isinstance(effect, AskWorkers):
                    for worker in effect.workers:
                        threading.Thread(target=self._ask, args=(worker,), daemon=True).start()
            effects = self._next()

    def _ask(self, worker: PeerId) -> None:
        try:
            self._heard.put(WorkerAnswered(worker, self._workers[worker](self._request)))
        except Exception as error:
            self._heard.put(WorkerFailed(worker, f"{type(error).__name__}: {error}"))

    def _next(self) -> list[Effect]:
        due = self._machine.deadline()
        try:
            wait = None if due is None else max(0.0, due - time.monotonic())
            event: WorkerAnswered | WorkerFailed | Tick = self._heard.get(timeout=wait)
        except queue.Empty:
            event = Tick()
        return self._machine.handle(event, time.monotonic())
