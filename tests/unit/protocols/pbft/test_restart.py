"""C29: a validator that restarts signs nothing twice, forgets no lock, and finds its way back."""

import pytest

from checks import raises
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
from torchbft.sim.pbft.scripted import ScriptedValidators


def messages(table: ScriptedValidators) -> list[bytes]:
    return [e.message for e in table.effects if isinstance(e, Broadcast)]


def test_c29_a_restarted_leader_sends_its_proposal_again_and_no_other() -> None:
    table = ScriptedValidators(me=1)
    table.give_tx(b"1")
    before = messages(table)
    table.restart()
    assert messages(table) == before
    table.give_tx(b"2")
    assert table.sent(Proposal) == []


def test_c29_a_restarted_validator_prepares_no_second_block() -> None:
    table = ScriptedValidators()
    table.give("p1", table.proposal(table.block(b"1")))
    before = messages(table)
    table.restart()
    assert messages(table) == before
    table.give("p1", table.proposal(table.block(b"2")))
    assert table.voted(VoteKind.PREPARE) == []


def test_c29_the_lock_survives() -> None:
    table = ScriptedValidators()
    block = table.block(b"1")
    table.give("p1", table.proposal(block))
    for name in ("p1", "p2"):
        table.give(name, table.vote(name, VoteKind.PREPARE, block_digest(block)))
    assert len(table.voted(VoteKind.FINALIZE)) == 1
    table.restart()
    table.wait(2.1)
    [vote] = table.voted(VoteKind.TIME_OUT)
    assert vote.high == 1


def test_c29_a_time_out_survives() -> None:
    table = ScriptedValidators()
    table.give_tx(b"1")
    table.wait(2.1)
    [timeout] = table.sent(Timeout)
    table.restart()
    assert table.sent(Timeout) == [timeout]
    table.give("p1", table.proposal(table.block(b"1")))
    assert table.voted(VoteKind.PREPARE) == []


def test_the_view_survives_with_its_proposal() -> None:
    table = ScriptedValidators()
    block = table.block(b"1", view=1)
    table.give(table.leader(1), table.proposal(block, view=1, justification=table.timeouts(0)))
    table.restart()
    assert table.machine.view == 1


def test_what_led_to_a_view_survives_a_time_out_of_it() -> None:
    """A liar may have shown it to us alone. We sign nothing in the view before any more, and the
    others could never leave that."""
    table = ScriptedValidators()
    table.give("p1", table.timeouts(0))
    table.wait(10.0)
    assert {vote.view for vote in table.voted(VoteKind.TIME_OUT)} == {1}
    table.restart()
    assert table.machine.view == 1
    table.wait(10.0)
    assert table.timeouts(0) in table.sent(TimeoutCertificate)


def test_a_block_that_was_prepared_can_be_handed_out_after_a_restart() -> None:
    table = ScriptedValidators()
    block = table.block(b"1")
    table.give("p1", table.proposal(block))
    table.restart()
    for name in ("p1", "p2"):
        table.give(name, table.vote(name, VoteKind.PREPARE, block_digest(block)))
    for name in ("p1", "p2"):
        table.give(name, table.vote(name, VoteKind.FINALIZE, block_digest(block)))
    assert [f.block for f in table.applied(Finalized)] == [block]


def with_blocks(count: int) -> ScriptedValidators:
    table = ScriptedValidators()
    for i in range(count):
        block = table.finalized(table.block(b"%d" % i))
        table.give("p1", BlockBatch(table.machine.height, (encode(block),)))
    assert table.machine.height == count + 1
    return table


def test_finalized_blocks_are_executed_again() -> None:
    table = with_blocks(5)
    tip, state = table.machine.tip, table.application.info()
    table.restart()
    assert table.machine.tip == tip
    assert table.application.info() == state
    assert table.applied(Finalized) == [], "they were reported before"


