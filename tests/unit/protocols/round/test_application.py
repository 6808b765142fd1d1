"""The application's ABCI calls: visibility, hashes, mempool, proposals and snapshots."""

import random

import pytest

from checks import raises
from round_world import World
from torchbft.primitives.abci import AppSnapshot
from torchbft.primitives.errors import DecodeError, MisuseError, PreconditionError
from torchbft.primitives.evidence import Evidence, Fault
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.wire import MAX_ITEM_BYTES, encode
from torchbft.protocols.round.ledger import events as ev
from torchbft.protocols.round.ledger import messages as m
from torchbft.protocols.round.ledger import state as states
from torchbft.protocols.round.ledger.application import (
    MAX_INVALID_EVIDENCE,
    SNAPSHOTS_KEPT,
    TX_FRAME_BYTES,
    RoundApplication,
)
from torchbft.protocols.round.ledger.kinds import INVALID_EVIDENCE
from torchbft.protocols.round.ledger.messages import MAX_STATEMENT_BYTES
from torchbft.protocols.round.ledger.state import decode_state
from torchbft.protocols.round.ledger.transition import CODE_REJECTED, record
from torchbft.protocols.round.ledger.validation import tx_error


class Driven(World):
    """A world whose blocks go through an application."""

    def __init__(self, n: int = 4, **genesis: object) -> None:
        super().__init__(n, **genesis)
        self.application = RoundApplication(self.genesis)
        self.hashes = [self.application.info().last_app_hash]

    def block(self, *txs: bytes):
        height = self.application.info().last_height + 1
        result = self.application.finalize_block(height, txs)
        self.hashes.append(result.app_hash)
        self.application.commit()
        self.events += result.events
        self.state = self.application.state
        return result


def test_finalize_computes_and_commit_makes_visible() -> None:
    world = World(4)
    application = RoundApplication(world.genesis)
    before = application.state
    result = application.finalize_block(1, [world.ready(name) for name in world.names])
    assert application.state is before
    assert [r.code for r in result.tx_results] == [0] * 4
    assert result.events == (ev.RoundOpened(0),)
    assert application.commit() == 1
    assert application.state.phase == "commit"
    assert application.info().last_height == 1


def test_only_the_next_height_is_finalized_and_only_a_finalized_block_commits() -> None:
    application = RoundApplication(World(4).genesis)
    for height in (0, 2):
        with raises(MisuseError, "unexpected-height"):
            application.finalize_block(height, [])
    with raises(MisuseError, "commit-without-block"):
        application.commit()
    application.finalize_block(1, [])
    application.finalize_block(1, [])
    application.commit()
    with raises(MisuseError, "unexpected-height"):
        application.finalize_block(1, [])


def test_the_hash_changes_only_when_a_round_ends() -> None:
    world = Driven(4)
    world.start()
    world.play_round(0)
    world.block()
    world.block(*(world.closing(name, 1, "commit", ()) for name in world.names))
    assert world.state.current.number == 1, "the root is missing, so the window stays open"
    world.block(world.rooted("peer-0", 0))
    moved = [a != b for a, b in zip(world.hashes, world.hashes[1:], strict=False)]
    assert moved == [False, False, False, True, False, False, True]


def test_an_invalid_or_different_genesis_is_rejected() -> None:
    for wrong in ({"m_min": 4}, {"m_min": 0}, {"f": 2}, {"rounds": 0}, {"samples": 0}):
        with raises(PreconditionError, "invalid-genesis") as caught:
            RoundApplication(World(4, **wrong).genesis)
        assert str(*wrong.values()) in str(caught.value)
    application = RoundApplication(World(4).genesis)
    assert application.init_chain(encode(World(4).genesis)) == application.info().last_app_hash
    with raises(MisuseError, "genesis-mismatch"):
        application.init_chain(encode(World(7).genesis))
    with pytest.raises(DecodeError):
        application.init_chain(b"junk")


