"""Each protocol step, for one real validator among scripted ones (n = 4, f = 1, quorum 3)."""

import pytest
from msgspec.structs import replace

from pbft_scripted import ScriptedValidators
from torchbft.primitives.abci import FinalizeResult, ValidatorUpdate
from torchbft.primitives.effects import Broadcast, Persist, Send, Tick
from torchbft.primitives.errors import MisuseError
from torchbft.primitives.ids import Height, PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.wire import encode
from torchbft.protocols.pbft.messages import (
    NO_DIGEST,
    BlockBatch,
    BlockRequest,
    BlockResponse,
    FinalizedBlock,
    HeightStatus,
    Proposal,
    Timeout,
    TimeoutCertificate,
    Vote,
    VoteKind,
    block_digest,
    decode_vote_record,
    vote_is_signed,
)
from torchbft.protocols.pbft.state import Finalized


def led_by_me(**options) -> ScriptedValidators:
    """p1 leads view 0 of height 1."""
    return ScriptedValidators(me=1, **options)


def led_by_p1(me: int = 0) -> ScriptedValidators:
    return ScriptedValidators(me=me)


def prepared_by_all(net: ScriptedValidators, digest: bytes, view: int = 0) -> None:
    for name in net.others[:2]:
        net.give(name, net.vote(name, VoteKind.PREPARE, digest, view=view))


def finalized_by_all(net: ScriptedValidators, digest: bytes, view: int = 0) -> None:
    for name in net.others[:2]:
        net.give(name, net.vote(name, VoteKind.FINALIZE, digest, view=view))


# -- 1. propose


def test_a_leader_proposes_at_once_when_the_gate_is_open() -> None:
    net = led_by_me()
    net.give_tx(b"tx")
    [proposal] = net.sent(Proposal)
    assert proposal.block.txs == (b"tx",)
    assert proposal.block.proposer == "p1"
    assert proposal.block.app_hash == net.application.info().last_app_hash
    assert proposal.justification is None
    assert [v.digest for v in net.voted(VoteKind.PREPARE)] == [block_digest(proposal.block)]


def test_a_leader_waits_for_the_gate_for_at_most_proposal_wait() -> None:
    net = led_by_me(gate=lambda pending: len(pending) >= 3)
    net.give_tx(b"1")
    assert not net.sent(Proposal)
    net.wait(0.49)
    assert not net.sent(Proposal)
    net.give_tx(b"2")
    assert not net.sent(Proposal)
    net.wait(0.02)
    assert [p.block.txs for p in net.sent(Proposal)] == [(b"1", b"2")]


def test_a_leader_proposes_as_soon_as_the_gate_opens() -> None:
    net = led_by_me(gate=lambda pending: len(pending) >= 3)
    for tx in (b"1", b"2"):
        net.give_tx(tx)
        assert not net.sent(Proposal)
    net.give_tx(b"3")
    assert [p.block.txs for p in net.sent(Proposal)] == [(b"1", b"2", b"3")]


def test_an_idle_leader_proposes_no_empty_block() -> None:
    net = led_by_me()
    net.wait(60)
    assert net.sent(Proposal) == []
    assert net.sent(Timeout) == [], "an idle ledger does not change views"


def test_a_leader_proposes_once_per_view() -> None:
    net = led_by_me()
    net.give_tx(b"1")
    net.give_tx(b"2")
    assert net.sent(Proposal) == []


def test_only_the_leader_proposes() -> None:
    net = led_by_p1()
    net.give_tx(b"1")
    net.wait(1.0)
    assert net.sent(Proposal) == []


def test_an_oversized_proposal_from_the_application_raises() -> None:
    net = led_by_me()
    net.application.prepare_proposal = lambda *a: [bytes(60_000)] * 20
    with pytest.raises(MisuseError, match="1200000"):
        net.give_tx(b"1")


def test_an_application_may_propose_nothing() -> None:
    net = led_by_me()
    net.application.prepare_proposal = lambda *a: []
    net.give_tx(b"1")
    assert net.sent(Proposal) == []


# -- 2. prepare


