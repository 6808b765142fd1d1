"""A chain recorded from CometBFT verifies, and any modification of it is detected."""

import itertools
from collections.abc import Callable
from random import Random
from typing import Any

import msgspec
import pytest

from torchbft.cometbft.protocol.checks import (
    ExpectedHeader,
    Genesis,
    application_error,
    apply_validator_updates,
    expected_at_start,
    first_block_error,
    genesis_header_error,
    link_error,
    record_error,
)
from torchbft.cometbft.protocol.evidence import duplicate_vote_error
from torchbft.cometbft.protocol.messages import (
    BlockIdFlag,
    ChainRecord,
    Commit,
    CommitSig,
    decode_record,
)
from torchbft.cometbft.rpc.responses import parse_signed_header, parse_time
from torchbft.primitives.abci import ValidatorUpdate
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.wire import encode

Chain = tuple[ChainRecord, ...]
replace = msgspec.structs.replace
CHAIN_ID = "chain-qgplkr"


def chain_error(records: Chain, first: Genesis | None = None) -> str | None:
    """Return the first error in these records, or None."""
    before: ChainRecord | None = None
    for record in records:
        wrong = record_error(record, CHAIN_ID)
        if wrong is None and before is not None:
            wrong = link_error(before, record)
        elif wrong is None and first is not None:
            wrong = first_block_error(record, first)
        if wrong:
            return f"block {record.header.height}: {wrong}"
        before = record
    return None


def edited(chain: Chain, height: int, **fields: Any) -> Chain:
    record = replace(chain[height - 1], **fields)
    return (*chain[: height - 1], record, *chain[height:])


def edited_commit(chain: Chain, height: int, edit: Callable[[list[CommitSig]], None]) -> Chain:
    commit = chain[height - 1].commit
    places = list(commit.signatures)
    edit(places)
    return edited(chain, height, commit=replace(commit, signatures=tuple(places)))


def test_the_recorded_chain_verifies_from_genesis(genesis: Genesis, chain: Chain) -> None:
    assert chain_error(chain, genesis) is None
    assert application_error(chain[0], expected_at_start(genesis)) is None


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"chain_id": "another"}, None),
        ({"time": parse_time("2026-12-01T13:39:27.582747807Z")}, "genesis time"),
        ({"consensus_hash": bytes(32)}, "consensus parameters"),
        ({"app_version": 0}, "application version"),
    ],
)
def test_a_different_genesis_is_rejected(
    genesis: Genesis, chain: Chain, change: dict[str, Any], message: str | None
) -> None:
    given = {name: getattr(genesis, name) for name in Genesis.__slots__} | change
    other = Genesis(**given)
    wrong = (
        first_block_error(chain[0], other) if message else record_error(chain[0], other.chain_id)
    )
    assert wrong is not None
    assert message is None or message in wrong


def test_a_genesis_with_fewer_validators_is_rejected(genesis: Genesis, chain: Chain) -> None:
    given = {name: getattr(genesis, name) for name in Genesis.__slots__}
    other = Genesis(**given | {"validators": genesis.validators[1:]})
    assert "validators" in str(first_block_error(chain[0], other))
    wrong = application_error(chain[0], expected_at_start(other))
    assert "next validators" in str(wrong)


@pytest.mark.parametrize("seed", range(12))
def test_any_flipped_bit_in_a_record_is_detected(chain: Chain, seed: int) -> None:
    """Every byte of a record is covered by a hash or a signature."""
    random = Random(seed)
    for _ in range(24):
        index = random.randrange(1, len(chain))
        record = chain[index]
        data = bytearray(encode(record))
        at, bit = random.randrange(len(data)), random.randrange(8)
        data[at] ^= 1 << bit
        try:
            damaged = decode_record(bytes(data))
        except DecodeError:
            continue
        wrong = chain_error((chain[index - 1], damaged))
        assert wrong is not None, f"block {record.header.height}, byte {at}, bit {bit}"


def test_unmodified_records_survive_a_round_trip(chain: Chain) -> None:
    """Control for the bit flips: the same path accepts unmodified bytes."""
    for record in chain:
        assert record_error(decode_record(encode(record)), CHAIN_ID) is None