def test_a_block_with_an_invalid_transaction_is_rejected_in_any_order() -> None:
    world = Driven(4)
    world.start()
    good = [world.commit(name, 0) for name in world.names]
    bad = [
        world.commit("peer-0", 4),
        world.ready("peer-0"),
        b"junk",
        good[0],
        good[0][:-1] + bytes([good[0][-1] ^ 1]),
    ]
    for process in (RoundApplication(world.genesis), world.application):
        process.state = world.state
        assert process.process_proposal(2, good)
        for tx in bad:
            for at in range(len(good) + 1):
                assert not process.process_proposal(2, [*good[:at], tx, *good[at:]])


def test_a_third_statement_for_a_slot_invalidates_a_block_in_any_order() -> None:
    world = Driven(4)
    world.start()
    three = [world.commit("peer-0", 0, tag) for tag in (b"1", b"2", b"3")]
    for i in range(3):
        rotated = three[i:] + three[:i]
        assert world.application.process_proposal(2, rotated[:2])
        assert not world.application.process_proposal(2, rotated)
    result = world.block(*three)
    assert [r.code == 0 for r in result.tx_results] == [True, False, False]
    assert result.tx_results[2].code == CODE_REJECTED


@pytest.mark.parametrize("seed", range(6))
def test_cached_validation_agrees_with_validating_after_each_transaction(seed: int) -> None:
    """Proposals are checked with cached results and ``slot_conflict``, not ``tx_error``."""
    rng, world = random.Random(seed), Driven(4)
    world.start()
    world.play_round(0)
    number = world.state.current.number
    pool = [world.rooted(name, 0) for name in world.names[:2]] + [world.void("peer-2", 0)]
    for name in world.names:
        pool += [world.commit(name, number, tag) for tag in (b"", b"1", b"2")]
        pool += [world.closing(name, number, "commit", ()), world.open(name, number - 1)]
        pool += [world.commit(name, number + 2), world.attest(name, 0)]
    for _ in range(40):
        txs = rng.choices(pool, k=rng.randrange(1, 8))
        state, good = world.state, True
        for tx in txs:
            good = good and tx_error(tx, state) is None
            state = record(state, tx) if good else state
        assert world.application.process_proposal(5, txs) == good
        chosen = world.application.prepare_proposal(5, txs, 1 << 20)
        assert world.application.process_proposal(5, chosen)
        assert (chosen == txs) >= good


def test_a_finalized_transaction_does_not_reenter_the_mempool() -> None:
    world = Driven(4)
    world.start()
    tx = world.commit("peer-0", 0)
    world.block(tx)
    again = world.application.check_tx(tx)
    assert (again.code, again.log) == (CODE_REJECTED, "already on the ledger")


def test_a_flood_of_valid_statements_evicts_no_other_authors() -> None:
    """CometBFT does not report the sender, so the limits apply to the signer."""
    world = Driven(4)
    world.start()
    flood = [world.commit("peer-3", 0, b"%d" % i) for i in range(200)]
    flood += [world.open("peer-3", 1, b"%d" % i) for i in range(200)]
    codes = [world.application.check_tx(tx).code for tx in flood]
    assert [code == 0 for code in codes] == ([True] * 2 + [False] * 198) * 2
    assert [world.application.check_tx(tx).code for tx in flood] == codes, (
        "a duplicate gets the same result"
    )
    honest = [world.commit(name, 0) for name in world.names[:3]]
    assert {world.application.check_tx(tx).code for tx in honest} == {0}
    chosen = world.application.prepare_proposal(2, flood, 1 << 20)
    assert set(honest) < set(chosen)
    assert len(chosen) == 2 + 2 + 3
    world.block(*chosen)
    assert world.application.pending() == []
    assert world.application.check_tx(world.attest("peer-3", 0)).code == 0, (
        "the count resets with each block"
    )