def test_a_valid_proposal_is_persisted_and_prepared() -> None:
    net = led_by_p1()
    block = net.block(b"tx")
    net.give(net.leader(), net.proposal(block))
    assert [v.digest for v in net.voted(VoteKind.PREPARE)] == [block_digest(block)]
    kinds = [type(effect) for effect in net.effects]
    assert kinds == [Persist, Persist, Broadcast]
    proposal, vote = (decode_vote_record(e.record) for e in net.effects[:2])
    assert proposal.block == block
    assert vote == net.voted(VoteKind.PREPARE)[0]


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("version", 2),
        ("run_id", bytes(32)),
        ("height", 2),
        ("previous", b"p" * 32),
        ("app_hash", b"a" * 32),
        ("proposer", "p2"),
        ("txs", (bytes(60_000),) * 18),
    ],
)
def test_a_block_with_one_wrong_field_is_not_prepared(field: str, value: object) -> None:
    net = led_by_p1()
    block = replace(net.block(b"tx"), **{field: value})
    net.give(net.leader(), net.proposal(block))
    assert net.voted(VoteKind.PREPARE) == []
    assert block_digest(block) not in net.machine._voter.state.bodies


def test_a_block_that_the_application_rejects_is_not_prepared() -> None:
    net = led_by_p1()
    net.give(net.leader(), net.proposal(net.block(b"twice", b"twice")))
    assert net.voted(VoteKind.PREPARE) == []


def test_a_block_that_does_not_match_the_signed_digest_is_not_prepared() -> None:
    net = led_by_p1()
    proposal = replace(net.proposal(net.block(b"1")), block=net.block(b"2"))
    net.give(net.leader(), proposal)
    assert net.voted(VoteKind.PREPARE) == []


def test_a_proposal_by_a_non_leader_is_not_prepared() -> None:
    net = led_by_p1()
    block = net.block(b"1")
    vote = net.vote("p2", VoteKind.PROPOSE, block_digest(block))
    net.give("p2", Proposal(vote, block, None))
    assert net.voted(VoteKind.PREPARE) == []


def test_a_relayed_proposal_is_not_prepared() -> None:
    net = led_by_p1()
    net.give("p2", net.proposal(net.block(b"1")))
    assert net.voted(VoteKind.PREPARE) == []


def test_the_second_proposal_of_a_view_is_not_prepared() -> None:
    net = led_by_p1()
    net.give("p1", net.proposal(net.block(b"1")))
    net.give("p1", net.proposal(net.block(b"2")))
    assert net.voted(VoteKind.PREPARE) == []


# -- 3. finalize


def test_a_prepare_certificate_is_persisted_before_the_finalize_vote() -> None:
    net = led_by_p1()
    block = net.block(b"tx")
    net.give("p1", net.proposal(block))
    net.give("p1", net.vote("p1", VoteKind.PREPARE, block_digest(block)))
    assert net.voted(VoteKind.FINALIZE) == []
    net.give("p2", net.vote("p2", VoteKind.PREPARE, block_digest(block)))
    assert [v.digest for v in net.voted(VoteKind.FINALIZE)] == [block_digest(block)]
    records = [decode_vote_record(e.record) for e in net.effects if isinstance(e, Persist)]
    assert records[0].certificate.digest == block_digest(block)
    assert records[1] == net.voted(VoteKind.FINALIZE)[0]


def test_a_quorum_of_finalize_votes_executes_the_block() -> None:
    net = led_by_p1()
    block = net.block(b"tx")
    net.give("p1", net.proposal(block))
    prepared_by_all(net, block_digest(block))
    net.give("p1", net.vote("p1", VoteKind.FINALIZE, block_digest(block)))
    assert net.applied(Finalized) == []
    net.now = 0.25
    net.give("p2", net.vote("p2", VoteKind.FINALIZE, block_digest(block)))
    [finalized] = net.applied(Finalized)
    assert (finalized.height, finalized.view, finalized.block) == (1, 0, block)
    assert finalized.seconds_pending == 0.25
    assert finalized.result.app_hash == net.application.info().last_app_hash
    assert net.machine.height == 2
    assert net.machine.tip.digest == block_digest(block)
    assert [type(e) for e in net.effects] == [Persist, Finalized]
    assert net.effects[0].log == "blocks"


def test_votes_for_different_blocks_do_not_add_up() -> None:
    net = led_by_p1()
    block = net.block(b"tx")
    net.give("p1", net.proposal(block))
    net.give("p1", net.vote("p1", VoteKind.PREPARE, b"1" * 32))
    net.give("p2", net.vote("p2", VoteKind.PREPARE, b"2" * 32))
    net.give("p3", net.vote("p3", VoteKind.PREPARE, block_digest(block)))
    assert net.voted(VoteKind.FINALIZE) == []


