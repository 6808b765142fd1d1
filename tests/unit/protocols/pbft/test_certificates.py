"""Validator sets, certificates and evidence, as an outsider checks them offline."""

import pytest
from msgspec.structs import replace

from checks import raises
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
from torchbft.sim.pbft.scripted import ScriptedValidators


@pytest.fixture
def table() -> ScriptedValidators:
    return ScriptedValidators(7)


def key(name: str) -> SigningKey:
    return SigningKey.derive(bytes(32), name)


def validator(name: str, power: int = 1) -> Validator:
    return Validator(PeerId(name), key(name).public, power)


# -- sets


def test_a_set_is_sorted_by_name_and_its_digest_says_what_is_in_it() -> None:
    one = ValidatorSet([validator("b"), validator("a", 3), validator("c")])
    two = ValidatorSet([validator("c"), validator("b"), validator("a", 3)])
    assert one.names == two.names == ("a", "b", "c")
    assert one.digest == two.digest
    assert one.digest != ValidatorSet([validator("a"), validator("b"), validator("c")]).digest


def test_counts_are_sums_of_power() -> None:
    members = ValidatorSet([validator("a", 4), validator("b", 2), validator("c", 1)])
    assert (members.faults.n, members.faults.f, members.faults.quorum) == (7, 2, 5)
    assert members.power_of(["a", "c", "stranger"]) == 5


@pytest.mark.parametrize(
    "members",
    [
        [validator("a"), validator("a")],
        [validator("a"), Validator(PeerId("b"), key("a").public)],
        [validator("a", 0)],
        [validator(f"v{i}") for i in range(129)],
    ],
)
def test_a_set_that_cannot_be_is_refused(members: list[Validator]) -> None:
    with raises(PreconditionError, "invalid-validator-set"):
        ValidatorSet(members)


def test_empty_set() -> None:
    with pytest.raises(PreconditionError):
        ValidatorSet([])


def test_updates_add_change_and_remove() -> None:
    members = ValidatorSet([validator("a"), validator("b"), validator("c")])
    updates = [
        ValidatorUpdate(key("a").public, 0),
        ValidatorUpdate(key("b").public, 5),
        ValidatorUpdate(key("d").public, 2),
        ValidatorUpdate(key("e").public, 1),
    ]
    after = members.updated(updates, {key("d").public: PeerId("d")})
    stranger = PeerId("key-" + key("e").public.hex()[:28])
    assert after.powers == {"b": 5, "c": 1, "d": 2, stranger: 1}
    assert members.updated([], {}) is members


# -- certificates


def test_a_certificate_of_a_quorum_is_valid(table: ScriptedValidators) -> None:
    certificate = table.certificate(VoteKind.PREPARE, b"d" * 32)
    assert certificate.signers == (1, 2, 3, 4, 5)
    assert certificate_error(certificate, VoteKind.PREPARE, table.validators, table.run_id) is None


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


def test_a_certificate_with_a_flaw_is_refused_and_says_why(table: ScriptedValidators) -> None:
    certificate = table.certificate(VoteKind.PREPARE, b"d" * 32)
    for reason, bad in flaws(certificate):
        assert reason in certificate_error(bad, VoteKind.PREPARE, table.validators, table.run_id)
    other_run = certificate_error(certificate, VoteKind.PREPARE, table.validators, bytes(32))
    assert "invalid signature" in other_run


def test_power_makes_a_quorum_not_heads() -> None:
    table = ScriptedValidators(4)
    heavy = [
        Validator(v.name, v.public, 10 if v.name == "p3" else 1)
        for v in table.validators.validators
    ]
    members = ValidatorSet(heavy)
    light = table.certificate(VoteKind.PREPARE, b"d" * 32, signers=["p0", "p1", "p2"])
    assert "quorum" in certificate_error(light, VoteKind.PREPARE, members, table.run_id)
    alone = table.certificate(VoteKind.PREPARE, b"d" * 32, signers=["p3"])
    assert certificate_error(alone, VoteKind.PREPARE, members, table.run_id) is None


