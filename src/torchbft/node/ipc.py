"""The protocol between a trainer and its node, the two processes of one peer.

Small messages travel over a Unix stream socket. Tensors and payloads stay in shared memory or in a
file whose descriptor is attached to the message as a *blob*, so nothing large is copied through the
socket. Both ends have the same owner, but messages still go through the bounded wire decoder.

    trainer                              node
    TrainerHello               -->
                               <--       BeginRun
                               <--       OpenRound     |
    SubmitUpdate or Abstain    -->                     | for each round
                               <--       CloseRound    |
                               <--       EndRun
"""

from __future__ import annotations

import os
import selectors
import socket
import struct
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from io import BufferedReader
from typing import Annotated

import msgspec

from torchbft.primitives import wire
from torchbft.primitives.errors import (
    ConfigError,
    DecodeError,
    HaltError,
    StorageError,
    TorchbftError,
    temporary_space,
)
from torchbft.primitives.filemap import FileMap, anonymous_file, descriptor_of, map_file
from torchbft.primitives.site_metrics import MetricValues, SiteReport
from torchbft.primitives.telemetry import Fit
from torchbft.protocols.abstentions import AbstentionCause
from torchbft.protocols.fingerprints import STEP_BYTES, SUBJECTS, Subject

MAX_HEADER_BYTES = 64 * 1024
"""Enough for 320 member names and a reason. Anything larger is a blob."""
MAX_BLOBS = 2
_LENGTH = struct.Struct("!II")
_Selector = getattr(selectors, "PollSelector", selectors.DefaultSelector)
"""``poll`` needs no descriptor of its own, but some builds of Python on macOS lack it."""

MAX_TEXT_CHARS = 2000
"""Longest reason, hint or warning."""
Text = Annotated[str, msgspec.Meta(max_length=MAX_TEXT_CHARS)]
SetupPrints = Annotated[
    tuple[tuple[Subject, Annotated[bytes, msgspec.Meta(max_length=STEP_BYTES)]], ...],
    msgspec.Meta(max_length=len(SUBJECTS)),
]


class TrainerHello(wire.Wire, frozen=True, tag="hello"):
    """Trainer to node: the first message. Blob: the trainer's initial ``AgreedState``."""

    root: wire.Bytes32
    has_weights: bool = True
    """False if the blob has only the header, and the node must fetch the pinned start state."""


class SubmitUpdate(wire.Wire, frozen=True, tag="submit"):
    """Trainer to node. Blob: the payload."""

    round: wire.Count
    trace_root: wire.Bytes32
    seconds: float
    steps: wire.Count = 0
    """After ``CutRound``, the steps that it took, if those were fewer than it was assigned."""


class Abstain(wire.Wire, frozen=True, tag="abstain"):
    """Trainer to node, instead of ``SubmitUpdate``: there is no update for this round."""

    round: wire.Count
    reason: Text
    steps: wire.Count = 0
    """After ``CutRound``, the steps that it had taken."""


class VoteStop(wire.Wire, frozen=True, tag="stop"):
    """Trainer to node: vote to end the run early."""


class DataDigest(wire.Wire, frozen=True, tag="data"):
    """Trainer to node: the digest of the assigned dataset, to compare with the other members'."""

    digest: wire.Bytes32


class TrainerSetup(wire.Wire, frozen=True, tag="setup"):
    """Trainer to node, before its first step: what an audited plain loop must share with others."""

    prints: SetupPrints


class OptimizerKind(wire.Wire, frozen=True, tag="optimizer"):
    """Trainer to node: the name of the planner's profile for the inner optimizers."""

    name: Annotated[str, msgspec.Meta(max_length=32)]


class ListsChanged(wire.Wire, frozen=True, tag="lists"):
    """Trainer to node: the member's directory has the class or column names of another dataset."""


class JudgeStatus(wire.Wire, frozen=True, tag="judging"):
    """Trainer to node, and on to the other nodes: why it judges no updates, or None if it does."""

    cause: AbstentionCause | None


class ModelFit(wire.Wire, frozen=True, tag="fit"):
    """Trainer to node, and on to the other nodes: how a round's first model fits its data."""

    round: wire.Count
    fit: Fit


class TrainerWarning(wire.Wire, frozen=True, tag="notice"):
    """Node to trainer: a warning for the user."""

    text: Text


class Evaluation(wire.Wire, frozen=True, tag="evaluation"):
    """Trainer to node: the loss and accuracy of the agreed model, or only the training loss."""

    round: wire.Count
    loss: float | None
    accuracy: float | None
    train_loss: float | None
    seconds: float


class JudgedLoss(wire.Wire, frozen=True, tag="judged"):
    """Trainer to node: the loss of one batch at the model from which a round started."""

    round: wire.Count
    loss: float


