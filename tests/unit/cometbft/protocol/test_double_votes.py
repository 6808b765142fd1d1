"""CometBFT double votes: which pairs convict, and that honest validators cannot be framed."""

from collections.abc import Callable

import msgspec
import pytest

from cometbft_chain import ChainBuilder
from torchbft.cometbft.protocol.evidence import (
    CometSignedVote,
    are_conflicting,
    double_vote_evidence,
    duplicate_vote_error,
    evidence_in,
    find_fork_evidence,
    is_double_vote_proof,
    votes_of,
)
from torchbft.cometbft.protocol.messages import (
    BlockId,
    CometValidator,
    CometVote,
    DuplicateVote,
    SignedMsgType,
    Timestamp,
)
from torchbft.primitives.evidence import Evidence, Fault
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.wire import MAX_ITEM_BYTES, encode

replace = msgspec.structs.replace
MakeChain = Callable[..., ChainBuilder]
ATTACKER = PeerId("attacker")
TIME = Timestamp(1_700_000_100, 0)
IDS = [BlockId(bytes([k]) * 32, 1, bytes([k]) * 32) for k in range(3)]


@pytest.fixture
def maker(make_chain: MakeChain) -> ChainBuilder:
    made = make_chain(4)
    made.block()
    return made


def vote(maker: ChainBuilder, id_: BlockId | None = IDS[0], **change: object) -> CometVote:
    fields = {"height": 1, "round_": 0, "id_": id_, "time": TIME, "kind": SignedMsgType.PREVOTE}
    return maker.vote(maker.validators[0], **(fields | change))  # type: ignore[arg-type]


def convicts(
    maker: ChainBuilder, one: CometVote, two: CometVote, chain_id: str = "a-chain"
) -> bool:
    evidence = double_vote_evidence(chain_id, ATTACKER, one, two)
    return is_double_vote_proof(evidence, maker.validators[0].public, "a-chain")


def test_votes_for_two_blocks_in_one_slot_convict(maker: ChainBuilder) -> None:
    for kind in SignedMsgType:
        assert convicts(maker, vote(maker, kind=kind), vote(maker, IDS[1], kind=kind))


def test_a_nil_vote_and_a_block_vote_in_one_slot_convict(maker: ChainBuilder) -> None:
    assert convicts(maker, vote(maker), vote(maker, None))


@pytest.mark.parametrize(
    "change",
    [
        {"time": Timestamp(1, 1)},
        {"id_": IDS[1], "round_": 1},
        {"id_": IDS[1], "height": 2},
        {"id_": IDS[1], "kind": SignedMsgType.PRECOMMIT},
    ],
)
def test_votes_that_an_honest_validator_may_sign_do_not_convict(
    maker: ChainBuilder, change: dict[str, object]
) -> None:
    """These are the same vote with a new timestamp, and votes in other slots, including amnesia."""
    assert not convicts(maker, vote(maker), vote(maker, **change))  # type: ignore[arg-type]


def test_an_honest_validator_cannot_be_framed(maker: ChainBuilder) -> None:
    one, two = vote(maker), vote(maker, IDS[1])
    assert convicts(maker, one, two)
    unsigned = replace(two, signature=one.signature)
    assert not convicts(maker, one, unsigned)
    assert not convicts(maker, one, one)
    assert not convicts(maker, one, two, chain_id="b-chain")
    evidence = double_vote_evidence("a-chain", ATTACKER, one, two)
    other = maker.validators[1].public
    assert not is_double_vote_proof(evidence, other, "a-chain"), "another member's key"
    moved = [replace(each, address=maker.validators[1].address) for each in (one, two)]
    assert not is_double_vote_proof(
        double_vote_evidence("a-chain", ATTACKER, *moved), other, "a-chain"
    )
    foreign = [replace(each, address=CometValidator(other, 1).address) for each in (one, two)]
    assert not convicts(maker, *foreign), "validly signed, but under another address"


def test_evidence_has_a_canonical_form(maker: ChainBuilder) -> None:
    one, two = vote(maker), vote(maker, IDS[1])
    padded = replace(two, index=3, extension=b"not signed", extension_signature=bytes(64))
    evidence = double_vote_evidence("a-chain", ATTACKER, one, two)
    assert evidence == double_vote_evidence("a-chain", ATTACKER, padded, one)
    assert (evidence.fault, evidence.accused, evidence.round) == (Fault.DOUBLE_VOTE, ATTACKER, 1)
    assert len(encode(evidence)) < MAX_ITEM_BYTES // 4, "fits in a round statement"
    statements = tuple(encode(CometSignedVote("a-chain", each)) for each in (one, padded))
    loose = replace(evidence, statements=statements)
    public = maker.validators[0].public
    assert is_double_vote_proof(evidence, public, "a-chain")
    assert not is_double_vote_proof(loose, public, "a-chain"), "unsigned fields must be blank"