def test_a_repeated_vote_counts_once() -> None:
    net = led_by_p1()
    block = net.block(b"tx")
    net.give("p1", net.proposal(block))
    for _ in range(5):
        net.give("p1", net.vote("p1", VoteKind.PREPARE, block_digest(block)))
    assert net.voted(VoteKind.FINALIZE) == []


def test_a_certified_but_missing_block_is_requested_and_executed() -> None:
    net = led_by_p1()
    block = net.block(b"tx")
    digest = block_digest(block)
    for name in net.others:
        net.give(name, net.vote(name, VoteKind.PREPARE, digest))
    assert len(net.voted(VoteKind.FINALIZE)) == 1, "the certificate is enough to vote"
    finalized_by_all(net, digest)
    assert [w.digest for w in net.sent(BlockRequest)] == [digest]
    assert net.applied(Finalized) == []
    net.give("p3", BlockResponse(net.block(b"another")))
    assert net.applied(Finalized) == [], "only the block that was asked for"
    net.give("p3", BlockResponse(block))
    assert [f.block for f in net.applied(Finalized)] == [block]


def test_a_late_proposal_supplies_the_missing_block() -> None:
    net = led_by_p1()
    block = net.block(b"tx")
    for name in net.others:
        net.give(name, net.vote(name, VoteKind.PREPARE, block_digest(block)))
    finalized_by_all(net, block_digest(block))
    net.give("p1", net.proposal(block))
    assert [f.block for f in net.applied(Finalized)] == [block]


def test_a_proposed_block_is_served_on_request() -> None:
    net = led_by_p1()
    block = net.block(b"tx")
    net.give("p1", net.proposal(block))
    net.give("p2", BlockRequest(Height(1), block_digest(block)))
    assert list(net.posts()) == [("p2", BlockResponse(block))]
    net.give("p2", BlockRequest(Height(1), b"?" * 32))
    assert list(net.posts()) == []


def test_pending_transactions_carry_over_to_the_next_height() -> None:
    net = ScriptedValidators(me=2)  # leads height 2
    for tx in (b"1", b"2"):
        net.give_tx(tx)
    block = net.block(b"1")
    net.give("p1", net.proposal(block))
    prepared_by_all(net, block_digest(block))
    finalized_by_all(net, block_digest(block))
    assert [p.block.txs for p in net.sent(Proposal)] == [(b"2",)]
    assert [type(e) for e in net.effects][-1] is Finalized, "persist, send, apply"


# -- 4. time out


def test_a_view_without_progress_times_out() -> None:
    net = led_by_p1()
    net.give_tx(b"tx")
    net.wait(1.99)
    assert net.sent(Timeout) == []
    net.wait(0.02)
    [timeout] = net.sent(Timeout)
    assert (timeout.vote.view, timeout.vote.high, timeout.prepared) == (0, 0, None)
    assert timeout.vote.digest == NO_DIGEST


def test_nothing_is_signed_in_a_view_after_timing_out() -> None:
    net = led_by_p1()
    net.give_tx(b"tx")
    net.wait(2.1)
    block = net.block(b"tx")
    net.give("p1", net.proposal(block))
    assert net.voted(VoteKind.PREPARE) == []
    for name in net.others:
        net.give(name, net.vote(name, VoteKind.PREPARE, block_digest(block)))
        assert net.voted(VoteKind.FINALIZE) == []


def test_a_quorum_of_timeouts_starts_the_next_view_with_a_new_block() -> None:
    net = ScriptedValidators(me=2)  # leads view 1 of height 1
    net.give_tx(b"tx")
    net.wait(2.1)
    net.give("p0", net.timeout("p0"))
    assert net.machine.view == 0
    net.give("p3", net.timeout("p3"))
    assert net.machine.view == 1
    [proposal] = net.sent(Proposal)
    assert proposal.block.txs == (b"tx",)
    assert proposal.justification.view == 0
    assert proposal.justification.prepared is None