class NamedMetrics(wire.Wire, frozen=True, tag="metrics"):
    """Trainer to node: metrics of the agreed model. Only public ones may be shared."""

    round: wire.Count
    values: MetricValues
    samples: wire.Count
    is_public: bool

    def as_report(self, site: str) -> SiteReport:
        """Return the record of metrics that are not shared."""
        return SiteReport(self.round, site, self.values, self.samples)


class Leave(wire.Wire, frozen=True, tag="leave"):
    """Trainer to node: shut down cleanly."""


class BeginRun(wire.Wire, frozen=True, tag="begin"):
    """Node to trainer. Blobs: the current agreed state and, in version 2, the start state."""

    round: wire.Count


class NextRound(wire.Wire, frozen=True):
    """With overlap, the round after an ``OpenRound``. Its positions follow that one's."""

    steps: wire.Count
    offset: int
    seed: bytes
    samples: wire.Count


class CutRound(wire.Wire, frozen=True, tag="cut"):
    """Node to trainer: the others will not wait for this round, so end it after this step."""

    round: wire.Count


class CommitsClosed(wire.Wire, frozen=True, tag="commits-closed"):
    """Node to trainer, with overlap: the submitted round waits for no further member."""

    round: wire.Count


class StopDecided(wire.Wire, frozen=True, tag="stop-decided"):
    """Node to trainer: the vote to stop has passed, and the run ends after its last audits."""


class OpenRound(wire.Wire, frozen=True, tag="open"):
    """Node to trainer: train this round.

    Blobs: the agreed state, which is empty if the preceding ``CloseRound`` carried it, and the
    sample positions as int64 if ``assigned``.
    """

    round: wire.Count
    assigned: bool
    peers: tuple[wire.Name, ...]
    seed: bytes = b""
    last_accepted: int = -1
    """The latest round that aggregated this member's update, or -1 if none is remembered."""
    steps: wire.Count = 0
    offset: int = -1
    ahead: NextRound | None = None
    batches: tuple[wire.Count, ...] | None = None
    has_counted: bool = False
    byte_limit: wire.Count = 0


class CloseRound(wire.Wire, frozen=True, tag="close"):
    """Node to trainer: the result of a round. Blob: the agreed state after it."""

    round: wire.Count
    accepted: bool
    void: bool
    reason: Text
    members: tuple[wire.Name, ...] = ()
    dropped: tuple[wire.Name, ...] = ()


class EndRun(wire.Wire, frozen=True, tag="over"):
    """Node to trainer: the run is over. Blob: the agreed state.

    If the node could not start, there is no blob, and the other three fields are the error's.
    If it halted later because of its disk, ``code`` is ``StorageError.code``. If ``status`` is
    ``refused``, the node continues without this trainer, which raises a ``ConfigError``.
    """

    status: Text
    reason: Text
    hint: Text
    code: Text = ""


class StartJob(wire.Wire, frozen=True, tag="job"):
    """Node to trainer, at any time after ``BeginRun``: a side job. Blob: its request."""

    kind: Text
    age: wire.Count
    """The rounds since the job was queued."""


class JobDone(wire.Wire, frozen=True, tag="job-done"):
    """Trainer to node: a side job has ended, or failed with ``error``. Blob: its result."""

    kind: Text
    error: Text


IpcMessage = (
    TrainerHello
    | SubmitUpdate
    | Abstain
    | VoteStop
    | DataDigest
    | TrainerSetup
    | ListsChanged
    | OptimizerKind
    | JudgeStatus
    | Evaluation
    | JudgedLoss
    | ModelFit
    | NamedMetrics
    | Leave
    | BeginRun
    | OpenRound
    | CutRound
    | CommitsClosed
    | StopDecided
    | CloseRound
    | TrainerWarning
    | EndRun
    | StartJob
    | JobDone
)


def startup_failure(error: BaseException) -> EndRun:
    """Return the message from which the trainer raises a startup error again."""
    kinds = {ConfigError: "refused", StorageError: "storage"}
    status = next((name for kind, name in kinds.items() if isinstance(error, kind)), "halted")
    hint = str(getattr(error, "hint", ""))
    code = error.code if isinstance(error, TorchbftError) else ""
    return EndRun(status, str(error)[:MAX_TEXT_CHARS], hint[:MAX_TEXT_CHARS], code)


def stopped_while_starting() -> HaltError:
    """Return the error for a trainer whose node was stopped before it answered ``TrainerHello``."""
    what = "the node was stopped while it was starting"
    hint = "join again to take part"
    return HaltError(what, hint=hint, code="node-stopped")


class Blob:
    """A copy-on-write mapping of shared memory or a file, unmapped by ``close`` or when collected.

    Takes ownership of the descriptor, and raises OSError if it cannot be mapped.
    """

    def __init__(self, descriptor: int) -> None:
        try:
            self.view = map_file(descriptor)
        finally:
            os.close(descriptor)

    def close(self) -> None:
        """Unmap the memory, unless it is still in use."""
        mapping = self.view.obj
        with suppress(BufferError):  # a tensor or a traceback still refers to it
            self.view.release()
            if isinstance(mapping, FileMap):
                mapping.close()


