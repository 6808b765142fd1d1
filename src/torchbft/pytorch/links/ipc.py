"""The trainer's end of a node that runs in another process (``node/link.py``)."""

from __future__ import annotations

import contextlib
import logging
import time
from collections import deque
from typing import Literal, cast

import numpy as np

from torchbft.node.ipc import (
    MAX_TEXT_CHARS,
    Abstain,
    BeginRun,
    CloseRound,
    DataDigest,
    EndRun,
    Evaluation,
    IpcDelivery,
    IpcEndpoint,
    IpcMessage,
    Leave,
    OpenRound,
    SubmitUpdate,
    TrainerHello,
    TrainerWarning,
    VoteStop,
)
from torchbft.primitives.errors import (
    ConfigError,
    HaltError,
    MisuseError,
    StorageError,
    TorchbftError,
)
from torchbft.primitives.ids import PeerId
from torchbft.pytorch.links.base import RoundOutcome, RoundStart, RunOver
from torchbft.tensors.state import AgreedState

NODE_ENDED = "the node of this peer has ended"
_REFUSALS: dict[str, type[TorchbftError]] = {"refused": ConfigError, "storage": StorageError}

_log = logging.getLogger("torchbft")


class ProcessLink:
    """``NodeLink`` and ``ControlLink`` over an ``IpcEndpoint``. All calls block."""

    def __init__(self, endpoint: IpcEndpoint) -> None:
        self._endpoint = endpoint
        self._state: AgreedState | None = None
        self._left = False
        self._unread: deque[IpcDelivery | None] = deque()
        """Messages that ``poll`` received ahead of their turn; None is the end of the stream."""
        self._ended: RunOver | None = None

    def start(self, initial: AgreedState) -> AgreedState:
        with contextlib.suppress(HaltError):  # the node went first, and may have said why
            self._endpoint.send(TrainerHello(initial.root()), initial.mapped or initial.encode())
        delivery = self._receive()
        if delivery is None:
            raise HaltError(NODE_ENDED, where="join", hint="its last lines are in node.log")
        if isinstance(delivery.message, EndRun):
            refused = delivery.message
            raise _REFUSALS.get(refused.status, HaltError)(refused.reason, hint=refused.hint)
        if not isinstance(delivery.message, BeginRun):
            raise _unexpected(delivery)
        start = _state(delivery, initial, 1) if delivery.blobs[1:] else initial
        self._state = _state(delivery, start)
        return self._state

    def next_round(self) -> RoundStart | RunOver:
        delivery = self._receive()
        if delivery is None or isinstance(delivery.message, EndRun):
            return self._over(delivery)
        if not isinstance(delivery.message, OpenRound):
            raise _unexpected(delivery)
        opened = delivery.message
        self._state = _state(delivery, self._known())
        positions = (
            np.frombuffer(delivery.take(1), dtype="<i8").tolist() if opened.assigned else None
        )
        peers = tuple(PeerId(name) for name in opened.peers)
        return RoundStart(opened.round, positions, self._state, peers, opened.seed)

    def submit(
        self,
        round: int,
        payload: bytes | memoryview,
        trace_root: bytes,
        local_root: bytes,
        seconds: float = 0.0,
    ) -> None:
        with contextlib.suppress(HaltError):  # the node went first, and ``outcome`` says why
            self._endpoint.send(SubmitUpdate(round, trace_root, local_root, seconds), payload)

    def outcome(self, round: int) -> RoundOutcome | RunOver:
        delivery = self._receive()
        if delivery is None or isinstance(delivery.message, EndRun):
            return self._over(delivery)
        closed = delivery.message
        if not isinstance(closed, CloseRound) or closed.round != round:
            raise _unexpected(delivery)
        self._state = _state(delivery, self._known())
        members = tuple(PeerId(name) for name in closed.members)
        return RoundOutcome(
            round, closed.accepted, closed.void, closed.reason, self._state, members
        )

    def report(
        self,
        round: int,
        loss: float,
        accuracy: float | None,
        train_loss: float | None,
        seconds: float = 0.0,
    ) -> None:
        self._send(Evaluation(round, loss, accuracy, train_loss, seconds))

    def abstain(self, round: int, reason: str) -> None:
        self._send(Abstain(round, reason[:MAX_TEXT_CHARS]))

    def vote_stop(self) -> None:
        self._send(VoteStop())

    def announce_data(self, digest: bytes) -> None:
        self._send(DataDigest(digest))

    def poll(self, timeout: float = 0.0) -> RunOver | None:
        deadline = time.monotonic() + timeout
        while self._ended is None and not self._left:
            if not self._endpoint.has_message(deadline - time.monotonic()):
                break
            self._read()
            if self._unread and _is_last(self._unread[-1]):
                while self._unread:  # the final state may have come with an earlier message
                    delivery = self._unread.popleft()
                    if delivery is None or _is_last(delivery):
                        self._over(delivery)
                    else:
                        self._state = _state(delivery, self._known())
        return self._ended

    def leave(self) -> None:
        if not self._left:
            self._left = True
            self._send(Leave())
            self._endpoint.close()

    def _receive(self) -> IpcDelivery | None:
        if self._left or self._ended is not None:
            return None
        while not self._unread:
            self._read()
        return self._unread.popleft()

    def _read(self) -> None:
        delivery = self._endpoint.receive()
        if delivery is not None and isinstance(delivery.message, TrainerWarning):
            _log.warning("%s", delivery.message.text)
        else:
            self._unread.append(delivery)

    def _send(self, message: IpcMessage) -> None:
        with contextlib.suppress(HaltError):  # the node has exited; the next receive reports it
            self._endpoint.send(message)

    def _known(self) -> AgreedState:
        if self._state is None:
            raise MisuseError("call start() first", where="trainer link")
        return self._state

    def _over(self, delivery: IpcDelivery | None) -> RunOver:
        if delivery is None:
            self._ended = self._ended or RunOver("stopped", NODE_ENDED, self._known())
            return self._ended
        message = cast(EndRun, delivery.message)
        if delivery.blobs:
            self._state = _state(delivery, self._known())
        status = cast(Literal["finished", "halted", "stopped"], message.status)
        self._ended = RunOver(status, message.reason, self._known())
        return self._ended


def _is_last(delivery: IpcDelivery | None) -> bool:
    return delivery is None or isinstance(delivery.message, EndRun)


def _state(delivery: IpcDelivery, like: AgreedState, index: int = 0) -> AgreedState:
    """Read a message's state from shared memory; its layout must be the one this trainer has.
    Empty memory stands for the state that the message before brought."""
    data, state = delivery.view(index), like
    try:
        if data.nbytes or not isinstance(delivery.message, OpenRound | EndRun):
            values = like.initial_values
            state = AgreedState.decode(data, like.layout, initial_values=values, trusted=True)
    finally:
        if state is like or state.mapped is None:
            delivery.blobs[index].close()
    return state


def _unexpected(delivery: IpcDelivery) -> MisuseError:
    name = type(delivery.message).__name__
    return MisuseError(f"{name} came out of turn from the node", where="trainer link")