def test_invalid_evidence_is_verified_only_a_few_times_per_author_and_block() -> None:
    """Verifying it is expensive, and a Byzantine member can produce any amount."""
    verified: list[Evidence] = []

    def check(evidence: Evidence, public: bytes) -> bool:
        verified.append(evidence)
        return evidence.statements == (b"true",)

    world = Driven(4)
    world.application = application = RoundApplication(world.genesis, {Fault.DOUBLE_VOTE: check})
    world.start()

    def submit(author: str, statement: bytes, signer: str = "") -> str | None:
        evidence = Evidence(Fault.DOUBLE_VOTE, "peer-1", 0, (statement,))
        tx = m.EvidenceTx(*world.head(author, 0), evidence)
        return application.mempool_error(world.sign(tx, signer or author))

    assert {submit("peer-0", b"%d" % i, "peer-3") for i in range(9)} == {"not signed by peer-0"}
    errors = [submit("peer-3", b"%d" % i) for i in range(50)]
    assert errors[:MAX_INVALID_EVIDENCE] == [INVALID_EVIDENCE] * MAX_INVALID_EVIDENCE
    assert all("too much" in error for error in errors[MAX_INVALID_EVIDENCE:])
    assert len(verified) == MAX_INVALID_EVIDENCE
    assert submit("peer-0", b"true") is None, "other authors are not affected"
    assert application.mempool_error(world.commit("peer-3", 0)) is None
    true = m.EvidenceTx(
        *world.head("peer-3", 0), Evidence(Fault.DOUBLE_VOTE, "peer-1", 0, (b"true",))
    )
    assert application.check_tx(world.sign(true)).code == CODE_REJECTED
    assert application.process_proposal(2, [world.sign(true)]), "the limit is local to the mempool"
    world.block(world.commit("peer-0", 0))
    assert submit("peer-3", b"true") is None, "the count resets with each block"


