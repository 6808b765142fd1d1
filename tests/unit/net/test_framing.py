"""Frames: decoded whole or not at all, with bounded memory and a frozen encoding."""

from __future__ import annotations

import pytest

from torchbft.net import control, messages
from torchbft.net.control import Hello
from torchbft.net.framing import HEADER, FrameDecoder, OversizedError, frame
from torchbft.net.messages import Done, Offer, Refuse, Start, Want
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.wire import encode

LIMITS = {0: 4, 7: 1000}


def test_a_frame_is_kind_length_and_body() -> None:
    assert frame(7, b"abc") == b"\x07\x00\x00\x00\x03abc"
    assert FrameDecoder(LIMITS).feed(frame(7, b"abc") + frame(0)) == [(7, b"abc"), (0, b"")]


def test_decoding_does_not_depend_on_how_the_stream_is_split() -> None:
    stream = frame(7, b"x" * 300) + frame(0, b"1234") + frame(7)
    expected = [(7, b"x" * 300), (0, b"1234"), (7, b"")]
    for cut in range(len(stream) + 1):
        decoder = FrameDecoder(LIMITS)
        assert decoder.feed(stream[:cut]) + decoder.feed(stream[cut:]) == expected
        assert not decoder._pending
    decoder = FrameDecoder(LIMITS)
    assert [f for byte in stream for f in decoder.feed(bytes([byte]))] == expected


@pytest.mark.parametrize(
    ("header", "error"),
    [
        (HEADER.pack(0, 5), OversizedError),
        (HEADER.pack(7, 2**32 - 1), OversizedError),
        (HEADER.pack(1, 0), DecodeError),
        (HEADER.pack(255, 0), DecodeError),
    ],
)
def test_a_bad_header_is_rejected_before_its_body(header: bytes, error: type[DecodeError]) -> None:
    with pytest.raises(error):
        FrameDecoder(LIMITS).feed(header)


def test_a_bad_frame_is_detected_after_good_ones_in_the_same_read() -> None:
    with pytest.raises(OversizedError, match="5 bytes"):
        FrameDecoder(LIMITS).feed(frame(7, b"good") + HEADER.pack(0, 5))


FROZEN = {
    "hello": (
        lambda: encode(Hello(1, bytes(32), bytes(16), "torchbft 0")),
        "9401c420" + "00" * 32 + "c410" + "00" * 16 + "aa746f7263686266742030",
    ),
    "offer": (lambda: encode(Offer(bytes(32), 300, 2)), "93c420" + "00" * 32 + "cd012c02"),
    "want": (lambda: encode(Want(bytes(32), 65536)), "92c420" + "00" * 32 + "ce00010000"),
    "start": (
        lambda: encode(Start(bytes(32), 1, 0, b"\xaa" * 32)),
        "94c420" + "00" * 32 + "0100c420" + "aa" * 32,
    ),
    "done": (lambda: encode(Done(bytes(32))), "91c420" + "00" * 32),
    "refuse": (lambda: encode(Refuse(bytes(32), "no")), "92c420" + "00" * 32 + "a26e6f"),
}


@pytest.mark.parametrize("name", FROZEN)
def test_message_encodings_are_frozen(name: str) -> None:
    """A different encoding needs a new wire version."""
    make, expected = FROZEN[name]
    assert make().hex() == expected


def test_frame_kinds_are_frozen() -> None:
    kinds = (control.HELLO, control.MESSAGE, control.PING, control.BYE)
    assert kinds == (0, 1, 2, 3)
    named = (messages.OFFER, messages.WANT, messages.START, messages.DATA, messages.DONE)
    assert (*named, messages.REFUSE) == (1, 2, 3, 4, 5, 6)
    assert (HEADER.format, HEADER.size) == (">BI", 5)
