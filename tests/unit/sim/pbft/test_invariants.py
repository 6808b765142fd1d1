"""Negative controls: each checker reports its own violation and nothing else."""

from msgspec.structs import replace

from pbft_harness import HonestAreNotAccused
from pbft_scripted import ScriptedValidators
from torchbft.primitives.ids import Height, PeerId
from torchbft.primitives.wire import encode
from torchbft.protocols.pbft.certificates import double_vote_evidence
from torchbft.protocols.pbft.messages import BlockBatch, FinalizedBlock, VoteKind, block_digest
from torchbft.protocols.pbft.state import PbftAccusation
from torchbft.protocols.round.ledger.state import RoundMember
from torchbft.sim.pbft.invariants import (
    CertificatesAreValid,
    HeightsInOrder,
    OneApplicationState,
    OneBlockPerHeight,
    OneVotePerSlot,
    try_decode_message,
)

NET = ScriptedValidators()
A, B = PeerId("p1"), PeerId("p2")


def final(tx: bytes = b"1", height: int = 1) -> FinalizedBlock:
    return NET.finalized(replace(NET.block(tx), height=Height(height)))


def test_two_blocks_at_one_height_are_reported() -> None:
    checker = OneBlockPerHeight()
    checker.on_block(A, final(b"1"))
    checker.on_block(B, final(b"1"))
    checker.on_block(A, final(b"2", height=2))
    assert checker.violations == []
    checker.on_block(B, final(b"3", height=2))
    assert checker.violations == ["p2 finalized another block at height 2"]


def test_heights_out_of_order_are_reported() -> None:
    checker = HeightsInOrder()
    for height in (1, 2):
        checker.on_block(A, final(height=height))
    checker.on_start(A)
    for height in (3, 4):
        checker.on_block(A, final(height=height))
    assert checker.violations == []
    checker.on_block(A, final(height=4))
    checker.on_block(A, final(height=6))
    assert checker.violations == ["p1 finalized 4 after 4", "p1 finalized 6 after 4"]


def test_two_votes_in_one_slot_are_reported() -> None:
    checker = OneVotePerSlot()
    checker.on_message(A, NET.vote(A, VoteKind.PREPARE, b"1" * 32))
    checker.on_message(A, NET.vote(A, VoteKind.PREPARE, b"1" * 32))
    checker.on_message(A, NET.vote(A, VoteKind.FINALIZE, b"2" * 32))
    checker.on_message(A, NET.vote(B, VoteKind.PREPARE, b"2" * 32))
    assert checker.violations == []
    checker.on_message(A, NET.vote(A, VoteKind.PREPARE, b"2" * 32))
    assert checker.violations == ["p1 signed twice: PREPARE 1/0"]
    checker.on_message(A, NET.proposal(NET.block(b"1")))
    checker.on_message(A, NET.proposal(NET.block(b"2")))
    assert len(checker.violations) == 2


def test_a_hidden_lock_is_reported() -> None:
    checker = OneVotePerSlot()
    checker.on_message(A, NET.vote(A, VoteKind.FINALIZE, b"d" * 32, view=2))
    prepared = NET.certificate(VoteKind.PREPARE, b"d" * 32, view=2)
    checker.on_message(A, NET.timeout(A, 2, prepared))
    assert checker.violations == []
    checker.on_message(A, NET.timeout(A, 3))
    assert checker.violations == ["p1 hid its certificate of 1/2"]


def test_an_invalid_certificate_is_reported() -> None:
    seats = [RoundMember(name, key.public, 1, True, True) for name, key in sorted(NET.keys.items())]
    checker = CertificatesAreValid(NET.run_id, lambda height: seats)
    good = NET.finalized(NET.block(b"1"))
    checker.on_message(A, BlockBatch(Height(2), (encode(good),)))
    assert checker.violations == []
    digest = block_digest(good.block)
    few = NET.certificate(VoteKind.FINALIZE, digest, signers=["p1", "p2"])
    prepared = NET.certificate(VoteKind.PREPARE, digest)
    for bad in (
        replace(good, certificate=few),
        replace(good, certificate=prepared),
        replace(good, certificate=replace(good.certificate, signers=(1, 1, 1))),
        replace(good, block=NET.block(b"2")),
    ):
        checker.check(A, bad)
    assert checker.violations == ["p1 holds a bad certificate at height 1"] * 4


def test_diverging_application_states_are_reported() -> None:
    checker = OneApplicationState()
    checker.on_state(A, Height(1), b"h" * 32)
    checker.on_state(B, Height(1), b"h" * 32)
    assert checker.violations == []
    checker.on_state(B, Height(1), b"x" * 32)
    assert checker.violations == ["p2 has another state after height 1"]


def test_accusing_an_honest_peer_is_reported() -> None:
    checker = HonestAreNotAccused(frozenset([A]))
    votes = [NET.vote(B, VoteKind.PREPARE, d * 32) for d in (b"1", b"2")]
    checker.on_effect(A, PbftAccusation(double_vote_evidence(NET.run_id, *votes)))
    assert (checker.violations, checker.accused) == ([], {"p2"})
    votes = [NET.vote(A, VoteKind.PREPARE, d * 32) for d in (b"1", b"2")]
    checker.on_effect(B, PbftAccusation(double_vote_evidence(NET.run_id, *votes)))
    assert checker.violations == ["p2 accused p1, which is honest"]


def test_a_malformed_message_decodes_to_none() -> None:
    assert try_decode_message(b"\xc1") is None
    vote = NET.vote(A, VoteKind.PREPARE, b"1" * 32)
    assert try_decode_message(encode(vote)) == vote