def test_votes_beyond_the_blocks_count_when_their_height_comes() -> None:
    """The blocks were lost, the votes were not: nothing of the later height is signed again."""
    table = with_blocks(2)
    block = table.block(b"late")
    table.give(table.leader(), table.proposal(block))
    [vote] = table.voted(VoteKind.PREPARE)
    blocks = table.records["blocks"]
    table.restart({"votes": table.records["votes"], "blocks": []})
    assert table.machine.height == 1
    table.give("p1", BlockBatch(table.machine.height, tuple(blocks)))
    assert table.machine.height == 3
    table.give(table.leader(), table.proposal(table.block(b"another")))
    assert table.voted(VoteKind.PREPARE) == []
    table.wait(1.0)
    assert vote in table.sent(Vote)


def test_lost_signing_state_halts() -> None:
    table = with_blocks(2)
    with raises(HaltError, "vote-log-missing") as caught:
        table.restart({"blocks": table.records["blocks"]})
    assert caught.value.hint


@pytest.mark.parametrize("fields", [(bytes(32), None), (None, bytes(32))])
def test_signing_state_of_another_key_or_run_halts(fields) -> None:
    table = ScriptedValidators()
    run_id, public = fields
    own = (run_id or table.run_id, public or table.keys["p0"].public)
    with raises(HaltError, "vote-log-mismatch"):
        table.restart({"votes": [encode(SignerRecord(*own))]})


def test_a_log_that_begins_elsewhere_halts() -> None:
    table = ScriptedValidators()
    table.give("p1", table.proposal(table.block(b"1")))
    with raises(HaltError, "vote-log-missing"):
        table.restart({"votes": table.records["votes"][1:]})
    with raises(HaltError, "vote-log-missing"):
        table.restart({"votes": table.records["votes"][:1] * 2})


def test_an_unreadable_record_is_named() -> None:
    table = ScriptedValidators()
    with raises(StorageError, "unreadable-record") as caught:
        table.restart({"votes": [*table.records["votes"], b"\x00"]})
    assert caught.value.where == "votes"
    assert "record 1" in caught.value.what
    table = ScriptedValidators()
    with raises(StorageError, "unreadable-record") as caught:
        table.restart({"votes": table.records["votes"], "blocks": [b"\x00"]})
    assert caught.value.where == "blocks"


def test_blocks_that_do_not_chain_halt() -> None:
    table = with_blocks(3)
    first, second, third = table.records["blocks"]
    for blocks in ([first, third], [second], [first, first]):
        with raises(HaltError, "broken-block-chain"):
            table.restart({"votes": table.records["votes"], "blocks": blocks})


def test_an_application_with_a_past_is_our_own_mistake() -> None:
    table = with_blocks(1)
    application = table.application
    arguments = (table.config, table.keys["p0"], table.validators, application, lambda p: True)
    with pytest.raises(MisuseError, match="height 1"):
        type(table.machine)(*arguments, {})


def test_signing_state_older_than_the_ledger_halts() -> None:
    """The votes come from a backup: a certificate shows a vote that they do not hold."""
    table = ScriptedValidators()
    backup = {log: list(records) for log, records in table.records.items()}
    block = table.block(b"1")
    table.give("p1", table.proposal(block))
    for name in ("p1", "p2"):
        table.give(name, table.vote(name, VoteKind.PREPARE, block_digest(block)))
    [mine] = table.voted(VoteKind.FINALIZE)
    for name in ("p1", "p2"):
        table.give(name, table.vote(name, VoteKind.FINALIZE, block_digest(block)))
    [finalized] = table.records["blocks"]
    assert mine.signature in decode_finalized(finalized).certificate.signatures
    whole = table.records
    table.restart(backup)
    with raises(HaltError, "vote-log-stale") as caught:
        table.give("p1", BlockBatch(Height(2), (finalized,)))
    assert "height 1" in caught.value.what
    table.restart({"votes": whole["votes"]})
    table.give("p1", BlockBatch(Height(2), (finalized,)))
    assert table.machine.height == 2, "with the whole log all is well"
