"""A restarted validator never double-signs, keeps its lock, and halts on an unusable log."""

import pytest

from checks import raises
from pbft_scripted import ScriptedValidators
from torchbft.primitives.effects import Broadcast
from torchbft.primitives.errors import HaltError, MisuseError, StorageError
from torchbft.primitives.ids import Height
from torchbft.primitives.wire import encode
from torchbft.protocols.pbft.messages import (
    BlockBatch,
    Proposal,
    SignerRecord,
    Timeout,
    TimeoutCertificate,
    Vote,
    VoteKind,
    block_digest,
    decode_finalized,
)
from torchbft.protocols.pbft.state import Finalized


def messages(net: ScriptedValidators) -> list[bytes]:
    return [e.message for e in net.effects if isinstance(e, Broadcast)]


def test_a_restarted_leader_resends_its_proposal_and_signs_no_other() -> None:
    net = ScriptedValidators(me=1)
    net.give_tx(b"1")
    before = messages(net)
    net.restart()
    assert messages(net) == before
    net.give_tx(b"2")
    assert net.sent(Proposal) == []


def test_a_restarted_validator_prepares_no_second_block() -> None:
    net = ScriptedValidators()
    net.give("p1", net.proposal(net.block(b"1")))
    before = messages(net)
    net.restart()
    assert messages(net) == before
    net.give("p1", net.proposal(net.block(b"2")))
    assert net.voted(VoteKind.PREPARE) == []


def test_the_lock_survives_a_restart() -> None:
    net = ScriptedValidators()
    block = net.block(b"1")
    net.give("p1", net.proposal(block))
    for name in ("p1", "p2"):
        net.give(name, net.vote(name, VoteKind.PREPARE, block_digest(block)))
    assert len(net.voted(VoteKind.FINALIZE)) == 1
    net.restart()
    net.wait(2.1)
    [vote] = net.voted(VoteKind.TIME_OUT)
    assert vote.high == 1


def test_a_timeout_survives_a_restart() -> None:
    net = ScriptedValidators()
    net.give_tx(b"1")
    net.wait(2.1)
    [timeout] = net.sent(Timeout)
    net.restart()
    assert net.sent(Timeout) == [timeout]
    net.give("p1", net.proposal(net.block(b"1")))
    assert net.voted(VoteKind.PREPARE) == []


def test_the_view_survives_a_restart() -> None:
    net = ScriptedValidators()
    block = net.block(b"1", view=1)
    net.give(net.leader(1), net.proposal(block, view=1, justification=net.timeouts(0)))
    net.restart()
    assert net.machine.view == 1


def test_the_timeout_certificate_survives_a_restart_after_timing_out() -> None:
    """An attacker may have sent it to us alone, and the others cannot change views without us."""
    net = ScriptedValidators()
    net.give("p1", net.timeouts(0))
    net.wait(10.0)
    assert {vote.view for vote in net.voted(VoteKind.TIME_OUT)} == {1}
    net.restart()
    assert net.machine.view == 1
    net.wait(10.0)
    assert net.timeouts(0) in net.sent(TimeoutCertificate)


def test_a_prepared_block_survives_a_restart() -> None:
    net = ScriptedValidators()
    block = net.block(b"1")
    net.give("p1", net.proposal(block))
    net.restart()
    for name in ("p1", "p2"):
        net.give(name, net.vote(name, VoteKind.PREPARE, block_digest(block)))
    for name in ("p1", "p2"):
        net.give(name, net.vote(name, VoteKind.FINALIZE, block_digest(block)))
    assert [f.block for f in net.applied(Finalized)] == [block]


def with_blocks(count: int) -> ScriptedValidators:
    net = ScriptedValidators()
    for i in range(count):
        block = net.finalized(net.block(b"%d" % i))
        net.give("p1", BlockBatch(net.machine.height, (encode(block),)))
    assert net.machine.height == count + 1
    return net


def test_finalized_blocks_are_replayed() -> None:
    net = with_blocks(5)
    tip, state = net.machine.tip, net.application.info()
    net.restart()
    assert net.machine.tip == tip
    assert net.application.info() == state
    assert net.applied(Finalized) == [], "they were reported before"


