"""Between a trainer and its node: two processes of one peer that share memory.

Small headers travel over a stream socket; tensors and payloads lie in anonymous shared memory
whose descriptor travels with the header, so nothing large is copied through a pipe. Both ends
belong to one owner, but the decoder is the bounded one all the same.
"""

from __future__ import annotations

import os
import select
import socket
import struct
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from io import BufferedReader
from typing import Annotated

import msgspec

from torchbft.primitives import wire
from torchbft.primitives.errors import ConfigError, DecodeError, HaltError, StorageError
from torchbft.primitives.filemap import FileMap, anonymous_file, descriptor_of, map_file

MAX_HEADER_BYTES = 64 * 1024
"""Names of 64 members and a reason; everything larger is in shared memory."""
MAX_BLOBS = 2
_LENGTH = struct.Struct("!II")

Text = Annotated[str, msgspec.Meta(max_length=2000)]


class TrainerHello(wire.Wire, frozen=True, tag="hello"):
    """Trainer to node. Blob: its own initial ``AgreedState``."""

    root: wire.Bytes32


class SubmitUpdate(wire.Wire, frozen=True, tag="submit"):
    """Trainer to node. Blob: the payload."""

    round: wire.Count
    trace_root: wire.Bytes32
    seconds: float


class Abstain(wire.Wire, frozen=True, tag="abstain"):
    """Trainer to node, in place of ``SubmitUpdate``: there is no update for this round."""

    round: wire.Count
    reason: Text


class VoteStop(wire.Wire, frozen=True, tag="stop"):
    """Trainer to node: vote to end the run early."""


class DataDigest(wire.Wire, frozen=True, tag="data"):
    """Trainer to node: the digest of the assigned dataset, to compare with the other members'."""

    digest: wire.Bytes32


class TrainerWarning(wire.Wire, frozen=True, tag="notice"):
    """Node to trainer: a warning for the user."""

    text: Text


class Evaluation(wire.Wire, frozen=True, tag="evaluation"):
    """Trainer to node: measured on the agreed model."""

    round: wire.Count
    loss: float
    accuracy: float | None
    train_loss: float | None
    seconds: float


class Leave(wire.Wire, frozen=True, tag="leave"):
    """Trainer to node: shut down cleanly."""


class BeginRun(wire.Wire, frozen=True, tag="begin"):
    """Node to trainer. Blobs: the agreed state to go on from; in version 2 the start state."""

    round: wire.Count


class OpenRound(wire.Wire, frozen=True, tag="open"):
    """Node to trainer: train this round. Blobs: the agreed state, empty if it is that of the
    ``CloseRound`` before; positions (int64) if assigned."""

    round: wire.Count
    assigned: bool
    peers: tuple[wire.Name, ...]
    seed: bytes = b""


class CloseRound(wire.Wire, frozen=True, tag="close"):
    """Node to trainer: how the round ended. Blob: the agreed state after it."""

    round: wire.Count
    accepted: bool
    void: bool
    reason: Text
    members: tuple[wire.Name, ...] = ()


class EndRun(wire.Wire, frozen=True, tag="over"):
    """Node to trainer: the run is over. Blob: the agreed state."""

    status: Text
    reason: Text
    hint: Text


IpcMessage = (
    TrainerHello
    | SubmitUpdate
    | Abstain
    | VoteStop
    | DataDigest
    | Evaluation
    | Leave
    | BeginRun
    | OpenRound
    | CloseRound
    | TrainerWarning
    | EndRun
)


MAX_TEXT_CHARS = 2000
"""Characters of a reason or hint, as ``Text`` bounds them."""


def startup_failure(error: BaseException) -> EndRun:
    """The end of a run that could not be entered, for the trainer to raise again."""
    kinds = {ConfigError: "refused", StorageError: "storage"}
    status = next((name for kind, name in kinds.items() if isinstance(error, kind)), "halted")
    return EndRun(
        status, str(error)[:MAX_TEXT_CHARS], str(getattr(error, "hint", ""))[:MAX_TEXT_CHARS]
    )


class Blob:
    """A copy-on-write view of shared memory or of a file, unmapped by ``close`` or once nothing
    refers to it. Takes the descriptor over; raises OSError if it cannot be mapped."""

    def __init__(self, descriptor: int) -> None:
        try:
            self.view = map_file(descriptor)
        finally:
            os.close(descriptor)

    def close(self) -> None:
        mapping = self.view.obj
        with suppress(BufferError):  # still in use, by a tensor or a traceback
            self.view.release()
            if isinstance(mapping, FileMap):
                mapping.close()


