"""The node's side of its trainer: which round it works on, and what it is told when.

A trainer is slower than the protocol: it may hand over a round that was decided long ago. It is
answered in the order in which it asks: ``CloseRound`` for the round that it submitted, then ``OpenRound`` for
the newest round to train.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from io import BufferedReader

import numpy as np

from torchbft.node.ipc import (
    MAX_TEXT_CHARS,
    BeginRun,
    CloseRound,
    EndRun,
    IpcDelivery,
    IpcEndpoint,
    IpcMessage,
    OpenRound,
    TrainerWarning,
    startup_failure,
)
from torchbft.node.model_store import StoredState
from torchbft.primitives.errors import DecodeError, HaltError

SAME = b""
"""In the place of a state that the trainer was told a message before."""


@dataclass(frozen=True, slots=True)
class ContributionResult:
    """How a round ended for this peer's contribution."""

    accepted: bool
    void: bool
    reason: str
    members: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class TrainingAssignment:
    """A round to train: sample positions, or None with data of the peer's own."""

    round: int
    positions: Sequence[int] | None
    seed: bytes = field(default=b"", repr=False)


class TrainerPort:
    """Reads the link on a thread of its own; everything else happens on the event loop.

    ``warnings`` is polled only when the trainer is about to read, so that a trainer that is busy
    for hours cannot fill the socket and block the node.
    """

    def __init__(
        self,
        endpoint: IpcEndpoint,
        loop: asyncio.AbstractEventLoop,
        on_message: Callable[[IpcDelivery | None], None],
        peers: tuple[str, ...],
        warnings: Callable[[], Sequence[str]] = tuple,
    ) -> None:
        self._endpoint, self._loop, self._on_message = endpoint, loop, on_message
        self._peers, self._warnings = peers, warnings
        self._working: int | None = None
        self._submitted = False
        self._next: TrainingAssignment | None = None
        self._over: EndRun | None = None
        self._told_over = False
        self._gone = False
        self._begun = False
        threading.Thread(target=self._read, daemon=True, name="trainer-link").start()

    def _read(self) -> None:
        while True:
            try:
                delivery = self._endpoint.receive()
            except DecodeError:
                delivery = None
            try:
                self._loop.call_soon_threadsafe(self._on_message, delivery)
            except RuntimeError:  # the loop has ended
                return
            if delivery is None:
                return

    @property
    def attached(self) -> bool:
        return self._begun and not self._gone

    @property
    def idle(self) -> bool:
        """Whether nothing is left to tell or to receive."""
        return self._gone or self._told_over

    def begin(self, ended: Callable[[int], ContributionResult], state: StoredState) -> None:
        """Answer the trainer's ``Hello``; a round may wait for it already, as after a restart."""
        self._begun = True
        start = [state.start] if state.start is not None else []
        self._send(BeginRun(state.state.round), state.file, *start)
        self._go_on(ended, state)

    def refuse(self, error: BaseException) -> None:
        """Answer ``Hello`` with the reason why there is no run."""
        self._send(startup_failure(error))

    def assign(
        self,
        assigned: TrainingAssignment,
        ended: Callable[[int], ContributionResult],
        state: StoredState,
    ) -> None:
        """A round to train from ``state``; closes the one before, if the trainer waits for it."""
        self._next = assigned
        self._go_on(ended, state)

    def submitted(
        self, round_: int, ended: Callable[[int], ContributionResult], state: StoredState
    ) -> None:
        """The trainer handed over a round and waits for its end; it may have ended already."""
        self._submitted = True
        self._go_on(ended, state)

    def finish(
        self,
        status: str,
        reason: str,
        ended: Callable[[int], ContributionResult],
        state: StoredState,
    ) -> None:
        """No further round. A trainer is told at once, in the middle of a round as well, unless
        the run finished without it: then it is answered for its own round first. A run that
        finished with a reason was stopped early, which drops the round that was open."""
        self._over = EndRun(status, reason[:MAX_TEXT_CHARS], "")
        self._next = None
        early = status == "finished" and bool(reason)
        dropped = early and self._working is not None and self._working >= state.state.round
        if dropped or ((early or status != "finished") and not self._submitted):
            self._working = None
        self._go_on(ended, state)

    def gone(self) -> None:
        self._gone = True

    def _go_on(self, ended: Callable[[int], ContributionResult], state: StoredState) -> None:
        if not self.attached or self._told_over:
            return
        held: bytes | BufferedReader = state.file
        if self._working is not None and self._submitted and self._is_past(self._working):
            end = ended(self._working)
            closed = CloseRound(
                self._working, end.accepted, end.void, end.reason[:MAX_TEXT_CHARS], end.members
            )
            self._warn()
            self._send(closed, held)
            self._working, self._submitted, held = None, False, SAME
        if self._working is not None:
            return
        if self._over is not None:
            self._told_over = True
            self._warn()
            self._send(self._over, held)
        elif self._next is not None:
            self._open(self._next, held)
            self._next = None

    def _warn(self) -> None:
        for warning in self._warnings():
            self._send(TrainerWarning(warning[:MAX_TEXT_CHARS]))

    def _is_past(self, round_: int) -> bool:
        return self._over is not None or (self._next is not None and self._next.round > round_)

    def _open(self, assigned: TrainingAssignment, held: bytes | BufferedReader) -> None:
        positions = np.asarray(assigned.positions or (), dtype="<i8").tobytes()
        opened = OpenRound(
            assigned.round, assigned.positions is not None, self._peers, assigned.seed
        )
        self._working, self._submitted = assigned.round, False
        self._send(opened, held, positions)

    def _send(self, message: IpcMessage, *blobs: bytes | BufferedReader) -> None:
        try:
            self._endpoint.send(message, *blobs)
        except HaltError:
            self._gone = True

    def close(self) -> None:
        self._endpoint.close()
