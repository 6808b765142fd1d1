"""Byzantine input to a validator produces evidence or a suspicion, and never an exception."""

import pytest
from msgspec.structs import replace

from pbft_scripted import ScriptedValidators
from torchbft.primitives.evidence import Fault
from torchbft.primitives.ids import Height, View
from torchbft.primitives.keys import SigningKey
from torchbft.protocols.pbft.certificates import is_double_vote_proof
from torchbft.protocols.pbft.messages import (
    NO_DIGEST,
    HeightStatus,
    PreparedRecord,
    Proposal,
    SignerRecord,
    Timeout,
    Vote,
    VoteKind,
    block_digest,
)
from torchbft.protocols.pbft.state import Finalized, PbftAccusation, PbftSuspicion


def accused(net: ScriptedValidators) -> list[str]:
    found = [effect.evidence for effect in net.applied(PbftAccusation)]
    for evidence in found:
        public = net.keys[evidence.accused].public
        assert is_double_vote_proof(evidence, public, net.run_id)
    return [evidence.accused for evidence in found]


def suspected(net: ScriptedValidators) -> list[tuple[str, str]]:
    return [(effect.peer, effect.fault) for effect in net.applied(PbftSuspicion)]


@pytest.mark.parametrize("kind", [VoteKind.PREPARE, VoteKind.FINALIZE])
def test_a_double_vote_is_reported_once(kind: VoteKind) -> None:
    net = ScriptedValidators()
    net.give("p2", net.vote("p2", kind, b"1" * 32))
    assert accused(net) == []
    net.give("p2", net.vote("p2", kind, b"2" * 32))
    assert accused(net) == ["p2"]
    net.give("p2", net.vote("p2", kind, b"3" * 32))
    assert accused(net) == [], "one piece of evidence is enough"


def test_two_proposals_in_one_view_are_evidence() -> None:
    net = ScriptedValidators()
    net.give("p1", net.proposal(net.block(b"1")))
    net.give("p1", net.proposal(net.block(b"2")))
    assert accused(net) == ["p1"]


def test_two_different_timeouts_in_one_view_are_evidence() -> None:
    net = ScriptedValidators()
    prepared = net.certificate(VoteKind.PREPARE, b"d" * 32)
    net.give("p2", net.timeout("p2"))
    net.give("p2", net.timeout("p2", prepared=prepared))
    assert accused(net) == ["p2"]


def test_a_timeout_that_hides_a_lock_is_evidence() -> None:
    net = ScriptedValidators()
    net.give("p2", net.vote("p2", VoteKind.FINALIZE, b"d" * 32))
    net.give("p2", net.timeout("p2", view=1))
    assert accused(net) == ["p2"]
    net = ScriptedValidators()
    net.give("p2", net.timeout("p2", view=0))
    net.give("p2", net.vote("p2", VoteKind.FINALIZE, b"d" * 32))
    assert accused(net) == ["p2"], "in either order"


def test_timeouts_for_ever_higher_views_use_constant_memory() -> None:
    net = ScriptedValidators()
    for view in range(100, 300):
        net.give("p2", net.timeout("p2", view=view))
        unsigned = replace(net.timeout("p3", view=view).vote, signature=bytes(64))
        net.give("p3", Timeout(unsigned, None))
    slots = net.machine._voter.state.votes
    assert [view for kind, view in slots if kind is VoteKind.TIME_OUT] == [299]


def test_a_double_vote_after_the_certificate_is_detected() -> None:
    """Surplus votes are not verified on arrival, so a conflict must verify both signatures."""
    net = ScriptedValidators()
    digest = block_digest(net.block(b"tx"))
    net.give("p1", net.proposal(net.block(b"tx")))
    net.give("p1", net.vote("p1", VoteKind.PREPARE, digest))
    net.give("p2", net.vote("p2", VoteKind.PREPARE, digest))
    assert (VoteKind.PREPARE, 0) in net.machine._voter.state.certified
    net.give("p3", net.vote("p3", VoteKind.PREPARE, digest))
    net.give("p3", net.vote("p3", VoteKind.PREPARE, b"?" * 32))
    assert accused(net) == ["p3"]


def test_an_unsigned_surplus_vote_is_not_evidence() -> None:
    net = ScriptedValidators()
    digest = block_digest(net.block(b"tx"))
    net.give("p1", net.proposal(net.block(b"tx")))
    for name in ("p1", "p2"):
        net.give(name, net.vote(name, VoteKind.PREPARE, digest))
    net.give("p3", replace(net.vote("p3", VoteKind.PREPARE, digest), signature=bytes(64)))
    net.give("p3", net.vote("p3", VoteKind.PREPARE, b"?" * 32))
    assert accused(net) == []


