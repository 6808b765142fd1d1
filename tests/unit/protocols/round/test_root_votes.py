"""The tally of root votes and the certificate that it yields."""

from round_world import World
from torchbft.protocols.round.ledger import messages as m
from torchbft.protocols.round.ledger.validation import tx_error
from torchbft.protocols.round.roles.roots import RootVotes


def votes_for(world: World, roots: dict[str, bytes]) -> RootVotes:
    votes = RootVotes(world.state.unsigned_round)
    for name, root in roots.items():
        assert votes.add(m.parse(world.root_vote(name, 0, root))) is None
    return votes


def decided_round(n: int = 4) -> World:
    world = World(n).start()
    world.play_round(0)
    return world


def test_a_quorum_of_equal_votes_yields_a_valid_certificate() -> None:
    world = decided_round(7)
    roots = dict.fromkeys(world.names[:4], b"A" * 32) | {"peer-6": b"B" * 32}
    votes = votes_for(world, roots)
    assert votes.agreed() is None
    assert votes.is_quorum_possible()
    votes.add(m.parse(world.root_vote("peer-5", 0, b"A" * 32)))
    assert votes.agreed() == b"A" * 32
    certificate = m.RootCertificate(
        *world.head("peer-0", 0), b"A" * 32, *votes.signatures(b"A" * 32)
    )
    assert tx_error(world.sign(certificate), world.state) is None
    assert len(certificate.signatures) == 5 * 64, "a quorum and no more"
    assert votes.missing() == ("peer-4",)


def test_only_a_validators_first_vote_counts() -> None:
    world = decided_round()
    votes = votes_for(world, {"peer-0": b"A" * 32})
    for root in (b"A" * 32, b"B" * 32):
        for _ in range(3):
            votes.add(m.parse(world.root_vote("peer-0", 0, root)))
    assert votes.by_root() == {b"A" * 32: ("peer-0",)}


def test_votes_for_other_rounds_and_by_non_members_do_not_count() -> None:
    world = decided_round()
    votes = votes_for(world, {})
    votes.add(m.parse(world.root_vote("peer-0", 1)))
    assert votes.add(m.parse(world.commit("peer-0", 0))) == "not a validator's root vote"
    outsider = m.RootVote(*world.head("outsider", 0), b"A" * 32)
    assert votes.add(m.parse(world.sign(outsider, by="peer-0"))) == "not a validator's root vote"
    forged = m.RootVote(*world.head("peer-1", 0), b"A" * 32)
    reason = votes.add(m.parse(world.sign(forged, by="peer-0")))
    assert "signature" in reason
    assert votes.by_root() == {}


def test_a_split_vote_is_detected_and_described() -> None:
    world = decided_round()
    votes = votes_for(world, {"peer-0": b"A" * 32, "peer-1": b"B" * 32})
    assert votes.is_quorum_possible(), "one of the four may be Byzantine"
    votes = votes_for(world, {"peer-0": b"A" * 32, "peer-1": b"B" * 32, "peer-2": b"C" * 32})
    assert not votes.is_quorum_possible()
    message = votes.describe_split()
    for signer in ("414141414141 by peer-0", "424242424242 by peer-1", "434343434343 by peer-2"):
        assert signer in message
    assert "peer-3" in message
    assert "torch.manual_seed" in message, "in round 0 the initial models probably differ"