def test_time_outs_with_their_highest_certificate_are_valid(table: ScriptedValidators) -> None:
    prepared = table.certificate(VoteKind.PREPARE, b"d" * 32, view=2)
    votes = {
        name: table.timeout(name, 4, prepared if name == "p3" else None).vote
        for name in table.others[:5]
    }
    certificate = make_timeout_certificate(votes, table.validators, prepared)
    assert certificate.highs == (0, 0, 3, 0, 0)
    assert timeout_certificate_error(certificate, table.validators, table.run_id) is None
    later = table.certificate(VoteKind.PREPARE, b"d" * 32, view=4)
    higher = replace(certificate, prepared=later)
    assert timeout_certificate_error(higher, table.validators, table.run_id) is None, (
        "a higher lock is safe"
    )
    for bad in (None, table.certificate(VoteKind.PREPARE, b"d" * 32, view=1)):
        assert timeout_certificate_error(
            replace(certificate, prepared=bad), table.validators, table.run_id
        ), "the lock that a signer spoke of cannot be left out"
    beyond = table.certificate(VoteKind.PREPARE, b"d" * 32, view=5)
    assert timeout_certificate_error(
        replace(certificate, prepared=beyond), table.validators, table.run_id
    )


# -- finalized blocks


def test_a_finalized_block_verifies_offline(table: ScriptedValidators) -> None:
    finalized = table.finalized(table.block(b"1", b"2"))
    assert finalized_block_error(finalized, table.validators, table.run_id) is None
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
def test_any_changed_field_of_a_finalized_block_shows(
    table: ScriptedValidators, field: str, value: object
) -> None:
    finalized = table.finalized(table.block(b"1", b"2"))
    bad = replace(finalized, block=replace(finalized.block, **{field: value}))
    assert finalized_block_error(bad, table.validators, table.run_id)


def test_any_flipped_bit_of_a_finalized_block_shows(table: ScriptedValidators) -> None:
    data = bytearray(encode(table.finalized(table.block(b"1"))))
    for at in range(0, len(data), 7):
        data[at] ^= 1
        try:
            finalized = decode_finalized(bytes(data))
        except DecodeError:
            pass
        else:
            assert finalized_block_error(finalized, table.validators, table.run_id)
        data[at] ^= 1


def test_prepare_votes_finalize_nothing(table: ScriptedValidators) -> None:
    block = table.block(b"1")
    prepared = table.certificate(VoteKind.PREPARE, block_digest(block))
    bad = replace(table.finalized(block), certificate=prepared)
    assert "FINALIZE" in finalized_block_error(bad, table.validators, table.run_id)


# -- evidence


def evidence(table: ScriptedValidators) -> Evidence:
    first = table.vote("p2", VoteKind.PREPARE, b"1" * 32)
    return double_vote_evidence(table.run_id, first, table.vote("p2", VoteKind.PREPARE, b"2" * 32))


def test_two_votes_for_one_slot_convict_offline(table: ScriptedValidators) -> None:
    found = evidence(table)
    assert found.fault in BANNING_FAULTS
    assert (found.accused, found.round) == ("p2", 1)
    public = table.keys["p2"].public
    assert is_double_vote_proof(found, public)
    assert is_double_vote_proof(found, public, table.run_id)
    assert not is_double_vote_proof(found, public, bytes(32)), "of another run"
    assert not is_double_vote_proof(found, table.keys["p3"].public)


def test_both_finders_write_the_same_evidence(table: ScriptedValidators) -> None:
    a = table.vote("p2", VoteKind.PREPARE, b"1" * 32)
    b = table.vote("p2", VoteKind.PREPARE, b"2" * 32)
    assert double_vote_evidence(table.run_id, a, b) == double_vote_evidence(table.run_id, b, a)