def test_the_locked_block_is_proposed_again() -> None:
    net = ScriptedValidators(me=2)
    net.give_tx(b"mine")
    block = net.block(b"theirs")
    net.give("p1", net.proposal(block))
    prepared = net.certificate(VoteKind.PREPARE, block_digest(block), signers=["p0", "p1", "p3"])
    net.wait(2.1)
    net.give("p0", net.timeout("p0"))
    net.give("p3", net.timeout("p3", prepared=prepared))
    [proposal] = net.sent(Proposal)
    assert proposal.block == block
    assert proposal.justification.prepared == prepared


def test_a_leader_requests_a_missing_locked_block_before_proposing() -> None:
    net = ScriptedValidators(me=2)
    net.give_tx(b"mine")
    block = net.block(b"theirs")
    prepared = net.certificate(VoteKind.PREPARE, block_digest(block), signers=["p0", "p1", "p3"])
    net.wait(2.1)
    net.give("p0", net.timeout("p0"))
    net.give("p3", net.timeout("p3", prepared=prepared))
    assert net.sent(Proposal) == []
    assert [w.digest for w in net.sent(BlockRequest)] == [block_digest(block)]
    net.give("p3", BlockResponse(block))
    assert [p.block for p in net.sent(Proposal)] == [block]


def test_a_timeout_carries_the_lock() -> None:
    net = led_by_p1()
    block = net.block(b"tx")
    net.give("p1", net.proposal(block))
    prepared_by_all(net, block_digest(block))
    net.wait(2.1)
    [timeout] = net.sent(Timeout)
    assert timeout.vote.high == 1
    assert timeout.prepared.digest == block_digest(block)


def test_f_plus_1_timeouts_make_a_validator_time_out() -> None:
    net = led_by_p1()
    net.give("p2", net.timeout("p2", view=4))
    assert net.sent(Timeout) == []
    net.give("p3", net.timeout("p3", view=3))
    assert [t.vote.view for t in net.sent(Timeout)] == [3], "an honest one left view 3"


def test_one_attacker_cannot_make_an_idle_validator_change_views() -> None:
    net = led_by_p1()
    net.give("p2", net.timeout("p2", view=0))
    net.give("p2", net.vote("p2", VoteKind.PREPARE, b"x" * 32))
    net.wait(100)
    assert net.voted(VoteKind.TIME_OUT) == []
    assert net.machine.view == 0


def test_view_timeouts_double_up_to_a_limit() -> None:
    config = ScriptedValidators().config
    assert [config.view_seconds(v) for v in range(8)] == [2, 4, 8, 16, 32, 64, 64, 64]


def test_a_proposal_after_view_0_needs_a_timeout_certificate() -> None:
    net = led_by_p1()
    block = net.block(b"tx", view=1)
    net.give(net.leader(1), net.proposal(block, view=1))
    assert net.voted(VoteKind.PREPARE) == []
    net = led_by_p1()
    justification = net.timeouts(0)
    net.give(net.leader(1), net.proposal(block, view=1, justification=justification))
    assert [v.view for v in net.voted(VoteKind.PREPARE)] == [1]
    assert net.machine.view == 1


def test_a_proposal_that_ignores_the_lock_is_rejected() -> None:
    net = led_by_p1()
    first = net.block(b"first")
    prepared = net.certificate(VoteKind.PREPARE, block_digest(first))
    other = net.block(b"other", view=1)
    justification = net.timeouts(0, prepared)
    net.give(net.leader(1), net.proposal(other, view=1, justification=justification))
    assert net.voted(VoteKind.PREPARE) == []
    again = net.proposal(first, view=1, justification=justification)
    net = led_by_p1()
    net.give(net.leader(1), again)
    assert [v.digest for v in net.voted(VoteKind.PREPARE)] == [block_digest(first)]


def test_a_certificate_moves_a_lagging_validator_to_its_view() -> None:
    net = led_by_p1()
    prepared = net.certificate(VoteKind.PREPARE, b"d" * 32, view=5)
    net.give("p3", net.timeout("p3", view=6, prepared=prepared))
    assert net.machine.view == 5
    net.give("p3", net.timeouts(8))
    assert net.machine.view == 9


def test_only_one_far_ahead_timeout_is_kept_per_author() -> None:
    net = led_by_p1()
    for view in range(20, 60):
        net.give("p2", net.timeout("p2", view=view))
    held = [slot for slot, votes in net.machine._voter.state.votes.items() if votes]
    assert held == [(VoteKind.TIME_OUT, 59)]