@dataclass(frozen=True, slots=True)
class IpcDelivery:
    """One received message and its shared memory."""

    message: IpcMessage
    blobs: tuple[Blob, ...]

    def take(self, index: int = 0) -> bytes:
        """Copy a blob out and unmap it."""
        data = bytes(self.view(index))
        self.blobs[index].close()
        return data

    def view(self, index: int = 0) -> memoryview:
        """Return a blob without copying it."""
        if index >= len(self.blobs):
            raise DecodeError("the message lacks its shared memory", where="trainer link")
        return self.blobs[index].view


def _shared(data: bytes | memoryview | BufferedReader) -> int:
    if isinstance(data, BufferedReader):
        return os.dup(data.fileno())
    view = memoryview(data).cast("B")
    if (mapped := descriptor_of(view)) is not None:
        return os.dup(mapped)
    descriptor = anonymous_file()
    while view.nbytes:
        view = view[os.write(descriptor, view) :]
    return descriptor


def _mapped(descriptors: Sequence[int]) -> tuple[Blob, ...]:
    blobs: list[Blob] = []
    try:
        blobs += map(Blob, descriptors)
    except OSError:
        for blob in blobs:
            blob.close()
        for descriptor in descriptors[len(blobs) + 1 :]:
            os.close(descriptor)
        raise DecodeError("what came with it is no memory", where="trainer link") from None
    return tuple(blobs)


class IpcEndpoint:
    """One end of the link, blocking. ``receive`` returns None once the other end is gone."""

    def __init__(self, sock: socket.socket) -> None:
        self.socket = sock

    def send(self, message: IpcMessage, *blobs: bytes | memoryview | BufferedReader) -> None:
        """Send a header and its blobs, an open or mapped file without a copy; raises HaltError if
        the other end is gone."""
        body = wire.encode(message)
        descriptors: list[int] = []
        try:
            descriptors += map(_shared, blobs)
            framed = _LENGTH.pack(len(body), len(blobs)) + body
            sent = socket.send_fds(self.socket, [framed], descriptors)
            if sent < len(framed):
                self.socket.sendall(framed[sent:])
        except OSError as error:
            raise HaltError(
                f"the other process of this peer is gone ({error.strerror})",
                where="trainer link",
                hint="its last lines in node.log say why",
            ) from None
        finally:
            for descriptor in descriptors:
                os.close(descriptor)

    def receive(self) -> IpcDelivery | None:
        """Wait for one message. None at end of stream; DecodeError breaks the link for good."""
        try:
            head, descriptors, _, _ = socket.recv_fds(self.socket, _LENGTH.size, MAX_BLOBS)
        except OSError:
            return None
        blobs = _mapped(descriptors)
        delivery = None
        try:
            delivery = self._delivery(head, blobs)
        finally:
            for blob in blobs if delivery is None else ():
                blob.close()
        return delivery

    def has_message(self, timeout: float) -> bool:
        """Whether ``receive`` has something to return, waiting up to ``timeout`` seconds."""
        poller = select.poll()
        poller.register(self.socket, select.POLLIN)
        return bool(poller.poll(1000 * max(timeout, 0.0)))

    def _delivery(self, head: bytes, blobs: tuple[Blob, ...]) -> IpcDelivery | None:
        head += self._exactly(_LENGTH.size - len(head))
        if len(head) < _LENGTH.size:
            return None
        length, count = _LENGTH.unpack(head)
        if length > MAX_HEADER_BYTES or count != len(blobs):
            raise DecodeError("a header that breaks its bounds", where="trainer link")
        body = self._exactly(length)
        if len(body) < length:
            return None
        message: IpcMessage = wire.decode(body, IpcMessage, limit=MAX_HEADER_BYTES)  # type: ignore[arg-type]
        return IpcDelivery(message, blobs)

    def _exactly(self, count: int) -> bytes:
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
        self.socket.close()


def endpoint_pair() -> tuple[IpcEndpoint, IpcEndpoint]:
    """A connected pair, to be shared out between two processes."""
    left, right = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
    return IpcEndpoint(left), IpcEndpoint(right)