def test_the_mempool_limits_each_author(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("torchbft.protocols.round.ledger.application.MAX_PENDING_PER_AUTHOR", 3)
    world = Driven(4)
    world.start()
    many = [world.commit("peer-0", 0), world.open("peer-0", 0), world.attest("peer-0", 0)]
    assert [world.application.check_tx(tx).code for tx in many] == [0] * 3
    late = world.application.check_tx(world.closing("peer-0", 0, "commit", ()))
    assert late.code == CODE_REJECTED
    assert "3 statements by peer-0" in late.log
    assert world.application.check_tx(world.commit("peer-1", 0)).code == 0


def test_a_proposal_takes_the_mempool_first_and_skips_invalid_transactions() -> None:
    world = Driven(4)
    world.start()
    mine, seen = world.commit("peer-0", 0), world.commit("peer-1", 0)
    assert world.application.check_tx(seen).code == 0
    chosen = world.application.prepare_proposal(2, [mine, b"junk", mine], 10_000)
    assert chosen == [seen, mine]
    assert world.application.process_proposal(2, chosen)
    max_bytes = len(seen) + TX_FRAME_BYTES
    assert world.application.prepare_proposal(2, [mine], max_bytes) == [seen]
    assert world.application.prepare_proposal(2, [mine], max_bytes - 1) == []
    assert world.application.pending() == [seen]
    world.block(seen)
    assert world.application.prepare_proposal(3, [], 10_000) == []
    assert world.application.pending() == []


def test_the_last_result_of_a_block_holds_the_state_digest() -> None:
    world = Driven(4)
    digests = []
    for txs in ([world.ready(name) for name in world.names], [world.commit("peer-0", 0), b"junk"]):
        result = world.block(*txs)
        assert [r.data for r in result.tx_results[:-1]] == [b""] * (len(txs) - 1)
        assert result.tx_results[-1].data == world.state.digest()
        digests.append(world.state.digest())
    rejected = world.block(b"junk").tx_results[-1]
    assert (rejected.code, rejected.data) == (CODE_REJECTED, digests[-1])
    assert world.block().tx_results == ()
    assert digests[0] != digests[1] != world.hashes[0], "the application hash waits for the round"
    assert world.hashes == [world.hashes[0]] * 5


def test_a_saved_state_resumes_at_any_height() -> None:
    world = Driven(4)
    blocks = [[world.ready(name) for name in world.names], [world.commit("peer-0", 0)], []]
    for txs in blocks:
        world.block(*txs)
        again = RoundApplication(world.genesis)
        again.resume(world.application.saved())
        assert again.info() == world.application.info()
        assert again.state == world.state
        assert again.saved() == world.application.saved()
    more = [world.commit(name, 0) for name in world.names[1:]]
    height = world.application.info().last_height + 1
    assert again.finalize_block(height, more) == world.application.finalize_block(height, more)


def test_an_uncommitted_block_is_finalized_again_after_a_restart() -> None:
    world = Driven(4)
    world.block(*(world.ready(name) for name in world.names))
    saved = world.application.saved()
    txs = [world.commit(name, 0) for name in world.names]
    first = world.application.finalize_block(2, txs)
    assert world.application.saved() == saved, "only a commit changes what is saved"
    restarted = RoundApplication(world.genesis)
    restarted.resume(saved)
    with raises(MisuseError, "commit-without-block"):
        restarted.commit()
    assert restarted.finalize_block(2, txs) == first
    restarted.commit()
    world.application.commit()
    assert restarted.saved() == world.application.saved()


def test_a_damaged_or_foreign_saved_state_is_rejected() -> None:
    world = Driven(4)
    world.block(*(world.ready(name) for name in world.names))
    saved = world.application.saved()
    fresh = RoundApplication(world.genesis)
    other = RoundApplication(World(7).genesis)
    for bad in (b"", b"junk", saved[:-1], saved + b"x", other.saved()):
        with pytest.raises(DecodeError):
            fresh.resume(bad)
    assert fresh.info().last_height == 0
    fresh.resume(saved)
    assert fresh.info().last_height == 1


def test_snapshots_exist_where_a_round_ended_and_restore_that_state() -> None:
    world = Driven(4, rounds=9)
    world.start()
    for number in range(4):
        world.play_round(number)
    snapshots = world.application.list_snapshots()
    assert [s.height for s in snapshots] == [10, 13][-SNAPSHOTS_KEPT:]
    newest = snapshots[-1]
    chunks = [world.application.load_snapshot_chunk(newest.height, i) for i in range(newest.chunks)]
    joiner = RoundApplication(world.genesis)
    assert joiner.offer_snapshot(newest, world.hashes[-1])
    for index, chunk in enumerate(chunks):
        assert joiner.apply_snapshot_chunk(index, chunk)
    assert joiner.info() == world.application.info()
    assert joiner.state == world.application.state
    last = [world.rooted("peer-0", 3), *(world.commit(n, 4) for n in world.names)]
    one = joiner.finalize_block(14, last)
    two = world.application.finalize_block(14, last)
    assert one == two


def test_a_snapshot_that_does_not_match_the_hash_is_rejected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = Driven(4)
    world.start()
    world.play_round(0)
    newest = world.application.list_snapshots()[-1]
    whole = world.application.load_snapshot_chunk(newest.height, 0)
    joiner = RoundApplication(world.genesis)
    assert not joiner.apply_snapshot_chunk(0, whole), "none was offered"
    for data, app_hash in (
        (whole, b"h" * 32),
        (whole[:-1] + b"\0", world.hashes[-1]),
        (b"junk", world.hashes[-1]),
    ):
        assert joiner.offer_snapshot(newest, app_hash)
        assert not joiner.apply_snapshot_chunk(0, data)
    assert not joiner.offer_snapshot(AppSnapshot(9, 0, b""), b"h" * 32)
    assert not joiner.offer_snapshot(AppSnapshot(9, 10**9, b""), b"h" * 32)
    assert joiner.offer_snapshot(newest, world.hashes[-1])
    assert not joiner.apply_snapshot_chunk(1, whole)
    monkeypatch.setattr(states, "MAX_STATE_BYTES", 10)
    with pytest.raises(DecodeError):
        decode_state(whole)


def test_queries_return_the_state_and_the_height() -> None:
    world = Driven(4)
    world.start()
    assert world.application.query("state", b"") == encode(world.state)
    assert world.application.query("height", b"") == b"1"
    with raises(MisuseError, "unknown-query"):
        world.application.query("weather", b"")


@pytest.mark.parametrize(
    ("version", "limit"), [(1, MAX_ITEM_BYTES), (LATEST_VERSION, MAX_STATEMENT_BYTES)]
)
def test_an_oversized_transaction_is_not_cached(version: int, limit: int) -> None:
    application = RoundApplication(World(4, version=version).genesis)
    huge = bytes(limit + 1)
    assert "more than" in str(application.validation_error(huge))
    assert "more than" in str(application.mempool_error(huge))
    assert huge not in application._validity
