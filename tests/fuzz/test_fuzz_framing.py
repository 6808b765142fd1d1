"""Arbitrary bytes, split anywhere, yield frames or one error and use bounded memory."""

from __future__ import annotations

import asyncio
import itertools
import socket
from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from torchbft.net import messages
from torchbft.net.aead import SessionKeys, TrafficKey
from torchbft.net.framing import HEADER, FrameDecoder, frame
from torchbft.net.messages import (
    DATA,
    DONE,
    OFFER,
    REFUSE,
    START,
    WANT,
    Done,
    Offer,
    Refuse,
    Start,
    Want,
)
from torchbft.net.metering import Meter, PeerQuota
from torchbft.net.payloads.buffer_pool import BufferPool
from torchbft.net.payloads.connection import READ_AHEAD_BYTES, FrameBody, PayloadLink, SegmentSink
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.evidence import Fault
from torchbft.primitives.ids import PeerId
from torchbft.primitives.wire import encode

LIMITS = {0: 16, 1: 100, 3: 0}
ROOT = b"r" * 32


def pieces(data: bytes, cuts: list[int]) -> list[bytes]:
    places = sorted({0, len(data), *(cut % (len(data) + 1) for cut in cuts)})
    return [data[a:b] for a, b in itertools.pairwise(places)]


@settings(max_examples=200, deadline=None)
@given(st.binary(max_size=400), st.lists(st.integers(0, 10**6), max_size=8))
def test_any_stream_yields_frames_or_one_error(data: bytes, cuts: list[int]) -> None:
    decoder, frames = FrameDecoder(LIMITS), []
    try:
        for piece in pieces(data, cuts):
            frames += decoder.feed(piece)
            assert len(decoder._pending) <= HEADER.size + max(LIMITS.values())
    except DecodeError:
        return
    assert (
        b"".join(frame(kind, body) for kind, body in frames)
        == data[: len(data) - len(decoder._pending)]
    )


class Transport(asyncio.Transport):
    """Records what is written."""

    def __init__(self, sock: socket.socket) -> None:
        super().__init__({"socket": sock})
        self.written = bytearray()
        self.aborted = False

    def write(self, data: Any) -> None:
        self.written += data

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass

    def abort(self) -> None:
        self.aborted = True

    def is_closing(self) -> bool:
        return self.aborted

    def pause_reading(self) -> None:
        pass

    def resume_reading(self) -> None:
        pass


class Sink(SegmentSink):
    def __init__(self, length: int) -> None:
        self.length, self.offset, self.data = length, 0, b""

    def add_segment(self, link: PayloadLink, body: FrameBody, release: Callable[[], None]) -> None:
        self.offset += body.size
        self.data += body.to_bytes()
        release()


class Owner:
    """A fake link pool that accepts transfers of up to 1 KiB and records what it receives."""

    def __init__(self) -> None:
        self.meter, self.buffers = Meter(), BufferPool()
        self.limits = {**messages.frame_limits(4096), DATA: 1024}
        self.quotas: dict[PeerId, PeerQuota] = {}
        self.messages: list[object] = []
        self.faults: list[tuple[Fault, str]] = []
        self.sink: Sink | None = None

    def add(self, link: PayloadLink) -> None: ...
    def remove(self, link: PayloadLink) -> None: ...

    def on_message(self, link: PayloadLink, message: object) -> None:
        self.messages.append(message)
        if isinstance(message, Start) and message.offset <= message.length <= 1024:
            link.sink = self.sink = Sink(message.length)
            self.sink.offset = message.offset

    def penalize(self, link: PayloadLink, fault: Fault, reason: str) -> None:
        self.faults.append((fault, reason))
        link.abort(reason)


def deliver(data: bytes, cuts: list[int], keys: SessionKeys | None = None) -> Owner:
    """Feed bytes to a payload connection the way a transport would."""

    async def scenario() -> Owner:
        owner = Owner()
        link = PayloadLink(owner, PeerId("peer"), keys)
        near, far = socket.socketpair()
        link.connection_made(Transport(near))
        for piece in pieces(data, cuts):
            view = memoryview(piece)
            while view.nbytes and not link.reason:
                buffer = link.get_buffer(-1)
                assert 0 < len(buffer) <= max(READ_AHEAD_BYTES, *owner.limits.values())
                taken = min(len(buffer), view.nbytes)
                buffer[:taken] = view[:taken]
                link.buffer_updated(taken)
                view = view[taken:]
        link.connection_lost(None)
        near.close()
        far.close()
        return owner

    return asyncio.run(scenario())


MESSAGES = st.one_of(
    st.builds(
        lambda length, round: frame(OFFER, encode(Offer(ROOT, length, round))),
        st.integers(0, 2**62),
        st.integers(0, 2**62),
    ),
    st.builds(lambda at: frame(WANT, encode(Want(ROOT, at))), st.integers(0, 2**62)),
    st.builds(
        lambda length, at, chunks: frame(START, encode(Start(ROOT, length, at, chunks))),
        st.integers(0, 2000),
        st.integers(0, 2000),
        st.binary(max_size=64),
    ),
    st.builds(lambda data: frame(DATA, data), st.binary(min_size=1, max_size=1024)),
    st.just(frame(DONE, encode(Done(ROOT)))),
    st.builds(lambda why: frame(REFUSE, encode(Refuse(ROOT, why))), st.text(max_size=40)),
    st.builds(HEADER.pack, st.integers(0, 255), st.integers(0, 2**32 - 1)),
    st.builds(frame, st.integers(0, 8), st.binary(max_size=80)),
    st.binary(max_size=40),
)


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(st.lists(MESSAGES, max_size=8), st.lists(st.integers(0, 10**6), max_size=8))
def test_a_payload_connection_survives_any_frames(parts: list[bytes], cuts: list[int]) -> None:
    """Messages arrive whole and typed, or the connection ends with one fault."""
    owner = deliver(b"".join(parts), cuts)
    assert len(owner.faults) <= 1
    assert all(isinstance(message, msgspec.Struct) for message in owner.messages)
    if owner.sink is not None:
        assert owner.sink.offset <= owner.sink.length


@settings(max_examples=40, deadline=None)
@given(st.binary(min_size=1, max_size=1024), st.lists(st.integers(0, 10**6), max_size=12))
def test_a_payload_does_not_depend_on_how_the_stream_is_split(data: bytes, cuts: list[int]) -> None:
    start = frame(START, encode(Start(ROOT, len(data), 0, b"")))
    owner = deliver(start + frame(DATA, data) + frame(DONE, encode(Done(ROOT))), cuts)
    assert owner.faults == []
    assert owner.sink is not None
    assert owner.sink.data == data
    assert owner.messages[-1] == Done(ROOT)


@settings(max_examples=100, deadline=None)
@given(st.binary(min_size=64, max_size=400), st.lists(st.integers(0, 10**6), max_size=8))
def test_unauthenticated_bytes_deliver_nothing_and_blame_no_peer(
    data: bytes, cuts: list[int]
) -> None:
    owner = deliver(data, cuts, SessionKeys(TrafficKey(bytes(32)), TrafficKey(bytes(32))))
    assert owner.messages == []
    assert owner.faults == []
