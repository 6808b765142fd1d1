"""Verification of commits, headers and validator sets on generated chains."""

from collections.abc import Callable
from random import Random

import msgspec
import pytest

from cometbft_chain import ChainBuilder
from torchbft.cometbft.protocol.checks import (
    Genesis,
    application_error,
    apply_validator_updates,
    expected_after,
    expected_at_start,
    first_block_error,
    link_error,
    median_times,
    record_error,
    sort_validators,
)
from torchbft.cometbft.protocol.messages import (
    BlockId,
    BlockIdFlag,
    ChainRecord,
    CometValidator,
    Commit,
    CommitSig,
    Timestamp,
)
from torchbft.primitives.abci import FinalizeResult, TxResult, ValidatorUpdate
from torchbft.primitives.errors import MisuseError

replace = msgspec.structs.replace
MakeChain = Callable[..., ChainBuilder]


def newest_error(maker: ChainBuilder) -> str | None:
    """Return why the newest record is invalid or does not extend the chain, or None."""
    record = maker.records[-1]
    wrong = record_error(record, maker.genesis.chain_id)
    if wrong or len(maker.records) == 1:
        return wrong or first_block_error(record, maker.genesis)
    return link_error(maker.records[-2], record)


@pytest.mark.parametrize(
    ("members", "absent", "good"),
    [
        (6, 2, False),  # exactly two thirds
        (6, 1, True),
        (4, 1, True),
        (4, 2, False),
        (3, 1, False),  # exactly two thirds
        (3, 0, True),
        (7, 2, True),
        (7, 3, False),
        (1, 0, True),
    ],
)
def test_a_commit_needs_more_than_two_thirds(
    make_chain: MakeChain, members: int, absent: int, good: bool
) -> None:
    maker = make_chain(members)
    maker.block(absent=range(absent))
    wrong = newest_error(maker)
    assert (wrong is None) is good
    if not good:
        assert "quorum" in str(wrong)


def test_nil_votes_do_not_count_towards_the_quorum(make_chain: MakeChain) -> None:
    maker = make_chain(4)
    maker.block(nil=[0])
    assert newest_error(maker) is None, "a nil vote in addition to a quorum is valid"
    maker.block(nil=[0, 1])
    assert "power 20, but a quorum is 27" in str(newest_error(maker))


def test_the_quorum_is_counted_in_voting_power(make_chain: MakeChain) -> None:
    maker = make_chain(4)
    big = maker.validators[0]
    maker.expect(
        next_validators=apply_validator_updates(
            maker.validators, [ValidatorUpdate(big.public, 100)]
        )
    )
    maker.block()
    maker.block(absent=[1, 2, 3])
    assert "power 100" not in str(newest_error(maker)), "100 of 130 is more than two thirds"
    maker.block(absent=[0])
    assert "power 30, but a quorum is 87" in str(newest_error(maker))


def falsified(commit: Commit, place: int) -> Commit:
    places = list(commit.signatures)
    data = bytearray(places[place].signature)
    data[5] ^= 1
    places[place] = replace(places[place], signature=bytes(data))
    return replace(commit, signatures=tuple(places))


@pytest.mark.parametrize("nil", [(), (3,)])
def test_an_invalid_surplus_signature_is_rejected(
    make_chain: MakeChain, nil: tuple[int, ...]
) -> None:
    """CometBFT's light client would miss it: it stops at two thirds and skips nil votes."""
    maker = make_chain(4)
    record = maker.block(nil=nil)
    false = replace(record, commit=falsified(record.commit, 3))
    wrong = record_error(false, "a-chain")
    assert wrong == f"invalid signature from {maker.validators[3].address.hex()}"


def test_a_nil_vote_relabelled_as_a_commit_vote_is_rejected(make_chain: MakeChain) -> None:
    maker = make_chain(4)
    record = maker.block(nil=[2])
    places = [replace(one, flag=BlockIdFlag.COMMIT) for one in record.commit.signatures]
    lifted = replace(record, commit=replace(record.commit, signatures=tuple(places)))
    assert "invalid signature" in str(record_error(lifted, "a-chain"))


def test_a_last_commit_with_an_invalid_signature_is_rejected(make_chain: MakeChain) -> None:
    """The header's hash of the last commit matches, so only ``link_error`` can detect it."""
    maker = make_chain(4)
    maker.block()
    seen = maker.records[0]
    maker.records[0] = replace(seen, commit=falsified(seen.commit, 1))
    maker.block()
    maker.records[0] = seen
    assert [record_error(record, "a-chain") for record in maker.records] == [None, None]
    assert str(newest_error(maker)).startswith("last commit: invalid signature")


def test_a_last_commit_for_another_block_is_rejected(make_chain: MakeChain) -> None:
    maker, other = make_chain(4), make_chain(4)
    maker.block([b"a"])
    other.block([b"b"])
    other.block()
    assert link_error(maker.records[0], other.records[1]) is not None


def test_heights_are_consecutive_and_times_are_medians(make_chain: MakeChain) -> None:
    maker = make_chain(4)
    for _ in range(3):
        maker.block()
        assert newest_error(maker) is None
    assert "expected height 2" in str(link_error(maker.records[0], maker.records[2]))
    late = Timestamp(maker.records[2].header.time.seconds + 9, 0)
    maker.block(time=late)
    assert "median" in str(newest_error(maker))
    maker.records.pop()
    maker.block(time=maker.records[-1].header.time)
    assert "not after" in str(newest_error(maker))


