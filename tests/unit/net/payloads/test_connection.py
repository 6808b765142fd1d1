"""The receiving side of a payload connection, without sockets: partial transfers and quotas."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from typing import Any

import pytest

from torchbft.net import messages, metering
from torchbft.net.framing import HEADER, frame
from torchbft.net.messages import DATA, DONE, SEGMENT_BYTES, START, Done, Start
from torchbft.net.metering import Meter, PeerQuota
from torchbft.net.payloads.buffer_pool import BufferPool
from torchbft.net.payloads.connection import FrameBody, PayloadLink, SegmentSink
from torchbft.primitives.digests import CHUNK_BYTES
from torchbft.primitives.ids import PeerId
from torchbft.primitives.wire import encode

ROOT, LENGTH = b"r" * 32, 2 * SEGMENT_BYTES
PEER = PeerId("peer")


class Transport(asyncio.Transport):
    """Records whether reading is paused."""

    def __init__(self, sock: socket.socket) -> None:
        super().__init__({"socket": sock})
        self.reading = True

    def write(self, data: Any) -> None: ...
    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None: ...
    def abort(self) -> None: ...

    def is_closing(self) -> bool:
        return False

    def pause_reading(self) -> None:
        self.reading = False

    def resume_reading(self) -> None:
        self.reading = True


class Sink(SegmentSink):
    """Collects segments and releases their buffers immediately."""

    def __init__(self) -> None:
        self.length, self.offset, self.data = LENGTH, 0, b""

    def add_segment(self, link: PayloadLink, body: FrameBody, release: Callable[[], None]) -> None:
        self.offset += body.size
        self.data += body.to_bytes()
        release()


class Owner:
    """A fake link pool that routes every transfer to ``sink``."""

    def __init__(self) -> None:
        self.meter, self.limits = Meter(), messages.frame_limits(LENGTH)
        self.buffers = BufferPool()
        self.quotas: dict[PeerId, PeerQuota] = {}
        self.sink: Sink | None = Sink()
        self.messages: list[object] = []

    def add(self, link: PayloadLink) -> None: ...
    def remove(self, link: PayloadLink) -> None: ...
    def penalize(self, link: PayloadLink, fault: object, reason: str) -> None:
        raise AssertionError(reason)

    def on_message(self, link: PayloadLink, message: object) -> None:
        if isinstance(message, Start):
            link.sink = self.sink
        else:
            self.messages.append(message)

    def connect(self) -> tuple[PayloadLink, Transport]:
        link = PayloadLink(self, PEER)
        near, self.far = socket.socketpair()
        transport = Transport(near)
        link.connection_made(transport)
        return link, transport


@pytest.fixture
def owner() -> Owner:
    return Owner()


def deliver(link: PayloadLink, data: bytes) -> None:
    view = memoryview(data)
    while view.nbytes:
        buffer = link.get_buffer(-1)
        taken = min(len(buffer), view.nbytes)
        buffer[:taken] = view[:taken]
        link.buffer_updated(taken)
        view = view[taken:]


START_FRAME = frame(START, encode(Start(ROOT, LENGTH, 0, b"")))
BODY = bytes(range(256)) * (SEGMENT_BYTES // 256)
DONE_FRAME = frame(DONE, encode(Done(ROOT)))


def in_loop(scenario: Callable[[], None]) -> None:
    async def run() -> None:
        scenario()

    asyncio.run(run())


def test_an_abandoned_transfer_keeps_its_whole_chunks(owner: Owner) -> None:
    def scenario() -> None:
        link, _ = owner.connect()
        sink = owner.sink
        assert sink is not None
        half = 5 * CHUNK_BYTES + 17
        deliver(link, START_FRAME + HEADER.pack(DATA, SEGMENT_BYTES) + BODY[:half])
        assert (sink.offset, link.partial_segment(sink)) == (0, half)
        link.abandon(sink)
        assert sink.data == BODY[: 5 * CHUNK_BYTES]
        assert link.partial_segment(sink) == 0
        link.abandon(sink)
        deliver(link, BODY[half:] + DONE_FRAME)
        assert sink.data == BODY[: 5 * CHUNK_BYTES], "the rest is discarded"
        assert owner.messages == [Done(ROOT)], "the next frame is still parsed"

    in_loop(scenario)


def test_the_frame_quota_is_per_peer_not_per_connection(
    owner: Owner, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(metering, "FRAMES_BURST", 5.0)
    monkeypatch.setattr(metering, "FRAMES_RATE", 1e-3)

    def scenario() -> None:
        first, transport = owner.connect()
        deliver(first, DONE_FRAME * 5)
        assert transport.reading
        deliver(first, DONE_FRAME * 3)
        assert not transport.reading
        first.connection_lost(None)
        second, again = owner.connect()
        assert again.reading
        deliver(second, DONE_FRAME)
        assert not again.reading, "the debt carries over"

    in_loop(scenario)


def test_reading_resumes_only_after_every_throttle_has_expired(owner: Owner) -> None:
    def scenario() -> None:
        link, transport = owner.connect()
        link.throttle(1000.0)
        link.throttle(2000.0)
        link._resume()
        assert not transport.reading
        link._resume()
        assert transport.reading

    in_loop(scenario)


def test_unexpected_start_frames_count_as_unwanted_bytes(
    owner: Owner, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(metering, "DISCARD_BURST", float(len(START_FRAME)))
    monkeypatch.setattr(metering, "DISCARD_RATE", 1.0)  # no refill during the test
    owner.sink = None

    def scenario() -> None:
        link, transport = owner.connect()
        deliver(link, START_FRAME)
        assert transport.reading
        deliver(link, START_FRAME)
        assert not transport.reading

    in_loop(scenario)
