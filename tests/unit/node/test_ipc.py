"""The trainer socket: framing, shared memory and descriptor leaks."""

from __future__ import annotations

import gc
import os
import socket
import struct
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from checks import raises
from torchbft.node import ipc
from torchbft.node.ipc import (
    MAX_HEADER_BYTES,
    BeginRun,
    CloseRound,
    EndRun,
    Evaluation,
    IpcEndpoint,
    IpcMessage,
    Leave,
    OpenRound,
    SubmitUpdate,
    TrainerHello,
    endpoint_pair,
    startup_failure,
)
from torchbft.primitives.errors import (
    ConfigError,
    CorruptLogError,
    DecodeError,
    HaltError,
    StorageError,
)
from torchbft.primitives.wire import encode

LIMIT = 20.0
ROOT = bytes(range(32))
MESSAGES = (
    (TrainerHello(ROOT), (b"state",)),
    (SubmitUpdate(3, ROOT, 0.5), (b"payload",)),
    (Evaluation(3, 0.5, None, 0.25, 0.1), ()),
    (Leave(), ()),
    (BeginRun(0), (b"state",)),
    (OpenRound(1, True, ("peer-a", "peer-b")), (b"state", b"positions")),
    (CloseRound(1, False, True, "too few"), (b"state",)),
    (EndRun("finished", "", ""), (b"state",)),
)


@pytest.fixture(autouse=True, scope="module")
def _clean() -> None:
    """Collect what earlier tests left open, so that it does not change the descriptor count."""
    gc.collect()


def descriptors() -> int:
    return len(os.listdir("/proc/self/fd"))


@pytest.fixture
def pair() -> Iterator[tuple[IpcEndpoint, IpcEndpoint]]:
    left, right = endpoint_pair()
    left.socket.settimeout(LIMIT)
    right.socket.settimeout(LIMIT)
    yield left, right
    left.close()
    right.close()


@pytest.mark.parametrize(("message", "blobs"), MESSAGES, ids=lambda value: type(value).__name__)
def test_every_message_round_trips_with_its_blobs_and_leaks_no_descriptor(
    pair: tuple[IpcEndpoint, IpcEndpoint], message: IpcMessage, blobs: tuple[bytes, ...]
) -> None:
    left, right = pair
    before = descriptors()
    left.send(message, *blobs)
    delivery = right.receive()
    assert delivery is not None
    assert delivery.message == message
    assert tuple(delivery.take(index) for index in range(len(blobs))) == blobs
    assert descriptors() == before


def test_large_and_empty_blobs_bypass_the_socket(
    pair: tuple[IpcEndpoint, IpcEndpoint],
) -> None:
    left, right = pair
    large = os.urandom(1 << 20) * 8  # far larger than the socket buffer, and nothing reads yet
    left.send(OpenRound(0, True, ()), large, b"")
    delivery = right.receive()
    assert delivery is not None
    assert delivery.blobs[0].view == large
    assert delivery.take(1) == b""
    delivery.blobs[0].close()


def test_a_missing_blob_is_a_decode_error(
    pair: tuple[IpcEndpoint, IpcEndpoint],
) -> None:
    left, right = pair
    left.send(SubmitUpdate(0, ROOT, 0.5))
    delivery = right.receive()
    assert delivery is not None
    with raises(DecodeError, "decode"):
        delivery.take()


def test_messages_keep_their_order_and_boundaries(pair: tuple[IpcEndpoint, IpcEndpoint]) -> None:
    left, right = pair
    for number in range(50):
        left.send(BeginRun(number), number.to_bytes(4, "big"))
    for number in range(50):
        delivery = right.receive()
        assert delivery is not None
        assert (delivery.message, delivery.take()) == (BeginRun(number), number.to_bytes(4, "big"))


def test_a_header_larger_than_the_buffer_is_sent_in_pieces(
    pair: tuple[IpcEndpoint, IpcEndpoint],
) -> None:
    left, right = pair
    left.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2048)
    names = tuple(f"peer-{number:027d}" for number in range(1900))
    message = OpenRound(0, False, names)
    assert 50_000 < len(encode(message)) < MAX_HEADER_BYTES
    sender = threading.Thread(target=left.send, args=(message, b"state", b""))
    sender.start()
    delivery = right.receive()
    sender.join(LIMIT)
    assert delivery is not None
    assert delivery.message == message
    assert delivery.take() == b"state"


def test_receive_returns_none_after_the_other_end_closes(
    pair: tuple[IpcEndpoint, IpcEndpoint],
) -> None:
    left, right = pair
    left.close()
    assert right.receive() is None
    assert right.receive() is None