@pytest.mark.parametrize(
    ("fields", "expected_text"),
    [
        ({"chain_id": "b-chain"}, "'b-chain'"),
        ({"block_version": 12}, "block version 12"),
        ({"proposer": bytes(20)}, "proposer"),
        ({"data_hash": bytes(32)}, "transactions hash"),
        ({"validators_hash": bytes(32)}, "validators hash"),
        ({"evidence_hash": bytes(32)}, "evidence hash"),
        ({"last_commit_hash": bytes(32)}, "last commit hash"),
        ({"last_block_id": BlockId(bytes(32), 1, bytes(32))}, "last_block_id"),
        ({"app_version": 7}, "the application version or the consensus parameters changed"),
        ({"consensus_hash": bytes(32)}, "the application version or the consensus parameters"),
        ({"height": 9}, "expected height 2"),
    ],
)
def test_an_invalid_header_is_rejected_even_if_a_quorum_signed_it(
    make_chain: MakeChain, fields: dict[str, object], expected_text: str
) -> None:
    maker = make_chain(4)
    maker.block()
    maker.block(**fields)
    assert expected_text in str(newest_error(maker))


def test_an_unannounced_validator_set_is_rejected(make_chain: MakeChain) -> None:
    """Outsiders sign a self-consistent block, which only the previous block exposes."""
    maker, outsiders = make_chain(4), make_chain(7)
    maker.block()
    outsiders.block()
    outsiders.records[0] = maker.records[0]
    record = outsiders.block(time=median_times(maker.records[0].commit, maker.validators)[0])
    assert record_error(record, "a-chain") is None
    wrong = link_error(maker.records[0], record)
    assert "previous block announced" in str(wrong)


def test_an_invalid_validator_set_is_rejected(make_chain: MakeChain) -> None:
    maker = make_chain(4)
    record = maker.block()
    first, second, *rest = record.validators
    for validators, expected_text in (
        ((second, first, *rest), "not sorted"),
        ((first, first, *rest), "share a key"),
        (tuple(replace(v, power=2**60) for v in record.validators), "total voting power"),
    ):
        assert expected_text in str(record_error(replace(record, validators=validators), "a-chain"))


def test_validators_sort_by_power_then_address() -> None:
    random = Random(3)
    made = [CometValidator(random.randbytes(32), random.choice([1, 2, 3])) for _ in range(20)]
    ordered = sort_validators(made)
    assert [v.power for v in ordered] == sorted((v.power for v in made), reverse=True)
    threes = [v.address for v in ordered if v.power == 3]
    assert threes == sorted(threes)
    assert set(ordered) == set(made)


@pytest.mark.parametrize(
    ("powers", "medians"),
    [
        ((10, 10, 10, 10), (2, 1)),
        ((10, 10, 10), (1, 1)),
        ((1, 1, 1), (1, 0)),
        ((50, 10, 10), (0, 0)),
        ((10,), (0, 0)),
    ],
)
def test_the_median_time_is_weighted_and_rounded_as_in_cometbft(
    powers: tuple[int, ...], medians: tuple[int, int]
) -> None:
    """With power 1 each, the older rule picks the earliest of three."""
    validators = [CometValidator(bytes([i]) * 32, power) for i, power in enumerate(powers)]
    places = tuple(
        CommitSig(BlockIdFlag.COMMIT, v.address, Timestamp(i, 0), b"")
        for i, v in enumerate(validators)
    )
    commit = Commit(1, 0, BlockId(bytes(32), 1, bytes(32)), places)
    assert median_times(commit, validators) == tuple(Timestamp(x, 0) for x in medians)
    nobody = tuple(replace(one, flag=BlockIdFlag.NIL) for one in places)
    with pytest.raises(MisuseError):
        median_times(replace(commit, signatures=nobody), validators)


def test_updates_are_announced_after_one_block_and_take_effect_after_two(
    make_chain: MakeChain,
) -> None:
    maker = make_chain(4)
    gone = maker.validators[0]
    expected = expected_at_start(maker.genesis)
    records: list[ChainRecord] = []
    for height in range(1, 5):
        maker.expected = expected
        records.append(maker.block([bytes([height])]))
        assert application_error(records[-1], expected) is None
        assert newest_error(maker) is None
        updates = (ValidatorUpdate(gone.public, 0),) if height == 1 else ()
        result = FinalizeResult((TxResult(data=b"digest"),), b"hash%d" % height, updates)
        expected = expected_after(expected, result)
    assert [gone in record.validators for record in records] == [True, True, False, False]
    assert records[1].header.next_validators_hash == records[2].header.validators_hash


def test_the_first_block_must_match_the_genesis(make_chain: MakeChain) -> None:
    maker = make_chain(4)
    maker.block()
    later = maker.block()
    assert "block 2" in str(first_block_error(later, maker.genesis))
    other = Genesis("a-chain", Timestamp(1, 0), maker.genesis.validators, bytes(32), b"")
    assert "genesis time" in str(first_block_error(maker.records[0], other))
