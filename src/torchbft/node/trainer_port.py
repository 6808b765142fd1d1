"""The node's end of the trainer socket: decides which message the trainer gets next.

A trainer can be much slower than the protocol, and may submit a round that was decided long ago. It
is answered in the order in which it reads: ``CloseRound`` for the round that it submitted, then
``OpenRound`` for the newest round. Rounds in between are skipped.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from io import BufferedReader

import numpy as np

from torchbft.node import ipc
from torchbft.node.state_disk import StoredState
from torchbft.primitives.errors import ConfigError, DecodeError, HaltError
from torchbft.protocols.round.roles.results import RESULTS_KEPT, RoundResult

UNCHANGED = b""
"""Sent instead of a state that the previous message already carried."""
PROMPT_WARNINGS = 16
"""So many warnings are sent although the trainer may not be reading. They fit in the socket."""
GATHER_SECONDS = 0.5
"""``warn`` waits for so long, so that one warning can name several members."""


@dataclass(frozen=True, slots=True)
class TrainingAssignment:
    """A round to train. ``positions`` are sample indices, or None if the data is private.

    The other fields are as in ``RoundStart`` and ``StartTraining``.
    """

    round: int
    positions: Sequence[int] | None
    seed: bytes = field(default=b"", repr=False)
    steps: int = 0
    offset: int = -1
    ahead: TrainingAssignment | None = None
    batches: tuple[int, ...] | None = None
    keeps_carry: bool = True
    byte_limit: int = 0


class TrainerPort:
    """Sequences the node's messages to its trainer. Call its methods on the event loop.

    Args:
        endpoint: The socket to the trainer. With None, the port acts as if the trainer had exited.
        peers: The names of the run's members.
        state: Returns the current agreed state and its file.
        result_of: Returns how a round turned out for this peer.
        warnings: Returns new warnings. Apart from ``warn``, it is polled only when the trainer is
            about to read, so that one that is busy for hours cannot fill the socket and block the
            node.
        has_counted: Returns whether the ledger has accepted an update of this peer.
    """

    def __init__(
        self,
        endpoint: ipc.IpcEndpoint | None,
        peers: tuple[str, ...],
        state: Callable[[], StoredState],
        result_of: Callable[[int], RoundResult],
        warnings: Callable[[], Sequence[str]] = tuple,
        has_counted: Callable[[], bool] = bool,
    ) -> None:
        self._endpoint = endpoint
        self._peers = peers
        self._state = state
        self._result_of = result_of
        self._warnings = warnings
        self._has_counted = has_counted
        self._training: int | None = None
        """The round that the trainer was last given, until it is closed."""
        self._next: TrainingAssignment | None = None
        self._end: ipc.EndRun | None = None
        self._begun = self._submitted = False
        self._cut = self._cut_sent = -1
        self._closed = self._closed_sent = -1
        self._unsent: list[str] = []
        self._prompt_warnings = 0
        self._is_gathering = False
        self.has_closed_round = False
        self.is_idle = endpoint is None
        """Whether nothing remains to be sent: the trainer has exited or has been sent ``EndRun``.
        """

    def listen(self, on_message: Callable[[ipc.IpcDelivery | None], None]) -> None:
        """Read the socket on a thread, and call ``on_message`` on the event loop.

        The last call passes None, when the socket closes or a message is malformed.
        """
        loop = asyncio.get_running_loop()

        def read(endpoint: ipc.IpcEndpoint) -> None:
            while True:
                try:
                    delivery = endpoint.receive()
                except DecodeError:
                    delivery = None
                try:
                    loop.call_soon_threadsafe(on_message, delivery)
                except RuntimeError:  # the event loop is closed
                    return
                if delivery is None:
                    return

        if self._endpoint is not None:
            threading.Thread(
                target=read, args=[self._endpoint], daemon=True, name="trainer-link"
            ).start()

    def begin(self) -> None:
        """Answer ``TrainerHello``. After a restart, a round may already be waiting."""
        self._begun, state = True, self._state()
        start = [state.start] if state.start is not None else []
        self._send(ipc.BeginRun(state.state.round), state.file, *start)
        self._send_pending()

    def reject(self, error: BaseException) -> None:
        """Answer ``TrainerHello`` with an error, unless it has already been answered."""
        if not self._begun:
            self._send(ipc.startup_failure(error))

    def assign(self, assignment: TrainingAssignment) -> None:
        """Queue the next round, closing the previous one if the trainer is waiting for it."""
        self._next = assignment
        self._send_pending()

    def cut(self, round_: int) -> None:
        """Have the trainer end a round early, now or as soon as it begins it."""
        self._cut = max(self._cut, round_)
        self._send_cut()

    def commits_closed(self, round_: int) -> None:
        """Let the trainer run ahead of a round, now or as soon as it has submitted it."""
        self._closed = round_
        self._send_closed()

    def stop_decided(self) -> None:
        """Report that the vote to stop has passed, so that the trainer stays for its audits."""
        if self._begun and not self.is_idle:
            self._send(ipc.StopDecided())

    def submitted(self) -> None:
        """Note that the trainer has submitted its round and waits for the result."""
        self._submitted = True
        self._send_closed()
        self._send_pending()

    def finish(self, status: str, reason: str, code: str = "") -> None:
        """Announce the end of the run.

        The trainer is interrupted, even in the middle of a round, with one exception: if the run
        completed all its rounds without it, it first gets the result of its own round. A finished
        run with a ``reason`` was stopped early, which drops the round that was open.
        """
        self._end = ipc.EndRun(status, reason[: ipc.MAX_TEXT_CHARS], "", code)
        self._next = None
        early = status == "finished" and bool(reason)
        training = self._training
        dropped = early and training is not None and training >= self._state().state.round
        if dropped or ((early or status != "finished") and not self._submitted):
            self._training = None
        self._send_pending()

    def dismiss(self, error: ConfigError) -> None:
        """Have the trainer raise an error instead of waiting for its round. It gets no other."""
        self._end = ipc.startup_failure(error)
        self._training = None
        self._send_pending()

    def warn(self, *texts: str) -> None:
        """Send these and any new warnings soon, even if the trainer's round does not end."""
        self._unsent = [*self._unsent, *texts][-PROMPT_WARNINGS:]
        if not self._is_gathering:
            self._is_gathering = True
            asyncio.get_running_loop().call_later(GATHER_SECONDS, self._send_prompt_warnings)

    def _send_prompt_warnings(self) -> None:
        self._is_gathering = False
        if self._begun and not self.is_idle and self._prompt_warnings < PROMPT_WARNINGS:
            self._unsent += self._warnings()
            while self._unsent and self._prompt_warnings < PROMPT_WARNINGS:
                self._prompt_warnings += 1
                self._send_warning(self._unsent.pop(0))

    def disconnected(self) -> None:
        """Note that the trainer has closed its socket."""
        self.is_idle = True

    def _send_pending(self) -> None:
        if not self._begun or self.is_idle:
            return
        state: bytes | BufferedReader = self._state().file
        if self._training is not None and self._submitted and self._has_ended(self._training):
            round_ = self._training
            result = self._result_of(self._training)
            reason = result.reason[: ipc.MAX_TEXT_CHARS]
            self._send_warnings()
            closed = ipc.CloseRound(
                round_, result.accepted, result.void, reason, result.members, result.dropped
            )
            self._send(closed, state)
            self.has_closed_round = True
            self._training = None
            self._submitted = False
            state = UNCHANGED
        if self._training is not None:
            return
        if self._end is not None:
            self.is_idle = True
            self._send_warnings()
            self._send(self._end, state)
        elif (work := self._next) is not None:
            later = (work.ahead and work.ahead.positions) or ()
            ahead = None
            if work.ahead is not None:
                ahead = ipc.NextRound(
                    work.ahead.steps, work.ahead.offset, work.ahead.seed, len(later)
                )
            positions = np.asarray([*(work.positions or ()), *later], dtype="<i8").tobytes()
            assigned = work.positions is not None
            accepted = self._last_accepted(work.round) if work.keeps_carry else -1
            message = ipc.OpenRound(
                work.round,
                assigned,
                self._peers,
                work.seed,
                accepted,
                work.steps,
                work.offset,
                ahead,
                work.batches,
                self._has_counted(),
                work.byte_limit,
            )
            self._training = work.round
            self._submitted = False
            self._next = None
            self._send_warnings()
            self._send(message, state, positions)
            self._send_cut()

    def _send_cut(self) -> None:
        training = self._training
        if training is not None and not self._submitted and self._cut_sent < training <= self._cut:
            self._cut_sent = training
            self._send(ipc.CutRound(training))

    def _send_closed(self) -> None:
        training = self._training
        if (
            training is not None
            and self._submitted
            and self._closed_sent < training <= self._closed
        ):
            self._closed_sent = training
            self._send(ipc.CommitsClosed(training))

    def _last_accepted(self, before: int) -> int:
        earlier = reversed(range(max(before - RESULTS_KEPT, 0), before))
        return next((number for number in earlier if self._result_of(number).accepted), -1)

    def _send_warnings(self) -> None:
        warnings = [*self._unsent, *self._warnings()]
        self._unsent = []
        for warning in warnings:
            self._send_warning(warning)

    def _send_warning(self, text: str) -> None:
        self._send(ipc.TrainerWarning(text[: ipc.MAX_TEXT_CHARS]))

    def _has_ended(self, round_: int) -> bool:
        return self._end is not None or (self._next is not None and self._next.round > round_)

    def _send(self, message: ipc.IpcMessage, *blobs: bytes | BufferedReader) -> None:
        try:
            if self._endpoint is not None:
                self._endpoint.send(message, *blobs)
        except HaltError:
            self.is_idle = True