@pytest.mark.parametrize("cut", [1, 7, 8, 9, 20])
def test_a_truncated_message_ends_the_stream_and_leaks_no_descriptor(
    pair: tuple[IpcEndpoint, IpcEndpoint], cut: int, tmp_path: Path
) -> None:
    left, right = pair
    before = descriptors()
    body = encode(TrainerHello(ROOT))
    framed = struct.pack("!II", len(body), 1) + body
    with (tmp_path / "memory").open("wb+") as file:
        file.write(b"state")
        file.flush()
        socket.send_fds(left.socket, [framed[:cut]], [file.fileno()])
    left.socket.shutdown(socket.SHUT_WR)
    assert right.receive() is None
    assert descriptors() == before


@pytest.mark.parametrize(
    ("length", "count"), [(MAX_HEADER_BYTES + 1, 0), (2**32 - 1, 0), (4, 1), (4, 2**31)]
)
def test_an_invalid_frame_header_is_rejected_before_the_body_is_read(
    pair: tuple[IpcEndpoint, IpcEndpoint], length: int, count: int
) -> None:
    left, right = pair
    left.socket.sendall(struct.pack("!II", length, count) + b"body")
    with raises(DecodeError, "decode"):
        right.receive()


def test_too_many_blobs_are_rejected_and_closed(
    pair: tuple[IpcEndpoint, IpcEndpoint], tmp_path: Path
) -> None:
    left, right = pair
    before = descriptors()
    body = encode(TrainerHello(ROOT))
    with (tmp_path / "memory").open("wb+") as file:
        file.write(b"x")
        file.flush()
        framed = struct.pack("!II", len(body), 3) + body
        socket.send_fds(left.socket, [framed], [file.fileno()] * 3)
    with pytest.raises(DecodeError):
        right.receive()
    assert descriptors() == before


def test_an_unmappable_descriptor_is_rejected_and_closed(
    pair: tuple[IpcEndpoint, IpcEndpoint], tmp_path: Path
) -> None:
    left, right = pair
    before = descriptors()
    folder = os.open(tmp_path, os.O_RDONLY)
    body = encode(TrainerHello(ROOT))
    socket.send_fds(left.socket, [struct.pack("!II", len(body), 2) + body], [folder, folder])
    os.close(folder)
    with raises(DecodeError, "decode"):
        right.receive()
    assert descriptors() == before


@pytest.mark.parametrize("body", [b"", b"\xc1", b"\x92\xa5hello", b"\x92\xa3bad\x00", b"x" * 100])
def test_a_malformed_body_is_a_decode_error(
    pair: tuple[IpcEndpoint, IpcEndpoint], body: bytes
) -> None:
    left, right = pair
    left.socket.sendall(struct.pack("!II", len(body), 0) + body)
    with pytest.raises(DecodeError):
        right.receive()


def test_sending_to_an_exited_process_raises_and_leaks_no_descriptor(
    pair: tuple[IpcEndpoint, IpcEndpoint],
) -> None:
    left, right = pair
    right.close()
    before = descriptors()
    with raises(HaltError, "ipc-closed") as gone:
        left.send(TrainerHello(ROOT), b"state", b"more")
    assert "node.log" in gone.value.hint
    assert descriptors() == before


def test_a_failure_to_create_a_blob_leaks_no_descriptor(
    pair: tuple[IpcEndpoint, IpcEndpoint], monkeypatch: pytest.MonkeyPatch
) -> None:
    left, _ = pair
    before = descriptors()
    shared = ipc._descriptor_for

    def second_fails(data: bytes | memoryview) -> int:
        if data == b"more":
            raise OSError(28, "No space left on device")
        return shared(data)

    monkeypatch.setattr(ipc, "_descriptor_for", second_fails)
    with pytest.raises(HaltError, match="No space left"):
        left.send(TrainerHello(ROOT), b"state", b"more")
    assert descriptors() == before


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (ConfigError("a", where="b", hint="c"), "refused"),
        (StorageError("a", where="b", hint="c"), "storage"),
        (CorruptLogError("a", where="b", offset=7), "storage"),
        (HaltError("a", where="b", hint="c"), "halted"),
        (ValueError("a"), "halted"),
    ],
)
def test_a_startup_error_fits_into_one_message(error: Exception, status: str) -> None:
    over = startup_failure(error)
    assert (over.status, over.reason) == (status, str(error))
    assert over.hint == getattr(error, "hint", "")
    long = startup_failure(ConfigError("x" * 10_000, hint="y" * 10_000))
    assert len(encode(long)) < MAX_HEADER_BYTES