# -- 5. resend and catch up


def test_messages_are_resent_unchanged_with_backoff() -> None:
    net = led_by_p1()
    net.give("p1", net.proposal(net.block(b"tx")))
    [vote] = [e.message for e in net.effects if isinstance(e, Broadcast)]
    again = [e.message for e in net.wait(0.6) if isinstance(e, Broadcast)]
    assert again == [vote]
    later = [e.message for e in net.wait(1.1) if isinstance(e, Broadcast)]
    assert later == [vote], "with doubled intervals"


def test_the_timeout_certificate_is_resent() -> None:
    net = led_by_p1()
    net.give("p2", net.timeouts(0))
    net.wait(0.6)
    assert net.sent(TimeoutCertificate) == [net.timeouts(0)]


def test_a_lagging_validator_catches_up_from_finalized_blocks() -> None:
    net = led_by_p1()
    block = net.block(b"tx")
    net.give("p1", net.proposal(block))
    prepared_by_all(net, block_digest(block))
    finalized_by_all(net, block_digest(block))
    net.give("p3", HeightStatus(Height(1)))
    [blocks] = net.sent(BlockBatch)
    assert blocks.height == 2
    laggard = ScriptedValidators(me=3)
    laggard.give("p0", blocks)
    assert [f.block for f in laggard.applied(Finalized)] == [block]
    assert laggard.machine.tip == net.machine.tip


def test_a_message_from_a_greater_height_triggers_a_block_request() -> None:
    net = led_by_p1()
    net.give("p2", net.vote("p2", VoteKind.PREPARE, b"x" * 32, height=9))
    assert list(net.posts()) == [("p2", HeightStatus(Height(1)))]
    net.give("p3", HeightStatus(Height(9)))
    assert list(net.posts()) == [], "not more often than every quarter of a second"
    net.now = 0.3
    net.give("p3", HeightStatus(Height(9)))
    assert list(net.posts()) == [("p3", HeightStatus(Height(1)))]


def test_a_partial_batch_triggers_another_request() -> None:
    net = led_by_p1()
    first = net.finalized(net.block(b"1"))
    net.give("p2", BlockBatch(Height(7), (encode(first),)))
    assert net.machine.height == 2
    assert ("p2", HeightStatus(Height(2))) in list(net.posts())


def test_messages_for_the_next_height_are_buffered() -> None:
    ahead = ScriptedValidators(me=0)
    net = ScriptedValidators(me=0)
    first = net.finalized(net.block(b"1"))
    ahead.give("p1", BlockBatch(Height(2), (encode(first),)))
    second = ahead.proposal(ahead.block(b"2"))
    net.give(ahead.leader(), second)
    assert net.voted(VoteKind.PREPARE) == []
    net.give("p1", BlockBatch(Height(2), (encode(first),)))
    assert [v.height for v in net.voted(VoteKind.PREPARE)] == [2]


@pytest.mark.parametrize("flaw", ["few signers", "other run", "garbage", "wrong tip"])
def test_an_invalid_finalized_block_is_rejected(flaw: str) -> None:
    net = led_by_p1()
    good = net.finalized(net.block(b"1"))
    bad = {
        "few signers": replace(
            good,
            certificate=net.certificate(
                VoteKind.FINALIZE, block_digest(good.block), signers=["p1", "p2"]
            ),
        ),
        "other run": net.finalized(replace(good.block, run_id=bytes(32))),
        "wrong tip": net.finalized(replace(good.block, previous=b"?" * 32)),
        "garbage": HeightStatus(Height(1)),
    }[flaw]
    net.give("p2", BlockBatch(Height(2), (encode(bad),)))
    assert net.machine.height == 1
    assert len(net.effects) == 1
    net.give("p2", BlockBatch(Height(2), (encode(good),)))
    assert net.machine.height == 2


def test_an_idle_validator_polls_one_peer_at_a_time() -> None:
    net = led_by_p1()
    net.wait(20)
    sends = [e for e in net.wait(12) if isinstance(e, Send)]
    assert len(sends) == 3
    assert len({e.to for e in sends}) == 3


def test_an_unknown_input_raises() -> None:
    net = led_by_p1()
    with pytest.raises(MisuseError, match="str"):
        net.machine.handle("tick", 0.0)
    net.machine.handle(Tick(), 0.0)


# -- observers and changing sets


