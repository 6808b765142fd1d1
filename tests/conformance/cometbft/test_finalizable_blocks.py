"""Unusual blocks that CometBFT can finalize are recorded, and their double votes convict."""

import base64
import copy
from typing import Any

import msgspec
import pytest

from checks import raises
from cometbft_chain import ChainBuilder
from torchbft.cometbft.protocol.checks import Genesis, first_block_error, link_error, record_error
from torchbft.cometbft.protocol.evidence import (
    duplicate_vote_error,
    evidence_in,
    is_double_vote_proof,
)
from torchbft.cometbft.protocol.messages import (
    FIRST_SECOND,
    LAST_SECOND,
    AccusedValidator,
    BlockId,
    ChainRecord,
    CometValidator,
    DuplicateVote,
    LightClientAttack,
    Timestamp,
    decode_record,
)
from torchbft.cometbft.rpc.responses import parse_record
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.wire import MAX_ITEM_BYTES, encode

Chain = tuple[ChainRecord, ...]
replace = msgspec.structs.replace


def block_at(recorded: dict[str, Any], height: int) -> Any:
    return copy.deepcopy(recorded["heights"][str(height)]["block"])


@pytest.fixture
def builder() -> ChainBuilder:
    keys = [SigningKey.derive(bytes(32), str(index)) for index in range(4)]
    validators = tuple(CometValidator(key.public, 10) for key in keys)
    made = ChainBuilder(Genesis("chain", Timestamp(1, 0), validators, bytes(32), b""), keys)
    made.block()
    return made


@pytest.mark.parametrize(
    "id_",
    [
        {"hash": "AB" * 32, "parts": {"total": 1, "hash": "CD" * 32}},
        {"hash": "", "parts": {"total": 7, "hash": ""}},
    ],
)
def test_the_unhashed_last_commit_of_the_first_block_is_ignored(
    recorded: dict[str, Any], chain: Chain, genesis: Genesis, id_: object
) -> None:
    block = block_at(recorded, 1)
    block["block"]["last_commit"] |= {"round": 2**31 - 1, "block_id": id_}
    record, _ = parse_record(block, chain[0].commit, chain[0].validators)
    assert record == chain[0]
    assert first_block_error(record, genesis) is None


def test_an_extension_signature_is_read_up_to_the_limit_of_cometbft(
    recorded: dict[str, Any], chain: Chain
) -> None:
    def parse(length: int) -> ChainRecord:
        block = block_at(recorded, 14)
        vote = block["block"]["evidence"]["evidence"][0]["value"]["vote_a"]
        vote["extension_signature"] = base64.b64encode(bytes(length)).decode()
        return parse_record(block, chain[13].commit, chain[13].validators)[0]

    for length in (65, 3309):
        assert parse(length).double_votes[0].first.extension_signature == bytes(length)
    with raises(DecodeError, DecodeError.code):
        parse(3310)


@pytest.mark.parametrize(
    "time", [Timestamp(FIRST_SECOND, 0), Timestamp(LAST_SECOND, 999_999_999), Timestamp(-1, 1)]
)
def test_a_double_vote_with_extreme_fields_is_recorded_and_convicts(
    builder: ChainBuilder, time: Timestamp
) -> None:
    validator, first = builder.validators[0], builder.records[0]
    unsigned = {"index": 2**31 - 1, "extension": bytes(28_000), "extension_signature": bytes(3309)}
    ids = [BlockId(bytes(32), parts, bytes(32)) for parts in (1, 2**32 - 1)]
    one, two = (replace(builder.vote(validator, 1, 2**31 - 1, i, time), **unsigned) for i in ids)
    duplicate = DuplicateVote(one, two, 40, 10, first.header.time)
    record = decode_record(encode(builder.block(evidence=[duplicate])))
    assert record_error(record, "chain") is link_error(first, record) is None
    assert duplicate_vote_error(record.double_votes[0], first) is None
    (evidence,) = evidence_in(record, {validator.address: PeerId("attacker")})
    assert is_double_vote_proof(evidence, validator.public, "chain")
    assert len(encode(evidence)) < MAX_ITEM_BYTES // 2, "fits in a transaction"


def test_a_light_client_attack_is_covered_by_the_evidence_hash(builder: ChainBuilder) -> None:
    validator = builder.validators[0]
    accused = AccusedValidator(validator.public, 10, -(2**63))
    fields = [b"false block", 1, (accused,), 40, Timestamp(1, 0)]
    duplicate = builder.double_vote(validator, 1)
    record = builder.block(evidence=[LightClientAttack(*fields), duplicate])
    assert decode_record(encode(record)) == record
    assert record_error(record, "chain") is None
    assert len(evidence_in(record, {validator.address: PeerId("attacker")})) == 1
    others = [b"other", 2, (replace(accused, priority=0),), 41, Timestamp(1, 1)]
    for index, other in enumerate(others):
        changed = LightClientAttack(*fields[:index], other, *fields[index + 1 :])
        assert record_error(replace(record, evidence=(changed, duplicate)), "chain") is not None