def test_a_signature_from_another_height_is_rejected(chain: Chain) -> None:
    older = chain[1].commit.signatures[0]

    def swap(places: list[CommitSig]) -> None:
        places[0] = replace(places[0], signature=older.signature)

    wrong = chain_error(edited_commit(chain, 3, swap))
    assert wrong is not None
    assert wrong.startswith("block 3: invalid signature")


def test_a_commit_from_another_height_is_rejected(chain: Chain) -> None:
    wrong = chain_error(edited(chain, 3, commit=chain[1].commit))
    assert wrong == "block 3: the commit is for height 2"
    lifted = replace(chain[1].commit, height=3)
    assert chain_error(edited(chain, 3, commit=lifted)) == (
        "block 3: the commit is for another block"
    )


def test_swapped_votes_are_rejected(chain: Chain) -> None:
    def swap(places: list[CommitSig]) -> None:
        places[0], places[1] = places[1], places[0]

    assert "is at the index of" in str(chain_error(edited_commit(chain, 4, swap)))


def test_a_commit_with_an_extra_entry_is_rejected(chain: Chain) -> None:
    wrong = chain_error(edited_commit(chain, 4, lambda places: places.append(places[0])))
    assert wrong == "block 4: the commit has 5 entries for 4 validators"


def test_a_replaced_or_reordered_validator_is_rejected(chain: Chain) -> None:
    first, second, *rest = chain[4].validators
    outsider = replace(first, public=bytes(32))
    for validators in ((outsider, second, *rest), (second, first, *rest)):
        wrong = chain_error(edited(chain, 5, validators=validators))
        assert wrong is not None
        assert wrong.startswith("block 5")


@pytest.mark.parametrize("height", [1, 2, 14, 28])
def test_a_missing_block_is_detected_unless_it_is_the_last(chain: Chain, height: int) -> None:
    rest = chain[: height - 1] + chain[height:]
    if height == len(chain):
        assert chain_error(rest) is None, "a clean truncation is undetectable"
    elif height == 1:
        genesis = Genesis("", rest[0].header.time, (), bytes(32), b"")
        assert "not a first block" in str(first_block_error(rest[0], genesis))
    else:
        message = f"block {height + 1}: expected height {height}, got {height + 1}"
        assert chain_error(rest) == message


def test_reordered_transactions_are_rejected(chain: Chain) -> None:
    txs = chain[4].txs
    assert len(set(txs)) == 5
    wrong = chain_error(edited(chain, 5, txs=(txs[1], txs[0], *txs[2:])))
    assert wrong == "block 5: transactions hash does not match the header"


def test_removed_or_modified_evidence_is_rejected(chain: Chain) -> None:
    (evidence,) = chain[13].evidence
    turned = replace(evidence, first=evidence.second, second=evidence.first)
    unsigned = replace(evidence, first=replace(evidence.first, extension=b"x"))
    for other in ((), (turned,), (unsigned,), (evidence, evidence)):
        wrong = chain_error(edited(chain, 14, evidence=other))
        assert wrong == "block 14: evidence hash does not match the header"


def test_every_field_of_duplicate_vote_evidence_is_checked(chain: Chain) -> None:
    (evidence,) = chain[13].evidence
    at = chain[evidence.first.height - 1]
    assert duplicate_vote_error(evidence, at) is None
    assert "conflicting" in str(duplicate_vote_error(evidence, chain[5]))
    for field, value in (("power", 11), ("total_power", 41), ("time", chain[5].header.time)):
        assert "power or time" in str(duplicate_vote_error(replace(evidence, **{field: value}), at))
    forged = replace(evidence, first=replace(evidence.first, time=at.header.time))
    assert duplicate_vote_error(forged, at) == "a vote has an invalid signature"
    same = replace(evidence, second=evidence.first)
    assert "conflicting" in str(duplicate_vote_error(same, at))


def test_a_last_commit_with_a_dropped_vote_is_rejected(chain: Chain) -> None:
    last = chain[9].last_commit
    assert last is not None
    present = next(i for i, one in enumerate(last.signatures) if one.flag == BlockIdFlag.COMMIT)
    places = list(last.signatures)
    places[present] = places[2]
    shorter = replace(last, signatures=tuple(places))
    wrong = chain_error(edited(chain, 10, last_commit=shorter))
    assert wrong == "block 10: last commit hash does not match the header"