@dataclass(frozen=True, slots=True)
class IpcDelivery:
    """A received message with its blobs."""

    message: IpcMessage
    blobs: tuple[Blob, ...]

    def take(self, index: int = 0) -> bytes:
        """Return a copy of a blob, and unmap it."""
        data = bytes(self.view(index))
        self.blobs[index].close()
        return data

    def view(self, index: int = 0) -> memoryview:
        """Return a blob without copying it."""
        if index >= len(self.blobs):
            raise DecodeError(f"the message has no blob {index}", where="trainer link")
        return self.blobs[index].view


def _descriptor_for(data: bytes | memoryview | BufferedReader) -> int:
    if isinstance(data, BufferedReader):
        return os.dup(data.fileno())
    view = memoryview(data).cast("B")
    if (mapped := descriptor_of(view)) is not None:
        return os.dup(mapped)
    with temporary_space(), open(anonymous_file(), "r+b") as file:
        file.write(view)
        file.flush()
        return os.dup(file.fileno())


def _map_blobs(descriptors: Sequence[int]) -> tuple[Blob, ...]:
    blobs: list[Blob] = []
    try:
        blobs += map(Blob, descriptors)
    except OSError:
        for blob in blobs:
            blob.close()
        for descriptor in descriptors[len(blobs) + 1 :]:
            os.close(descriptor)
        raise DecodeError("an attached descriptor cannot be mapped", where="trainer link") from None
    return tuple(blobs)


class IpcEndpoint:
    """One blocking end of the socket."""

    def __init__(self, sock: socket.socket) -> None:
        self.socket = sock

    def send(self, message: IpcMessage, *blobs: bytes | memoryview | BufferedReader) -> None:
        """Send a message and its blobs. Open files and memory-mapped buffers are not copied.

        Raises:
            HaltError: The other process has closed the socket.
        """
        body = wire.encode(message)
        descriptors: list[int] = []
        try:
            descriptors += map(_descriptor_for, blobs)
            framed = _LENGTH.pack(len(body), len(blobs)) + body
            # Not every system accepts a control message without descriptors.
            sent = socket.send_fds(self.socket, [framed], descriptors) if descriptors else 0
            if sent < len(framed):
                self.socket.sendall(framed[sent:])
        except OSError as error:
            raise HaltError(
                f"the other process of this peer has exited ({error.strerror})",
                where="trainer link",
                hint="see the last lines of node.log",
                code="ipc-closed",
            ) from None
        finally:
            for descriptor in descriptors:
                os.close(descriptor)

    def receive(self) -> IpcDelivery | None:
        """Wait for one message. Return None once the other process has closed the socket.

        Raises:
            DecodeError: The message is malformed. The socket is unusable afterwards.
        """
        try:
            head, descriptors, _, _ = socket.recv_fds(self.socket, _LENGTH.size, MAX_BLOBS)
        except OSError:
            return None
        blobs = _map_blobs(descriptors)
        delivery = None
        try:
            delivery = self._read_delivery(head, blobs)
        finally:
            for blob in blobs if delivery is None else ():
                blob.close()
        return delivery

    def has_message(self, timeout: float) -> bool:
        """Return whether ``receive`` has something to return, waiting up to ``timeout`` seconds."""
        with _Selector() as selector:
            selector.register(self.socket, selectors.EVENT_READ)
            return bool(selector.select(max(timeout, 0.0)))

    def _read_delivery(self, head: bytes, blobs: tuple[Blob, ...]) -> IpcDelivery | None:
        head += self._read_exactly(_LENGTH.size - len(head))
        if len(head) < _LENGTH.size:
            return None
        length, count = _LENGTH.unpack(head)
        if length > MAX_HEADER_BYTES or count != len(blobs):
            raise DecodeError(
                f"bad frame: {length} bytes, {len(blobs)} of {count} blobs", where="trainer link"
            )
        body = self._read_exactly(length)
        if len(body) < length:
            return None
        message: IpcMessage = wire.decode(body, IpcMessage, limit=MAX_HEADER_BYTES)  # type: ignore[arg-type]
        return IpcDelivery(message, blobs)

    def _read_exactly(self, count: int) -> bytes:
        data = bytearray()
        while len(data) < count:
            try:
                piece = self.socket.recv(count - len(data))
            except OSError:
                break
            if not piece:
                break
            data += piece
        return bytes(data)

    def close(self) -> None:
        """Close the socket."""
        self.socket.close()


def endpoint_pair() -> tuple[IpcEndpoint, IpcEndpoint]:
    """Return two connected endpoints, one for each process."""
    left, right = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
    return IpcEndpoint(left), IpcEndpoint(right)