@pytest.mark.parametrize(
    "change",
    [
        {"fault": Fault.EQUIVOCATION},
        {"round": 2},
        {"statements": ()},
        {"statements": (b"", b"")},
        {"statements": (b"\x92", b"\xff" * 5000)},
    ],
)
def test_malformed_evidence_convicts_no_one(maker: ChainBuilder, change: dict[str, object]) -> None:
    evidence = replace(
        double_vote_evidence("a-chain", ATTACKER, vote(maker), vote(maker, IDS[1])), **change
    )
    assert not is_double_vote_proof(evidence, maker.validators[0].public, "a-chain")


def test_evidence_signatures_are_verified_with_zip215(
    maker: ChainBuilder, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise crafted signatures that CometBFT accepts could not be used as evidence."""
    asked = []
    check = "torchbft.cometbft.protocol.evidence.verify_zip215"
    monkeypatch.setattr(check, lambda *signed: asked.append(signed) or True)
    assert convicts(maker, vote(maker), replace(vote(maker, IDS[1]), signature=bytes(64)))
    assert len(asked) == 2


def test_evidence_in_a_block_converts_to_valid_evidence(maker: ChainBuilder) -> None:
    attacker = maker.validators[2]
    duplicate = maker.double_vote(attacker, 1)
    record = maker.block(evidence=[duplicate])
    assert duplicate_vote_error(duplicate, maker.records[0]) is None
    (evidence,) = evidence_in(record, {attacker.address: ATTACKER})
    assert evidence.accused == ATTACKER
    assert is_double_vote_proof(evidence, attacker.public, "a-chain")
    assert evidence_in(record, {}) == [], "the key belongs to no member"


def test_evidence_with_an_unknown_validator_or_wrong_fields_is_rejected(
    maker: ChainBuilder,
) -> None:
    duplicate = maker.double_vote(maker.validators[2], 1)
    outsider = CometValidator(SigningKey.derive(bytes(32), "outsider").public, 10).address
    first = replace(duplicate.first, address=outsider)
    for other in (
        replace(duplicate, first=first),
        replace(duplicate, first=first, second=replace(duplicate.second, address=outsider)),
        replace(duplicate, power=9),
        replace(duplicate, total_power=39),
        replace(duplicate, time=TIME),
        replace(duplicate, first=replace(duplicate.first, time=TIME)),
    ):
        assert duplicate_vote_error(other, maker.records[0]) is not None


def forked(make_chain: MakeChain, round_: int = 0) -> tuple[ChainBuilder, ChainBuilder]:
    """Return two chains with different blocks at height 1. Validators 1 and 2 sign both."""
    one, two = make_chain(4), make_chain(4)
    one.block([b"a"], absent=[3])
    record = two.block([b"b"], absent=[0])
    header, validators = record.header, record.validators
    commit = two.commit(header, validators, absent=[0], round_=round_)
    two.records[0] = replace(record, commit=commit)
    return one, two


def test_a_fork_convicts_the_validators_that_signed_both_blocks(make_chain: MakeChain) -> None:
    one, two = forked(make_chain)
    names = {v.address: PeerId(f"peer-{i}") for i, v in enumerate(one.validators)}
    found = find_fork_evidence(one.records[0], two.records[0], names)
    assert [evidence.accused for evidence in found] == ["peer-1", "peer-2"]
    for evidence, validator in zip(found, one.validators[1:3], strict=True):
        assert is_double_vote_proof(evidence, validator.public, "a-chain")


def test_a_fork_across_two_rounds_convicts_no_one(make_chain: MakeChain) -> None:
    one, two = forked(make_chain, round_=1)
    names = {v.address: PeerId(f"peer-{i}") for i, v in enumerate(one.validators)}
    assert find_fork_evidence(one.records[0], two.records[0], names) == []


def test_votes_extracted_from_a_commit_keep_their_index_and_block(make_chain: MakeChain) -> None:
    maker = make_chain(4)
    record = maker.block(absent=[1], nil=[2])
    votes = votes_of(record.commit)
    assert [each.index for each in votes] == [0, 2, 3]
    assert [each.block_id is None for each in votes] == [False, True, False]
    assert not are_conflicting(votes[0], votes[1]), "of different validators"
    for each in votes:
        evidence = double_vote_evidence("a-chain", ATTACKER, each, replace(each, block_id=IDS[2]))
        assert isinstance(evidence, Evidence)
        assert not is_double_vote_proof(evidence, record.validators[each.index].public, "a-chain")
    assert isinstance(maker.double_vote(record.validators[0], 1), DuplicateVote)