def test_evidence_that_proves_nothing_is_refused(table: ScriptedValidators) -> None:
    found = evidence(table)
    public = table.keys["p2"].public
    one, two = found.statements
    same = table.vote("p2", VoteKind.PREPARE, b"1" * 32)
    unsigned = encode(SignedVote(table.run_id, replace(same, signature=bytes(64))))
    of_p3 = encode(SignedVote(table.run_id, table.vote("p3", VoteKind.PREPARE, b"2" * 32)))
    other_run = encode(SignedVote(bytes(32), table.vote("p2", VoteKind.PREPARE, b"2" * 32)))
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


def test_two_certificates_of_one_view_convict_more_than_f(table: ScriptedValidators) -> None:
    one, two = table.block(b"1"), table.block(b"2")
    left = replace(
        table.finalized(one),
        certificate=table.certificate(
            VoteKind.FINALIZE, block_digest(one), signers=table.names[:5]
        ),
    )
    right = replace(
        table.finalized(two),
        certificate=table.certificate(
            VoteKind.FINALIZE, block_digest(two), signers=table.names[2:]
        ),
    )
    found = find_fork_evidence(left, right, [], table.validators, table.run_id)
    assert [e.accused for e in found] == ["p2", "p3", "p4"]
    assert table.validators.power_of(e.accused for e in found) >= table.validators.faults.one_honest
    assert all(is_double_vote_proof(e, table.keys[e.accused].public) for e in found)


def test_certificates_of_two_views_convict_with_the_time_outs_between(
    table: ScriptedValidators,
) -> None:
    """p0..p4 finalize in view 0, then p2..p6 claim in time-outs that nothing was prepared."""
    one, two = table.block(b"1"), table.block(b"2", view=1)
    left = replace(
        table.finalized(one),
        certificate=table.certificate(
            VoteKind.FINALIZE, block_digest(one), signers=table.names[:5]
        ),
    )
    right = replace(
        table.finalized(two),
        certificate=table.certificate(
            VoteKind.FINALIZE, block_digest(two), view=1, signers=table.names[2:]
        ),
    )
    assert find_fork_evidence(left, right, [], table.validators, table.run_id) == []
    votes = {name: table.timeout(name, 0).vote for name in table.names[2:]}
    timeouts = make_timeout_certificate(votes, table.validators, None)
    found = find_fork_evidence(left, right, [timeouts], table.validators, table.run_id)
    assert [e.accused for e in found] == ["p2", "p3", "p4"]
    assert all(is_double_vote_proof(e, table.keys[e.accused].public) for e in found)


def test_equal_blocks_with_different_signers_convict_nobody(table: ScriptedValidators) -> None:
    block = table.block(b"1")
    left, right = (
        table.finalized(block),
        replace(
            table.finalized(block),
            certificate=(
                table.certificate(VoteKind.FINALIZE, block_digest(block), signers=table.names[2:])
            ),
        ),
    )
    assert left != right
    assert find_fork_evidence(left, right, [], table.validators, table.run_id) == []


# -- votes


def test_every_field_of_a_vote_is_signed(table: ScriptedValidators) -> None:
    vote = table.vote("p2", VoteKind.PREPARE, b"1" * 32)
    public = table.keys["p2"].public
    assert vote_is_signed(public, table.run_id, vote)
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
        assert not vote_is_signed(public, table.run_id, replace(vote, **change)), change


def test_the_digest_of_a_block_does_not_depend_on_the_view(table: ScriptedValidators) -> None:
    block = table.block(b"1")
    at_0 = table.proposal(block)
    at_7 = table.proposal(block, view=7, justification=table.timeouts(6))
    assert at_0.vote.digest == at_7.vote.digest == block_digest(block)
    assert make_certificate(
        {n: table.vote(n, VoteKind.PREPARE, at_0.vote.digest) for n in table.names},
        table.validators,
    ).digest == block_digest(block)
