"""Offline checks of validator sets, certificates and evidence."""

import pytest
from msgspec.structs import replace

from checks import raises
from pbft_scripted import ScriptedValidators
from torchbft.primitives.abci import ValidatorUpdate
from torchbft.primitives.errors import DecodeError, PreconditionError
from torchbft.primitives.evidence import BANNING_FAULTS, Evidence
from torchbft.primitives.ids import Height, PeerId, View
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.wire import encode
from torchbft.protocols.pbft.certificates import (
    Validator,
    ValidatorSet,
    certificate_error,
    double_vote_evidence,
    finalized_block_error,
    find_fork_evidence,
    is_double_vote_proof,
    make_certificate,
    make_timeout_certificate,
    timeout_certificate_error,
)
from torchbft.protocols.pbft.messages import (
    NO_DIGEST,
    SignedVote,
    VoteKind,
    block_digest,
    decode_finalized,
    vote_is_signed,
)


@pytest.fixture
def net() -> ScriptedValidators:
    return ScriptedValidators(7)


def key(name: str) -> SigningKey:
    return SigningKey.derive(bytes(32), name)


def validator(name: str, power: int = 1) -> Validator:
    return Validator(PeerId(name), key(name).public, power)


# -- sets


def test_a_set_is_sorted_by_name_and_its_digest_covers_power() -> None:
    one = ValidatorSet([validator("b"), validator("a", 3), validator("c")])
    two = ValidatorSet([validator("c"), validator("b"), validator("a", 3)])
    assert one.names == two.names == ("a", "b", "c")
    assert one.digest == two.digest
    assert one.digest != ValidatorSet([validator("a"), validator("b"), validator("c")]).digest


def test_fault_bounds_are_counted_in_voting_power() -> None:
    members = ValidatorSet([validator("a", 4), validator("b", 2), validator("c", 1)])
    assert (members.faults.n, members.faults.f, members.faults.quorum) == (7, 2, 5)
    assert members.power_of(["a", "c", "outsider"]) == 5


@pytest.mark.parametrize(
    "members",
    [
        [validator("a"), validator("a")],
        [validator("a"), Validator(PeerId("b"), key("a").public)],
        [validator("a", 0)],
        [validator(f"v{i}") for i in range(129)],
    ],
)
def test_invalid_validator_sets_are_rejected(members: list[Validator]) -> None:
    with raises(PreconditionError, "invalid-validator-set"):
        ValidatorSet(members)


def test_an_empty_validator_set_is_rejected() -> None:
    with pytest.raises(PreconditionError):
        ValidatorSet([])


def test_updates_add_change_and_remove_validators() -> None:
    members = ValidatorSet([validator("a"), validator("b"), validator("c")])
    updates = [
        ValidatorUpdate(key("a").public, 0),
        ValidatorUpdate(key("b").public, 5),
        ValidatorUpdate(key("d").public, 2),
        ValidatorUpdate(key("e").public, 1),
    ]
    after = members.updated(updates, {key("d").public: PeerId("d")})
    unnamed = PeerId("key-" + key("e").public.hex()[:28])
    assert after.powers == {"b": 5, "c": 1, "d": 2, unnamed: 1}
    assert members.updated([], {}) is members


# -- certificates


def test_a_quorum_certificate_is_valid(net: ScriptedValidators) -> None:
    certificate = net.certificate(VoteKind.PREPARE, b"d" * 32)
    assert certificate.signers == (1, 2, 3, 4, 5)
    assert certificate_error(certificate, VoteKind.PREPARE, net.validators, net.run_id) is None


def flaws(certificate):
    yield "expected", replace(certificate, kind=VoteKind.FINALIZE)
    yield "invalid signature", replace(certificate, digest=b"e" * 32)
    yield "invalid signature", replace(certificate, height=Height(2))
    yield "invalid signature", replace(certificate, view=View(1))
    yield "invalid signature", replace(certificate, signers=(0, 2, 3, 4, 5))
    yield "differ", replace(certificate, signers=(1, 2, 3, 4, 5, 6))
    yield "differ", replace(certificate, signatures=certificate.signatures[:-1])
    yield "order", replace(certificate, signers=(1, 2, 3, 4, 4))
    yield "order", replace(certificate, signers=(2, 1, 3, 4, 5))
    yield "not a validator", replace(certificate, signers=(1, 2, 3, 4, 7))
    yield "invalid signature", replace(certificate, signatures=certificate.signatures[::-1])
    four = certificate.signers[:4]
    yield "quorum", replace(certificate, signers=four, signatures=certificate.signatures[:4])
    yield "quorum", replace(certificate, signers=(), signatures=())


