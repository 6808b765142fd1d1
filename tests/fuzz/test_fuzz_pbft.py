"""No bytes, numbers or indices from a peer can crash a validator or corrupt its state."""

from random import Random

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pbft_scripted import ScriptedValidators
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.evidence import Evidence
from torchbft.primitives.ids import Height
from torchbft.primitives.wire import encode
from torchbft.protocols.pbft.certificates import (
    double_vote_evidence,
    finalized_block_error,
    is_double_vote_proof,
)
from torchbft.protocols.pbft.messages import (
    BlockBatch,
    BlockRequest,
    BlockResponse,
    HeightStatus,
    PreparedRecord,
    SignerRecord,
    VoteKind,
    block_digest,
    decode_finalized,
    decode_message,
    decode_vote_record,
)
from torchbft.protocols.pbft.state import Finalized, PbftAccusation

NET = ScriptedValidators()
BLOCK = NET.block(b"tx", b"another")
DIGEST = block_digest(BLOCK)
PREPARED = NET.certificate(VoteKind.PREPARE, DIGEST)
FINALIZED = NET.finalized(BLOCK)
MESSAGES = [
    NET.vote("p1", VoteKind.PREPARE, DIGEST),
    NET.vote("p2", VoteKind.FINALIZE, DIGEST),
    NET.proposal(BLOCK),
    NET.proposal(BLOCK, view=1, justification=NET.timeouts(0, PREPARED)),
    NET.timeout("p2"),
    NET.timeout("p3", 2, PREPARED),
    NET.timeouts(3, PREPARED),
    HeightStatus(Height(5)),
    BlockRequest(Height(1), DIGEST),
    BlockResponse(BLOCK),
    BlockBatch(Height(2), (encode(FINALIZED),)),
]
DECODERS = [decode_message, decode_vote_record, decode_finalized]
HOSTILE = [
    0,
    1,
    2,
    3,
    4,
    126,
    127,
    128,
    255,
    2**31,
    2**62 - 1,
    2**62,
    2**63,
    2**64 - 1,
    -1,
    -(2**63),
]


@pytest.mark.parametrize("decoder", DECODERS)
@settings(max_examples=300)
@given(data=st.binary(max_size=400))
def test_any_bytes_decode_canonically_or_raise_decode_error(decoder, data: bytes) -> None:
    try:
        value = decoder(data)
    except DecodeError:
        return
    assert encode(value) == data


@pytest.mark.parametrize("message", MESSAGES, ids=lambda m: type(m).__name__)
def test_truncated_or_padded_messages_are_rejected(message) -> None:
    data = encode(message)
    assert decode_message(data) == message
    for end in range(len(data)):
        with pytest.raises(DecodeError):
            decode_message(data[:end])
    with pytest.raises(DecodeError):
        decode_message(data + b"\x00")


def places(value, path=()):
    """Yield the path of every integer, string and list in a decoded MessagePack value."""
    if isinstance(value, list):
        yield path
        for i, item in enumerate(value):
            yield from places(item, (*path, i))
    elif isinstance(value, int | bytes | str):
        yield path


def changed(value, path, new):
    if not path:
        return new
    copy = list(value)
    copy[path[0]] = changed(copy[path[0]], path[1:], new)
    return copy


def variants(data: bytes):
    """Yield the message with each integer set to each extreme, and each sequence mutated."""
    tree = msgspec.msgpack.decode(data)
    for path in places(tree):
        at = tree
        for index in path:
            at = at[index]
        if isinstance(at, int) and not isinstance(at, bool):
            mutated = [n for n in HOSTILE if n != at]
        elif isinstance(at, bytes):
            mutated = [b"", at[:-1], at + b"\x00", bytes(len(at)), at[::-1]]
        elif isinstance(at, str):
            mutated = ["", "p0", "p2", "P2", "x" * 33, "p2\n", at + "-"]
        else:
            mutated = [[], at[:-1], at + at[-1:], at[::-1], at * 50, None]
        for new in mutated:
            if new != at:
                yield msgspec.msgpack.encode(changed(tree, path, new))


def is_unharmed(net: ScriptedValidators) -> bool:
    """Return whether all finalized blocks are valid, no one was accused, and memory is bounded."""
    for finalized in net.applied(Finalized):
        record = decode_finalized(net.records["blocks"][finalized.height - 1])
        if finalized_block_error(record, net.validators, net.run_id) is not None:
            return False
    state = net.machine._voter.state
    held = sum(len(votes) for votes in state.votes.values())
    return not net.applied(PbftAccusation) and held <= 40 and len(state.bodies) <= 64


@pytest.mark.parametrize("message", MESSAGES, ids=lambda m: type(m).__name__)
def test_mutating_any_field_of_a_message_is_harmless(message) -> None:
    net = ScriptedValidators()
    net.give("p1", NET.proposal(BLOCK))
    for data in variants(encode(message)):
        for sender in ("p1", "p2"):
            net.give_bytes(sender, data)
            assert is_unharmed(net)
    net.wait(1.0)
    assert net.machine.height <= 2


def test_many_mutations_pass_the_decoder() -> None:
    """Control: the mutations also exercise the checks that come after decoding."""
    formed = 0
    for message in MESSAGES:
        for data in variants(encode(message)):
            try:
                decode_message(data)
                formed += 1
            except DecodeError:
                pass
    assert formed > 200


def test_random_bit_flips_are_harmless() -> None:
    random, net = Random(5), ScriptedValidators()
    net.give("p1", NET.proposal(BLOCK))
    for _ in range(1500):
        data = bytearray(encode(random.choice(MESSAGES)))
        for _ in range(random.randint(1, 3)):
            data[random.randrange(len(data))] ^= 1 << random.randrange(8)
        net.give_bytes(random.choice(net.others), bytes(data))
        assert is_unharmed(net)


def test_any_message_from_any_sender_in_any_order_is_harmless() -> None:
    random = Random(6)
    for _ in range(40):
        net = ScriptedValidators()
        for _ in range(40):
            net.give(random.choice([*net.others, "outsider"]), random.choice(MESSAGES))
            assert is_unharmed(net)


def test_mutated_log_records_are_rejected_or_canonical() -> None:
    for record in (
        SignerRecord(NET.run_id, NET.keys["p0"].public),
        PreparedRecord(PREPARED),
        MESSAGES[3],
        MESSAGES[5],
    ):
        for data in variants(encode(record)):
            try:
                decode_vote_record(data)
            except DecodeError:
                continue
            assert encode(decode_vote_record(data)) == data


def test_mutated_evidence_convicts_no_one() -> None:
    votes = [NET.vote("p2", VoteKind.PREPARE, d * 32) for d in (b"1", b"2")]
    good = double_vote_evidence(NET.run_id, *votes)
    public = NET.keys["p2"].public
    assert is_double_vote_proof(good, public)
    for index in (0, 1):
        for data in variants(good.statements[index]):
            statements = [*good.statements]
            statements[index] = data
            mutated = Evidence(good.fault, good.accused, good.round, tuple(statements))
            assert not is_double_vote_proof(mutated, public)