def test_forwarded_proposals_expose_an_equivocating_leader() -> None:
    """p1 proposes A to p0 and B to p2. When p2 votes for B, p0 forwards the proposal of A."""
    left, right = ScriptedValidators(me=0), ScriptedValidators(me=2)
    for_left, for_right = left.proposal(left.block(b"A")), left.proposal(left.block(b"B"))
    left.give("p1", for_left)
    right.give("p1", for_right)
    [vote] = right.voted(VoteKind.PREPARE)
    left.give("p2", vote)
    [(to, shown)] = left.posts()
    assert (to, shown) == ("p2", for_left.vote)
    right.give("p0", shown)
    assert accused(right) == ["p1"]


def test_a_proposal_is_forwarded_even_if_it_arrives_after_the_vote() -> None:
    net = ScriptedValidators()
    net.give("p2", net.vote("p2", VoteKind.PREPARE, b"B" * 32))
    proposal = net.proposal(net.block(b"A"))
    net.give("p1", proposal)
    assert ("p2", proposal.vote) in list(net.posts())
    net.give("p2", net.vote("p2", VoteKind.PREPARE, b"B" * 32))
    assert list(net.posts()) == [], "once per view"


def test_an_invalid_signature_marks_the_sender_as_suspect() -> None:
    net = ScriptedValidators()
    vote = replace(net.vote("p2", VoteKind.PREPARE, b"d" * 32), signature=bytes(64))
    net.give("p2", vote)
    assert suspected(net) == [("p2", Fault.BAD_SIGNATURE)]
    net.give("p2", replace(vote, digest=b"e" * 32))
    assert suspected(net) == [], "reported once"
    net.give("p2", net.vote("p2", VoteKind.PREPARE, b"d" * 32))
    assert net.machine._voter.state.slot(VoteKind.PREPARE, View(0)).keys() == {"p2"}


def test_a_relayed_vote_marks_the_sender_and_not_the_author() -> None:
    net = ScriptedValidators()
    net.give("p2", net.vote("p3", VoteKind.PREPARE, b"d" * 32))
    assert suspected(net) == [("p2", Fault.BAD_SIGNATURE)]
    net.give("p3", net.vote("p3", VoteKind.PREPARE, b"e" * 32))
    assert accused(net) == [], "a replayed vote frames nobody"


def test_one_validators_key_cannot_sign_for_another() -> None:
    net = ScriptedValidators()
    net.keys["p3"] = net.keys["p2"]
    net.give("p3", net.vote("p3", VoteKind.PREPARE, b"d" * 32))
    assert suspected(net) == [("p3", Fault.BAD_SIGNATURE)]


def test_a_vote_from_another_run_is_rejected() -> None:
    net, other = ScriptedValidators(), ScriptedValidators()
    other.run_id = bytes(32)
    net.give("p2", other.vote("p2", VoteKind.PREPARE, b"d" * 32))
    assert suspected(net) == [("p2", Fault.BAD_SIGNATURE)]


def test_a_vote_from_a_non_validator_is_ignored() -> None:
    net = ScriptedValidators()
    net.keys["outsider"] = SigningKey.derive(bytes(32), "outsider")
    net.give("outsider", net.vote("outsider", VoteKind.PREPARE, b"d" * 32))
    assert net.effects == []
    assert net.machine._voter.state.votes == {}


MALFORMED = "malformed-message"


@pytest.mark.parametrize(
    ("make", "fault"),
    [
        (lambda t: t.vote("p2", VoteKind.TIME_OUT), MALFORMED),
        (lambda t: t.vote("p2", VoteKind.PREPARE, b"d" * 32, high=1), MALFORMED),
        (lambda t: Timeout(t.vote("p2", VoteKind.PREPARE, b"d" * 32), None), MALFORMED),
        (lambda t: Timeout(t.vote("p2", VoteKind.TIME_OUT, b"d" * 32), None), MALFORMED),
        (lambda t: Timeout(t.vote("p2", VoteKind.TIME_OUT, high=1), None), "bad-time-out"),
        (lambda t: SignerRecord(bytes(32), bytes(32)), MALFORMED),
        (lambda t: PreparedRecord(t.certificate(VoteKind.PREPARE, b"d" * 32)), MALFORMED),
        (lambda t: t.proposal(t.block(b"1")), "bad-proposal"),
    ],
)
def test_malformed_messages_are_dropped(make, fault: str) -> None:
    net = ScriptedValidators()
    net.give("p2", make(net))
    assert suspected(net) == [("p2", fault)]
    assert not any(net.machine._voter.state.votes.values())