def test_each_flaw_in_a_certificate_is_reported(net: ScriptedValidators) -> None:
    certificate = net.certificate(VoteKind.PREPARE, b"d" * 32)
    for reason, bad in flaws(certificate):
        assert reason in certificate_error(bad, VoteKind.PREPARE, net.validators, net.run_id)
    other_run = certificate_error(certificate, VoteKind.PREPARE, net.validators, bytes(32))
    assert "invalid signature" in other_run


def test_the_quorum_is_counted_in_voting_power() -> None:
    net = ScriptedValidators(4)
    heavy = [
        Validator(v.name, v.public, 10 if v.name == "p3" else 1) for v in net.validators.validators
    ]
    members = ValidatorSet(heavy)
    light = net.certificate(VoteKind.PREPARE, b"d" * 32, signers=["p0", "p1", "p2"])
    assert "quorum" in certificate_error(light, VoteKind.PREPARE, members, net.run_id)
    alone = net.certificate(VoteKind.PREPARE, b"d" * 32, signers=["p3"])
    assert certificate_error(alone, VoteKind.PREPARE, members, net.run_id) is None


def test_a_timeout_certificate_must_carry_the_highest_lock(net: ScriptedValidators) -> None:
    prepared = net.certificate(VoteKind.PREPARE, b"d" * 32, view=2)
    votes = {
        name: net.timeout(name, 4, prepared if name == "p3" else None).vote
        for name in net.others[:5]
    }
    certificate = make_timeout_certificate(votes, net.validators, prepared)
    assert certificate.highs == (0, 0, 3, 0, 0)
    assert timeout_certificate_error(certificate, net.validators, net.run_id) is None
    later = net.certificate(VoteKind.PREPARE, b"d" * 32, view=4)
    higher = replace(certificate, prepared=later)
    assert timeout_certificate_error(higher, net.validators, net.run_id) is None, (
        "a higher lock is safe"
    )
    for bad in (None, net.certificate(VoteKind.PREPARE, b"d" * 32, view=1)):
        assert timeout_certificate_error(
            replace(certificate, prepared=bad), net.validators, net.run_id
        ), "a lock that a signer claims cannot be omitted"
    beyond = net.certificate(VoteKind.PREPARE, b"d" * 32, view=5)
    assert timeout_certificate_error(
        replace(certificate, prepared=beyond), net.validators, net.run_id
    )


# -- finalized blocks


def test_a_finalized_block_verifies_offline(net: ScriptedValidators) -> None:
    finalized = net.finalized(net.block(b"1", b"2"))
    assert finalized_block_error(finalized, net.validators, net.run_id) is None
    assert decode_finalized(encode(finalized)) == finalized


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("version", 2),
        ("run_id", b"r" * 32),
        ("height", Height(2)),
        ("previous", b"p" * 32),
        ("app_hash", b"a" * 32),
        ("proposer", "p6"),
        ("txs", (b"1",)),
        ("txs", (b"2", b"1")),
    ],
)
def test_changing_any_field_invalidates_a_finalized_block(
    net: ScriptedValidators, field: str, value: object
) -> None:
    finalized = net.finalized(net.block(b"1", b"2"))
    bad = replace(finalized, block=replace(finalized.block, **{field: value}))
    assert finalized_block_error(bad, net.validators, net.run_id)


def test_flipping_any_bit_invalidates_a_finalized_block(net: ScriptedValidators) -> None:
    data = bytearray(encode(net.finalized(net.block(b"1"))))
    for at in range(0, len(data), 7):
        data[at] ^= 1
        try:
            finalized = decode_finalized(bytes(data))
        except DecodeError:
            pass
        else:
            assert finalized_block_error(finalized, net.validators, net.run_id)
        data[at] ^= 1


def test_a_prepare_certificate_does_not_finalize_a_block(net: ScriptedValidators) -> None:
    block = net.block(b"1")
    prepared = net.certificate(VoteKind.PREPARE, block_digest(block))
    bad = replace(net.finalized(block), certificate=prepared)
    assert "FINALIZE" in finalized_block_error(bad, net.validators, net.run_id)


# -- evidence


def evidence(net: ScriptedValidators) -> Evidence:
    first = net.vote("p2", VoteKind.PREPARE, b"1" * 32)
    return double_vote_evidence(net.run_id, first, net.vote("p2", VoteKind.PREPARE, b"2" * 32))


def test_double_vote_evidence_verifies_offline(net: ScriptedValidators) -> None:
    found = evidence(net)
    assert found.fault in BANNING_FAULTS
    assert (found.accused, found.round) == ("p2", 1)
    public = net.keys["p2"].public
    assert is_double_vote_proof(found, public)
    assert is_double_vote_proof(found, public, net.run_id)
    assert not is_double_vote_proof(found, public, bytes(32)), "of another run"
    assert not is_double_vote_proof(found, net.keys["p3"].public)


