"""The trainer's link to a node in another process. ``node/ipc.py`` defines the messages."""

from __future__ import annotations

import contextlib
import logging
import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import Literal, cast

import numpy as np

from torchbft.node import ipc
from torchbft.primitives.errors import (
    ConfigError,
    HaltError,
    MisuseError,
    StorageError,
    TorchbftError,
)
from torchbft.primitives.ids import PeerId
from torchbft.primitives.printable import printable_record
from torchbft.primitives.telemetry import Fit
from torchbft.protocols.abstentions import AbstentionCause
from torchbft.pytorch.links.base import (
    NodeLink,
    RoundOutcome,
    RoundPlan,
    RoundStart,
    RunOver,
    Signals,
)
from torchbft.pytorch.links.jobs import JobRunner
from torchbft.pytorch.sharding.state_shard import StateShard, encode_header
from torchbft.tensors.state import AgreedState

NODE_ENDED = "this member's node has exited"
_JOIN_ERRORS: dict[str, type[TorchbftError]] = {"refused": ConfigError, "storage": StorageError}

_log = logging.getLogger(__name__)
_log.addFilter(printable_record)


class ProcessLink(NodeLink):
    """The link to a node process, over a socket and shared memory."""

    jobs: JobRunner
    compares_setup = True

    def __init__(self, endpoint: ipc.IpcEndpoint) -> None:
        self._endpoint = endpoint
        self._state: AgreedState | None = None
        self._left = False
        self._unread: deque[ipc.IpcDelivery | None] = deque()
        """Messages that ``poll`` received ahead of their turn; None is the end of the stream."""
        self._ended: RunOver | None = None
        self._cut = -1
        self._closed = -1
        self._is_stop_decided = False
        self.jobs = JobRunner(self._finish_job)

    def start(self, initial: AgreedState) -> AgreedState:
        """See ``NodeLink.start``. Raises the node's own error if it could not join."""
        if isinstance(initial, StateShard):
            self._send(ipc.TrainerHello(initial.root(), has_weights=False), encode_header(initial))
        else:
            self._send(ipc.TrainerHello(initial.root()), initial.mapped or initial.encode())
        delivery = self._receive()
        if delivery is None:
            raise HaltError(NODE_ENDED, where="join", hint="see node.log", code="node-exited")
        if isinstance(delivery.message, ipc.EndRun):
            rejection = delivery.message
            kind = _JOIN_ERRORS.get(rejection.status, HaltError)
            if rejection.code:
                raise kind(rejection.reason, hint=rejection.hint, code=rejection.code)
            raise kind(rejection.reason, hint=rejection.hint, code="node-start-failed")
        if not isinstance(delivery.message, ipc.BeginRun):
            raise _unexpected(delivery)
        start = _read_state(delivery, initial, 1) if delivery.blobs[1:] else initial
        self._state = _read_state(delivery, start)
        return self._state

    def next_round(self) -> RoundStart | RunOver:
        delivery = self._receive()
        if delivery is None or _ends_run(delivery):
            return self._over(delivery)
        if not isinstance(opened := delivery.message, ipc.OpenRound):
            raise _unexpected(delivery)
        self._state = _read_state(delivery, self._last_state())
        positions = np.frombuffer(delivery.take(1), "<i8").tolist() if opened.assigned else None
        peers = tuple(map(PeerId, opened.peers))
        self.jobs.on_round()
        ahead = None
        if (then := opened.ahead) is not None:
            later = None
            if positions is not None:
                positions, later = positions[: -then.samples], positions[-then.samples :]
            ahead = RoundPlan(later, then.steps, then.offset, then.seed)
        return RoundStart(
            opened.round,
            positions,
            self._state,
            peers,
            opened.seed,
            opened.last_accepted,
            opened.steps,
            opened.offset,
            ahead,
            opened.batches,
            opened.has_counted,
            opened.byte_limit,
        )

    def submit(
        self,
        round: int,
        payload: bytes | memoryview,
        trace_root: bytes,
        seconds: float = 0.0,
        steps: int = 0,
    ) -> None:
        self._send(ipc.SubmitUpdate(round, trace_root, seconds, steps), payload)

    def outcome(self, round: int) -> RoundOutcome | RunOver:
        delivery = self._receive()
        if delivery is None or _ends_run(delivery):
            return self._over(delivery)
        closed = delivery.message
        if not isinstance(closed, ipc.CloseRound) or closed.round != round:
            raise _unexpected(delivery)
        self._state = _read_state(delivery, self._last_state())
        return RoundOutcome(
            round,
            closed.accepted,
            closed.void,
            closed.reason,
            self._state,
            members=tuple(map(PeerId, closed.members)),
            dropped=tuple(map(PeerId, closed.dropped)),
        )

    def report(
        self,
        round: int,
        loss: float,
        accuracy: float | None,
        train_loss: float | None,
        seconds: float = 0.0,
    ) -> None:
        self._send(ipc.Evaluation(round, loss, accuracy, train_loss, seconds))

    def report_training(self, round: int, loss: float) -> None:
        self._send(ipc.Evaluation(round, None, None, loss, 0.0))

    def report_judged_loss(self, round: int, loss: float) -> None:
        self._send(ipc.JudgedLoss(round, loss))

    def report_fit(self, round: int, fit: Fit) -> None:
        self._send(ipc.ModelFit(round, fit))

    def report_metrics(
        self, round: int, values: dict[str, float | None], samples: int, *, is_public: bool
    ) -> None:
        self._send(ipc.NamedMetrics(round, values, samples, is_public))

    def abstain(self, round: int, reason: str) -> None:
        self._send(ipc.Abstain(round, reason[: ipc.MAX_TEXT_CHARS]))

    def give_up(self, round: int, steps: int) -> None:
        self._send(ipc.Abstain(round, "slower than the other members", steps))

    def signals(self) -> Signals:
        while not (self._unread or self._left or self._ended) and self._endpoint.has_message(0):
            self._read()
        return Signals(bool(self._unread), self._cut, self._closed, self._is_stop_decided)

    def vote_stop(self) -> None:
        self._send(ipc.VoteStop())

    def announce_data(self, digest: bytes) -> None:
        self._send(ipc.DataDigest(digest))

    def announce_setup(self, fingerprints: Mapping[str, bytes]) -> None:
        self._send(ipc.TrainerSetup(cast(ipc.SetupPrints, tuple(fingerprints.items()))))

    def announce_lists(self) -> None:
        self._send(ipc.ListsChanged())

    def announce_optimizer(self, name: str) -> None:
        self._send(ipc.OptimizerKind(name))

    def announce_judging(self, cause: AbstentionCause | None) -> None:
        self._send(ipc.JudgeStatus(cause))

    def poll(self, timeout: float = 0.0) -> RunOver | None:
        self.jobs.run_share(lambda: not timeout and self.signals().has_outcome)
        if timeout:
            self.jobs.run_while_idle(self.signals)
        deadline = time.monotonic() + timeout
        while self._ended is None and not self._left:
            if self._unread and _ends_run(self._unread[-1]):
                self._take_end()
            elif self._endpoint.has_message(deadline - time.monotonic()):
                self._read()
            else:
                break
        return self._ended

    def _take_end(self) -> None:
        while self._unread:  # the final state may have come with an earlier message
            delivery = self._unread.popleft()
            if delivery is None or _ends_run(delivery):
                self._over(delivery)
            else:
                self._state = _read_state(delivery, self._last_state())

    def leave(self) -> None:
        """Ask the node to shut down, and close the socket."""
        if not self._left:
            self._left = True
            self._send(ipc.Leave())
            self._endpoint.close()

    def await_reply(self, is_interrupted: Callable[[], bool]) -> bool:
        while not (self._unread or self._left or self._ended):
            if is_interrupted() and not self._endpoint.has_message(0):
                return False
            self.jobs.run_until(lambda: self._endpoint.has_message(0))
            self._read()
        return True

    def _receive(self) -> ipc.IpcDelivery | None:
        if self._left or self._ended is not None:
            return None
        self.await_reply(lambda: False)
        return self._unread.popleft() if self._unread else None

    def _read(self) -> None:
        delivery = self._endpoint.receive()
        match delivery and delivery.message:
            case ipc.TrainerWarning(text=text):
                _log.warning("%s", text)
            case ipc.CutRound(round=number):
                self._cut = number
            case ipc.CommitsClosed(round=number):
                self._closed = number
            case ipc.StopDecided():
                self._is_stop_decided = True
            case ipc.StartJob(kind=kind, age=age) if delivery is not None:
                self.jobs.add(kind, delivery.take(), age)
            case _:
                self._unread.append(delivery)

    def _finish_job(self, kind: str, result: bytes, error: str) -> None:
        self._send(ipc.JobDone(kind, error[: ipc.MAX_TEXT_CHARS]), result)

    def _send(self, message: ipc.IpcMessage, *blobs: bytes | memoryview) -> None:
        with contextlib.suppress(HaltError):  # the node has exited; the next receive reports it
            self._endpoint.send(message, *blobs)

    def _last_state(self) -> AgreedState:
        if self._state is None:
            raise MisuseError("call start() first", where="trainer link", code="not-started")
        return self._state

    def _over(self, delivery: ipc.IpcDelivery | None) -> RunOver:
        if delivery is None:
            if self._ended is None:
                self._ended = RunOver("stopped", NODE_ENDED, self._last_state(), "node-exited")
            return self._ended
        message = cast(ipc.EndRun, delivery.message)
        if delivery.blobs:
            self._state = _read_state(delivery, self._last_state())
        if message.status == "refused":
            self._ended = RunOver("stopped", message.reason, self._last_state(), message.code)
            raise ConfigError(message.reason, hint=message.hint, code=message.code)
        status = cast(Literal["finished", "halted", "stopped"], message.status)
        self._ended = RunOver(status, message.reason, self._last_state(), message.code)
        return self._ended


def _ends_run(delivery: ipc.IpcDelivery | None) -> bool:
    return delivery is None or isinstance(delivery.message, ipc.EndRun)


def _read_state(delivery: ipc.IpcDelivery, like: AgreedState, index: int = 0) -> AgreedState:
    """Decode a message's state, which must have the layout of ``like``, from shared memory.

    In ``OpenRound`` and ``EndRun``, an empty buffer means that the state is still ``like``.
    """
    data, state = delivery.view(index), like
    try:
        if data.nbytes or not isinstance(delivery.message, ipc.OpenRound | ipc.EndRun):
            values = like.initial_values
            state = AgreedState.decode(data, like.layout, initial_values=values, trusted=True)
    finally:
        if state is like or state.mapped is None:
            delivery.blobs[index].close()
    return state


def _unexpected(delivery: ipc.IpcDelivery) -> MisuseError:
    problem = f"the node sent an unexpected {type(delivery.message).__name__} message"
    return MisuseError(problem, where="trainer link", code="unexpected-message")