def test_a_timeout_with_an_invalid_lock_is_dropped() -> None:
    net = ScriptedValidators()
    prepared = net.certificate(VoteKind.PREPARE, b"d" * 32, view=3)
    few = net.certificate(VoteKind.PREPARE, b"d" * 32, signers=["p1"])
    final = net.certificate(VoteKind.FINALIZE, b"d" * 32)
    for bad in (prepared, few, final, replace(few, height=Height(2))):
        vote = net.vote("p2", VoteKind.TIME_OUT, high=bad.view + 1)
        net = ScriptedValidators()
        net.give("p2", Timeout(vote, bad))
        assert suspected(net) == [("p2", "bad-time-out")]
        assert net.machine._voter.state.signed.high is None


def test_an_invalid_timeout_certificate_does_not_change_the_view() -> None:
    net = ScriptedValidators()
    good = net.timeouts(0)
    wrong = [
        replace(good, signers=good.signers[:2]),
        replace(good, highs=(View(1), *good.highs[1:])),
        replace(good, view=View(5)),
        replace(good, signers=(1, 1, 2)),
        replace(good, signers=(1, 2, 127)),
        replace(good, signatures=(bytes(64),) * 3),
        replace(good, prepared=net.certificate(VoteKind.PREPARE, b"d" * 32, view=7)),
    ]
    for certificate in wrong:
        net = ScriptedValidators()
        net.give("p2", certificate)
        assert net.machine.view == 0
        assert suspected(net) == [("p2", "bad-certificate")]
    net.give("p2", good)
    assert net.machine.view == 1


def test_a_proposal_with_timeouts_from_another_height_is_rejected() -> None:
    net = ScriptedValidators()
    block = net.block(b"tx", view=1)
    other = replace(net.timeouts(0), height=Height(2))
    net.give(net.leader(1), net.proposal(block, view=1, justification=other))
    assert net.voted(VoteKind.PREPARE) == []


def test_garbage_bytes_only_mark_the_sender_as_suspect() -> None:
    net = ScriptedValidators()
    for noise in (b"", b"\x00", b"\xc1" * 50, b"\xff" * 5_000_000):
        net.give_bytes("p2", noise)
        assert net.machine.height == 1
    assert net.machine._out._suspected == {("p2", MALFORMED)}


def test_huge_heights_and_views_use_bounded_memory() -> None:
    top = 2**62
    net = ScriptedValidators()
    net.give("p2", HeightStatus(Height(top)))
    net.give("p2", net.vote("p2", VoteKind.PREPARE, b"d" * 32, height=top))
    net.give("p2", net.vote("p2", VoteKind.PREPARE, b"d" * 32, view=top))
    net.give("p2", net.timeout("p2", view=top - 1))
    net.give("p3", HeightStatus(Height(top)))
    assert net.machine.view == 0
    net.wait(30)
    assert len(net.machine._voter.state.votes) <= 2


def test_a_block_is_finalized_despite_conflicting_votes() -> None:
    net = ScriptedValidators()
    block = net.block(b"tx")
    net.give("p3", net.vote("p3", VoteKind.PREPARE, b"x" * 32))
    net.give("p3", net.vote("p3", VoteKind.FINALIZE, b"x" * 32))
    net.give("p1", net.proposal(block))
    for kind in (VoteKind.PREPARE, VoteKind.FINALIZE):
        for name in ("p1", "p2"):
            net.give(name, net.vote(name, kind, block_digest(block)))
    assert [f.block for f in net.applied(Finalized)] == [block]


def test_a_leaders_bare_vote_is_not_a_proposal() -> None:
    net = ScriptedValidators()
    block = net.block(b"tx")
    vote = net.vote("p1", VoteKind.PROPOSE, block_digest(block))
    net.give("p1", vote)
    net.give("p2", vote)
    assert net.effects == []
    net.give("p1", Proposal(vote, block, None))
    assert len(net.voted(VoteKind.PREPARE)) == 1


def test_votes_for_the_zero_digest_finalize_nothing() -> None:
    net = ScriptedValidators()
    for name in net.others:
        net.give(name, net.vote(name, VoteKind.PREPARE, NO_DIGEST))
    for name in net.others:
        net.give(name, net.vote(name, VoteKind.FINALIZE, NO_DIGEST))
    assert net.applied(Finalized) == []
    assert net.machine.height == 1
    assert isinstance(net.vote("p1", VoteKind.PREPARE), Vote)