def test_an_observer_follows_without_voting() -> None:
    net = ScriptedValidators(me=0)
    net.keys["p0"] = SigningKey.derive(bytes(32), "an outsider")
    net.records = {}
    net.restart()
    block = net.block(b"tx")
    net.give("p1", net.proposal(block))
    for name in net.others:
        net.give(name, net.vote(name, VoteKind.PREPARE, block_digest(block)))
        assert net.sent(Vote) == []
    for name in net.others:
        net.give(name, net.vote(name, VoteKind.FINALIZE, block_digest(block)))
    assert net.machine.height == 2
    assert set(net.records) == {"votes", "blocks"}
    assert len(net.records["votes"]) == 1, "only the signer record"
    net.keys["p0"] = SigningKey.derive(bytes(32), "p0")
    second = net.block(b"2")
    signers = ["p0", "p1", "p2"]
    certificate = net.certificate(VoteKind.FINALIZE, block_digest(second), signers=signers)
    net.give("p1", BlockBatch(Height(3), (encode(FinalizedBlock(second, certificate)),)))
    assert net.machine.height == 3, "votes by another key under its name are not its own"


def test_validator_updates_take_effect_two_heights_later() -> None:
    net = led_by_p1()
    gone = net.keys["p3"].public
    result = FinalizeResult((), b"h" * 32, (ValidatorUpdate(gone, 0),))
    net.application.finalize_block = lambda *a: result
    first = net.finalized(net.block(b"1"))
    net.give("p1", BlockBatch(Height(2), (encode(first),)))
    assert net.machine.validators.names == net.names, "height 2 still uses the old set"
    net.application.finalize_block = lambda *a: FinalizeResult((), b"h" * 32, ())
    certificate_of_two = net.finalized(net.block(b"2"))
    net.give("p1", BlockBatch(Height(3), (encode(certificate_of_two),)))
    assert net.machine.validators.names == ("p0", "p1", "p2")
    net.give("p3", net.vote("p3", VoteKind.PREPARE, b"x" * 32))
    assert net.machine._voter.state.slot(VoteKind.PREPARE, 0) == {}


def test_a_rotated_key_votes_exactly_from_its_first_height() -> None:
    """Block 1 rotates p0's key, so p0 signs height 2 with the old key and 3 with the new one."""
    net = led_by_p1()
    old, new = net.keys["p0"], SigningKey.derive(bytes(32), "p0/2")
    updates = (ValidatorUpdate(old.public, 0), ValidatorUpdate(new.public, 1))
    net.machine._config.names[new.public] = PeerId("p0")
    net._keep(net.machine.add_key(new))
    assert len(net.records["votes"]) == 2, "the new key is known before it signs"
    publics = []
    for height in (1, 2, 3):
        made = updates if height == 1 else ()
        result = FinalizeResult((), bytes([height]) * 32, made)
        net.application.finalize_block = lambda *a, result=result: result
        publics.append(net.machine.validators.publics["p0"])
        block = net.block(b"%d" % height)
        if block.proposer != "p0":
            net.give(block.proposer, net.proposal(block))
            (vote,) = net.voted(VoteKind.PREPARE)
            assert vote_is_signed(publics[-1], net.run_id, vote)
        net.give("p1", BlockBatch(Height(height + 1), (encode(net.finalized(block)),)))
    assert publics == [old.public, old.public, new.public]


def test_messages_from_a_joining_validator_are_buffered() -> None:
    net = led_by_p1()
    key = net.keys[PeerId("p9")] = SigningKey.derive(bytes(32), "p9")
    net.machine._config.names[key.public] = PeerId("p9")
    result = FinalizeResult((), b"h" * 32, (ValidatorUpdate(key.public, 1),))
    net.application.finalize_block = lambda *a: result
    net.give("p1", BlockBatch(Height(2), (encode(net.finalized(net.block(b"1"))),)))
    early = net.vote("p9", VoteKind.PREPARE, b"x" * 32, height=3)
    net.give("p9", early)
    net.give("p8", early)
    net.application.finalize_block = lambda *a: FinalizeResult((), b"h" * 32, ())
    net.give("p1", BlockBatch(Height(3), (encode(net.finalized(net.block(b"2"))),)))
    assert net.machine._voter.state.slot(VoteKind.PREPARE, 0) == {"p9": early}