def test_votes_beyond_the_block_log_are_restored_at_their_height() -> None:
    """The block log was lost but the vote log was not, so the later height is not signed again."""
    net = with_blocks(2)
    block = net.block(b"late")
    net.give(net.leader(), net.proposal(block))
    [vote] = net.voted(VoteKind.PREPARE)
    blocks = net.records["blocks"]
    net.restart({"votes": net.records["votes"], "blocks": []})
    assert net.machine.height == 1
    net.give("p1", BlockBatch(net.machine.height, tuple(blocks)))
    assert net.machine.height == 3
    net.give(net.leader(), net.proposal(net.block(b"another")))
    assert net.voted(VoteKind.PREPARE) == []
    net.wait(1.0)
    assert vote in net.sent(Vote)


def test_a_missing_vote_log_halts() -> None:
    net = with_blocks(2)
    with raises(HaltError, "vote-log-missing") as caught:
        net.restart({"blocks": net.records["blocks"]})
    assert caught.value.hint


@pytest.mark.parametrize("fields", [(bytes(32), None), (None, bytes(32))])
def test_a_vote_log_of_another_key_or_run_halts(fields) -> None:
    net = ScriptedValidators()
    run_id, public = fields
    own = (run_id or net.run_id, public or net.keys["p0"].public)
    with raises(HaltError, "vote-log-mismatch"):
        net.restart({"votes": [encode(SignerRecord(*own))]})


def test_a_vote_log_without_its_start_halts() -> None:
    net = ScriptedValidators()
    net.give("p1", net.proposal(net.block(b"1")))
    with raises(HaltError, "vote-log-missing"):
        net.restart({"votes": net.records["votes"][1:]})
    with raises(HaltError, "vote-log-missing"):
        net.restart({"votes": net.records["votes"][:1] * 2})


def test_an_unreadable_record_is_reported_with_its_log() -> None:
    net = ScriptedValidators()
    with raises(StorageError, "unreadable-record") as caught:
        net.restart({"votes": [*net.records["votes"], b"\x00"]})
    assert caught.value.where == "votes"
    assert "record 1" in caught.value.what
    net = ScriptedValidators()
    with raises(StorageError, "unreadable-record") as caught:
        net.restart({"votes": net.records["votes"], "blocks": [b"\x00"]})
    assert caught.value.where == "blocks"


def test_a_broken_block_log_halts() -> None:
    net = with_blocks(3)
    first, second, third = net.records["blocks"]
    for blocks in ([first, third], [second], [first, first]):
        with raises(HaltError, "broken-block-chain"):
            net.restart({"votes": net.records["votes"], "blocks": blocks})


def test_the_application_must_start_at_genesis() -> None:
    net = with_blocks(1)
    application = net.application
    arguments = (net.config, net.keys["p0"], net.validators, application, lambda p: True)
    with pytest.raises(MisuseError, match="height 1"):
        type(net.machine)(*arguments, {})


def test_a_stale_vote_log_halts() -> None:
    """The vote log is restored from a backup, and a certificate shows a vote that it lacks."""
    net = ScriptedValidators()
    backup = {log: list(records) for log, records in net.records.items()}
    block = net.block(b"1")
    net.give("p1", net.proposal(block))
    for name in ("p1", "p2"):
        net.give(name, net.vote(name, VoteKind.PREPARE, block_digest(block)))
    [mine] = net.voted(VoteKind.FINALIZE)
    for name in ("p1", "p2"):
        net.give(name, net.vote(name, VoteKind.FINALIZE, block_digest(block)))
    [finalized] = net.records["blocks"]
    assert mine.signature in decode_finalized(finalized).certificate.signatures
    whole = net.records
    net.restart(backup)
    with raises(HaltError, "vote-log-stale") as caught:
        net.give("p1", BlockBatch(Height(2), (finalized,)))
    assert "height 1" in caught.value.what
    net.restart({"votes": whole["votes"]})
    net.give("p1", BlockBatch(Height(2), (finalized,)))
    assert net.machine.height == 2, "the complete log does not halt"