def test_evidence_does_not_depend_on_the_order_of_the_votes(net: ScriptedValidators) -> None:
    a = net.vote("p2", VoteKind.PREPARE, b"1" * 32)
    b = net.vote("p2", VoteKind.PREPARE, b"2" * 32)
    assert double_vote_evidence(net.run_id, a, b) == double_vote_evidence(net.run_id, b, a)


def test_invalid_evidence_is_rejected(net: ScriptedValidators) -> None:
    found = evidence(net)
    public = net.keys["p2"].public
    one, two = found.statements
    same = net.vote("p2", VoteKind.PREPARE, b"1" * 32)
    unsigned = encode(SignedVote(net.run_id, replace(same, signature=bytes(64))))
    of_p3 = encode(SignedVote(net.run_id, net.vote("p3", VoteKind.PREPARE, b"2" * 32)))
    other_run = encode(SignedVote(bytes(32), net.vote("p2", VoteKind.PREPARE, b"2" * 32)))
    for statements in (
        (one, one),
        (one,),
        (one, two, two),
        (one, unsigned),
        (one, of_p3),
        (one, other_run),
        (one, b"\xc1"),
        (),
    ):
        assert not is_double_vote_proof(replace(found, statements=statements), public)
    assert not is_double_vote_proof(replace(found, fault="late"), public)
    assert not is_double_vote_proof(replace(found, accused="p3"), public)
    assert not is_double_vote_proof(replace(found, round=2), public)


def test_a_fork_in_one_view_convicts_more_than_f(net: ScriptedValidators) -> None:
    one, two = net.block(b"1"), net.block(b"2")
    left = replace(
        net.finalized(one),
        certificate=net.certificate(VoteKind.FINALIZE, block_digest(one), signers=net.names[:5]),
    )
    right = replace(
        net.finalized(two),
        certificate=net.certificate(VoteKind.FINALIZE, block_digest(two), signers=net.names[2:]),
    )
    found = find_fork_evidence(left, right, [], net.validators, net.run_id)
    assert [e.accused for e in found] == ["p2", "p3", "p4"]
    assert net.validators.power_of(e.accused for e in found) >= net.validators.faults.one_honest
    assert all(is_double_vote_proof(e, net.keys[e.accused].public) for e in found)


def test_a_fork_across_views_convicts_given_the_timeouts(
    net: ScriptedValidators,
) -> None:
    """p0..p4 finalize in view 0, then p2..p6 claim in their timeouts that they hold no lock."""
    one, two = net.block(b"1"), net.block(b"2", view=1)
    left = replace(
        net.finalized(one),
        certificate=net.certificate(VoteKind.FINALIZE, block_digest(one), signers=net.names[:5]),
    )
    right = replace(
        net.finalized(two),
        certificate=net.certificate(
            VoteKind.FINALIZE, block_digest(two), view=1, signers=net.names[2:]
        ),
    )
    assert find_fork_evidence(left, right, [], net.validators, net.run_id) == []
    votes = {name: net.timeout(name, 0).vote for name in net.names[2:]}
    timeouts = make_timeout_certificate(votes, net.validators, None)
    found = find_fork_evidence(left, right, [timeouts], net.validators, net.run_id)
    assert [e.accused for e in found] == ["p2", "p3", "p4"]
    assert all(is_double_vote_proof(e, net.keys[e.accused].public) for e in found)


def test_equal_blocks_with_different_signers_convict_no_one(net: ScriptedValidators) -> None:
    block = net.block(b"1")
    left, right = (
        net.finalized(block),
        replace(
            net.finalized(block),
            certificate=(
                net.certificate(VoteKind.FINALIZE, block_digest(block), signers=net.names[2:])
            ),
        ),
    )
    assert left != right
    assert find_fork_evidence(left, right, [], net.validators, net.run_id) == []


# -- votes


def test_every_field_of_a_vote_is_signed(net: ScriptedValidators) -> None:
    vote = net.vote("p2", VoteKind.PREPARE, b"1" * 32)
    public = net.keys["p2"].public
    assert vote_is_signed(public, net.run_id, vote)
    assert not vote_is_signed(public, bytes(32), vote)
    for change in (
        {"kind": VoteKind.FINALIZE},
        {"height": Height(2)},
        {"view": View(1)},
        {"high": View(1)},
        {"digest": NO_DIGEST},
        {"author": "p3"},
        {"signature": bytes(64)},
    ):
        assert not vote_is_signed(public, net.run_id, replace(vote, **change)), change


def test_the_block_digest_does_not_depend_on_the_view(net: ScriptedValidators) -> None:
    block = net.block(b"1")
    at_0 = net.proposal(block)
    at_7 = net.proposal(block, view=7, justification=net.timeouts(6))
    assert at_0.vote.digest == at_7.vote.digest == block_digest(block)
    assert make_certificate(
        {n: net.vote(n, VoteKind.PREPARE, at_0.vote.digest) for n in net.names},
        net.validators,
    ).digest == block_digest(block)
