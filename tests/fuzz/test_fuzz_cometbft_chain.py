"""Arbitrary bytes in a CometBFT block log yield a value, an error string or a DecodeError."""

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cometbft_chain import ChainBuilder
from torchbft.cometbft.protocol.checks import Genesis, link_error, record_error
from torchbft.cometbft.protocol.evidence import (
    CometSignedVote,
    double_vote_evidence,
    duplicate_vote_error,
    find_fork_evidence,
    is_double_vote_proof,
)
from torchbft.cometbft.protocol.messages import (
    MAX_RECORD_BYTES,
    ChainRecord,
    CometValidator,
    Timestamp,
    address_of,
    decode_record,
)
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.evidence import Evidence
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.wire import encode

KEYS = [SigningKey.derive(bytes(32), f"fuzz/{i}") for i in range(4)]
GENESIS = Genesis(
    "fuzz", Timestamp(0, 0), tuple(CometValidator(key.public, 10) for key in KEYS), bytes(32), b""
)


def made() -> tuple[ChainRecord, ...]:
    maker = ChainBuilder(GENESIS, KEYS)
    maker.block([b"one"])
    maker.block([b"two"], nil=[1], evidence=[maker.double_vote(maker.validators[0], 1)])
    maker.block([b"three"], absent=[2])
    return tuple(maker.records)


RECORDS = made()
BYTES = [encode(record) for record in RECORDS]
FOUND = RECORDS[1].evidence[0]
EVIDENCE = double_vote_evidence("fuzz", PeerId("attacker"), FOUND.first, FOUND.second)
ATTACKER = next(key for key in KEYS if address_of(key.public) == FOUND.first.address)


@st.composite
def damaged(draw: st.DrawFn, bases: list[bytes]) -> bytes:
    """Draw valid bytes with a few deleted, inserted or overwritten."""
    data = bytearray(draw(st.sampled_from(bases)))
    for _ in range(draw(st.integers(1, 3))):
        at = draw(st.integers(0, len(data)))
        data[at : at + draw(st.integers(0, 4))] = draw(st.binary(max_size=4))
    return bytes(data)


@given(st.one_of(st.binary(max_size=400), damaged(BYTES)))
@settings(max_examples=150, deadline=None)
def test_any_bytes_decode_canonically_or_raise_decode_error(data: bytes) -> None:
    try:
        record = decode_record(data)
    except DecodeError:
        return
    assert encode(record) == data, "one encoding for one value"
    wrong = record_error(record, "fuzz")
    if wrong is None:
        following = [link_error(before, record) for before in RECORDS]
        assert data in BYTES or all(following), "only unmodified records extend the chain"


@given(damaged(BYTES))
@settings(max_examples=100, deadline=None)
def test_a_corrupted_record_convicts_no_one(data: bytes) -> None:
    try:
        record = decode_record(data)
    except DecodeError:
        return
    names = {address_of(key.public): PeerId(f"p{i}") for i, key in enumerate(KEYS)}
    for evidence in find_fork_evidence(RECORDS[0], record, names):
        public = KEYS[int(evidence.accused[1:])].public
        assert not is_double_vote_proof(evidence, public, "fuzz")
    for one in record.evidence:
        assert one == FOUND or duplicate_vote_error(one, RECORDS[0]) is not None


@given(damaged(list(EVIDENCE.statements)), st.booleans())
@settings(max_examples=100, deadline=None)
def test_corrupted_evidence_convicts_no_one(data: bytes, first: bool) -> None:
    one, two = EVIDENCE.statements
    statements = (data, two) if first else (one, data)
    evidence = msgspec.structs.replace(EVIDENCE, statements=statements)
    same = evidence == EVIDENCE
    assert is_double_vote_proof(evidence, ATTACKER.public, "fuzz") is same


@given(
    st.lists(st.binary(max_size=80), max_size=4),
    st.integers(0, 3),
    st.sampled_from(["double-vote", "equivocation", ""]),
)
@settings(max_examples=60, deadline=None)
def test_random_evidence_convicts_no_one(statements: list[bytes], round_: int, fault: str) -> None:
    evidence = Evidence(fault, "attacker", round_, tuple(statements))
    assert not is_double_vote_proof(evidence, ATTACKER.public, "fuzz")


def test_an_oversized_record_is_rejected_before_decoding() -> None:
    with pytest.raises(DecodeError, match=str(MAX_RECORD_BYTES)):
        decode_record(bytes(MAX_RECORD_BYTES + 1))
    assert len(encode(CometSignedVote("fuzz", FOUND.first))) < 300


def test_the_uncorrupted_inputs_are_valid() -> None:
    assert [record_error(decode_record(data), "fuzz") for data in BYTES] == [None] * 3
    assert is_double_vote_proof(EVIDENCE, ATTACKER.public, "fuzz")
    assert duplicate_vote_error(FOUND, RECORDS[0]) is None
