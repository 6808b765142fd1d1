"""The log of what a peer has received and when."""

from round_world import World
from torchbft.primitives.ids import PeerId
from torchbft.protocols.round.ledger import messages as m
from torchbft.protocols.round.ledger.messages import PayloadStatus
from torchbft.protocols.round.ledger.state import PayloadRef
from torchbft.protocols.round.roles import interface as io
from torchbft.protocols.round.roles.arrivals import MAX_HELD_SLOTS, ArrivalLog


def test_the_first_arrival_counts_and_old_rounds_are_forgotten() -> None:
    log = ArrivalLog()
    log.record(3, "commit", "a", 5.0)
    log.record(3, "commit", "a", 9.0)
    log.record(3, "commit", "b", 7.0)
    log.record(3, "open", "a", 8.0)
    assert sorted(log.delays(3, "commit", 6.0)) == [0.0, 1.0]
    assert log.time_of(3, "commit", "c") is None
    assert log.time_of(3, "commit", "a") == 5.0
    log.forget(4)
    assert log.delays(3, "commit", 0.0) == []


def test_two_transactions_are_held_per_slot() -> None:
    world, log = World(4).start(), ArrivalLog()
    for tag in (b"1", b"1", b"2", b"3"):
        tx = world.commit("peer-0", 0, tag)
        log.record_tx(m.parse(tx), tx, 0.0)
    assert len(log.txs(0, "commit", "peer-0")) == 2
    assert MAX_HELD_SLOTS >= 64 * 2 * 7 * 2


def test_a_payload_is_held_malformed_or_missing() -> None:
    log = ArrivalLog()
    good, bad, gone = (PayloadRef(n, n.encode() * 32, 1, b"t" * 32) for n in "gbx")
    log.record_payload(io.PayloadStored(0, PeerId("g"), b"g" * 32), 0.0)
    log.record_payload(io.PayloadRejected(0, PeerId("b"), b"b" * 32, "nan"), 0.0)
    log.record_payload(io.PayloadStored(0, PeerId("x"), b"another root".ljust(32)), 0.0)
    assert [log.status(0, item) for item in (good, bad, gone)] == [
        PayloadStatus.HELD,
        PayloadStatus.MALFORMED,
        PayloadStatus.MISSING,
    ]
    assert log.status(1, good) == PayloadStatus.MISSING