def test_a_stale_validator_set_is_rejected(chain: Chain) -> None:
    """The validator set changes at heights 16, 20 and 25."""
    changes = [
        record.header.height
        for before, record in itertools.pairwise(chain)
        if before.header.validators_hash != record.header.validators_hash
    ]
    assert changes == [16, 20, 25]
    for height in changes:
        stale = chain[height - 2].validators
        wrong = chain_error(edited(chain, height, validators=stale))
        assert wrong == f"block {height}: validators hash does not match the header"


def test_validator_updates_reproduce_the_recorded_sets(chain: Chain) -> None:
    raised = next(v for v in chain[19].validators if v.power == 13)
    before = chain[18].validators
    after = apply_validator_updates(before, [ValidatorUpdate(raised.public, 13)])
    assert after == chain[19].validators
    gone = next(v for v in chain[23].validators if v.power == 9)
    assert (
        apply_validator_updates(chain[23].validators, [ValidatorUpdate(gone.public, 0)])
        == chain[24].validators
    )
    announced = chain[18].header
    given = ExpectedHeader(announced.app_hash, announced.last_results_hash, after)
    assert application_error(chain[18], given) is None
    held = ExpectedHeader(announced.app_hash, announced.last_results_hash, before)
    assert "next validators" in str(application_error(chain[18], held))


@pytest.mark.parametrize("field", ["app_hash", "last_results_hash"])
def test_application_and_results_hashes_are_compared(chain: Chain, field: str) -> None:
    header = chain[9].header
    given = ExpectedHeader(header.app_hash, header.last_results_hash, chain[10].validators)
    assert application_error(chain[9], given) is None
    other = replace(chain[9], header=replace(header, **{field: bytes(32)}))
    assert application_error(other, given) is not None


def test_an_absent_vote_must_be_blank(chain: Chain) -> None:
    at = next(
        i for i, one in enumerate(chain[7].commit.signatures) if one.flag == BlockIdFlag.ABSENT
    )

    def mark(places: list[CommitSig]) -> None:
        places[at] = replace(places[at], signature=bytes(64))

    wrong = chain_error(edited_commit(chain, 8, mark))
    assert wrong == "block 8: an absent vote in the commit is not blank"


def test_a_commit_without_entries_is_rejected(chain: Chain) -> None:
    assert isinstance(chain[0].commit, Commit)
    empty = replace(chain[2].commit, signatures=())
    assert chain_error(edited(chain, 3, commit=empty)) == (
        "block 3: the commit has 0 entries for 4 validators"
    )


def test_the_first_two_headers_verify_against_the_genesis_alone(
    recorded: dict[str, Any], chain: Chain
) -> None:
    given, validators = recorded["heights"]["1"]["commit"], chain[0].validators
    header, commit = parse_signed_header(given)
    assert (header, commit) == (chain[0].header, chain[0].commit)
    assert genesis_header_error(header, commit, CHAIN_ID, validators[::-1], 1) is None

    given = recorded["heights"]["2"]["commit"]
    assert genesis_header_error(*parse_signed_header(given), CHAIN_ID, validators, 2) is None
    forged = replace(commit.signatures[0], signature=bytes(64))
    fewer = replace(commit.signatures[0], flag=BlockIdFlag.NIL)
    for wrong in (
        (chain[1].header, chain[1].commit, CHAIN_ID, chain[1].validators),
        (replace(header, app_hash=b"\x01"), commit, CHAIN_ID, validators),
        (header, chain[1].commit, CHAIN_ID, validators),
        (header, commit, "another", validators),
        (header, commit, CHAIN_ID, validators[1:]),
        (
            header,
            replace(commit, signatures=(forged, *commit.signatures[1:])),
            CHAIN_ID,
            validators,
        ),
        (header, replace(commit, signatures=(fewer, *commit.signatures[1:])), CHAIN_ID, validators),
    ):
        assert genesis_header_error(*wrong, 1) is not None
    for nonsense in ({}, {"signed_header": {}}, {"signed_header": {"commit": None}}, 3):
        with pytest.raises(DecodeError):
            parse_signed_header(nonsense)
