"""Any bytes on the signer's socket get a response or drop the connection."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from checks import raises
from comet_run import CHAIN, NAMES, VOTING, proposal, vote
from torchbft.cometbft.framing import DelimitedDecoder, encode_delimited
from torchbft.cometbft.privval.sign_state import SignState
from torchbft.cometbft.privval.signer import (
    MAX_HEIGHT,
    MAX_REQUEST_BYTES,
    PrivvalSigner,
    parse_message,
)
from torchbft.cometbft.proto import privval_pb2 as pb
from torchbft.primitives.errors import DecodeError

KEY = VOTING[NAMES[0]]
GOOD = [message.SerializeToString() for message in (vote(1, 5), vote(2, 5, of=None), proposal(5))]


@pytest.fixture(scope="module")
def signer(tmp_path_factory: pytest.TempPathFactory) -> PrivvalSigner:
    path = tmp_path_factory.mktemp("signer") / "state"
    SignState.create(path, KEY.public, CHAIN)
    return PrivvalSigner(CHAIN, KEY, SignState(path, KEY.public, CHAIN))


def respond(signer: PrivvalSigner, data: bytes) -> pb.Message | None:
    """Return the response, or None if the connection would be dropped."""
    before = signer.state.last.slot
    try:
        answer = signer.answer(parse_message(data))
    except DecodeError:
        assert signer.state.last.slot == before
        return None
    assert signer.state.last.slot >= before
    return answer


@settings(max_examples=150, deadline=None)
@given(data=st.binary(max_size=300))
def test_random_bytes_never_move_the_sign_state_backwards(
    signer: PrivvalSigner, data: bytes
) -> None:
    respond(signer, data)


@settings(max_examples=250, deadline=None)
@given(
    good=st.sampled_from(GOOD),
    at=st.integers(0, 400),
    change=st.binary(min_size=1, max_size=6),
    cut=st.integers(0, 6),
)
def test_corrupted_requests_are_signed_only_if_valid(
    signer: PrivvalSigner, good: bytes, at: int, change: bytes, cut: int
) -> None:
    at %= len(good)
    answer = respond(signer, good[:at] + change + good[at + cut :])
    if answer is None:
        return
    for signed in (answer.signed_vote_response.vote, answer.signed_proposal_response.proposal):
        if signed.signature:
            assert 1 <= signed.height <= MAX_HEIGHT
            assert signed.round >= 0
            assert len(signed.block_id.hash) in (0, 32)


def test_an_oversized_message_is_rejected_before_it_is_read() -> None:
    with pytest.raises(DecodeError, match=str(MAX_REQUEST_BYTES + 1)):
        parse_message(bytes(MAX_REQUEST_BYTES + 1))

    for head, code in (
        (b"\xff\xff\xff\xff\x0f", "varint-too-long"),
        (b"\x81\x80\x01", "message-too-large"),
        (b"\xff" * 9, "varint-too-long"),
    ):
        with raises(DecodeError, code):
            list(DelimitedDecoder(MAX_REQUEST_BYTES).feed(head))


@given(cuts=st.lists(st.integers(1, 60), min_size=1, max_size=9))
def test_requests_may_be_split_anywhere(cuts: list[int]) -> None:
    stream = b"".join(encode_delimited(pb.Message.FromString(good)) for good in GOOD)
    frames, found = DelimitedDecoder(MAX_REQUEST_BYTES), []
    while stream:
        for cut in cuts:
            found += frames.feed(stream[:cut])
            stream = stream[cut:]
    assert found == GOOD
