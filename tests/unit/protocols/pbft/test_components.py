"""The mempool, leader schedule, block sync, configuration, height state and outbox."""

from contextlib import closing

import pytest

from checks import raises
from pbft_scripted import ScriptedValidators
from pbft_toy_app import ToyApplication
from torchbft.primitives.abci import TxResult
from torchbft.primitives.effects import Broadcast, Persist, Send
from torchbft.primitives.errors import CorruptLogError, MisuseError, PreconditionError
from torchbft.primitives.ids import Height, PeerId, View
from torchbft.primitives.keys import SigningKey
from torchbft.protocols.pbft import mempool as mempool_module
from torchbft.protocols.pbft.block_sync import (
    EARLY_MESSAGES,
    HISTORY_BYTES,
    RECENT_BLOCKS,
    REQUEST_INTERVAL,
    SERVES_PER_SECOND,
    BlockHistory,
    BlockSync,
    EarlyMessages,
)
from torchbft.protocols.pbft.certificates import Validator, ValidatorSet
from torchbft.protocols.pbft.leaders import MAX_DOUBLINGS, SKIPPED_HEIGHTS, LeaderSchedule
from torchbft.protocols.pbft.mempool import MAX_PENDING_PER_SENDER, Mempool
from torchbft.protocols.pbft.messages import (
    BATCH_BLOCKS,
    BATCH_BYTES,
    MAX_BLOCK_BYTES,
    MAX_TX_BYTES,
    Certificate,
    HeightStatus,
    VoteKind,
)
from torchbft.protocols.pbft.outbox import Outbox
from torchbft.protocols.pbft.state import MAX_BODIES, HeightState, PbftConfig, Tip
from torchbft.storage.wal import AppendLog

# -- mempool


def test_the_mempool_is_ordered_and_deduplicated() -> None:
    mempool = Mempool(ToyApplication())
    assert [mempool.add(tx, None) for tx in (b"b", b"a", b"b")] == [True, True, False]
    assert mempool.pending() == (b"b", b"a")
    assert mempool.version == 2
    mempool.remove([b"b", b"unknown"])
    assert mempool.pending() == (b"a",)


def test_the_mempool_drops_what_the_application_rejects() -> None:
    application = ToyApplication()
    mempool = Mempool(application)
    mempool.add(b"1", None)
    mempool.add(b"2", None)
    application.finalize_block(Height(1), [b"1", b"3"])
    assert not mempool.add(b"3", None)
    mempool.recheck()
    assert mempool.pending() == (b"2",)


@pytest.mark.parametrize("tx", [b"", bytes(MAX_TX_BYTES + 1)])
def test_empty_and_oversized_transactions_are_rejected(tx: bytes) -> None:
    assert not Mempool(ToyApplication()).add(tx, None)


def test_each_sender_has_a_mempool_quota() -> None:
    mempool = Mempool(ToyApplication())
    flooder, honest = PeerId("flooder"), PeerId("honest")
    taken = sum(mempool.add(b"%d" % i, flooder) for i in range(2 * MAX_PENDING_PER_SENDER))
    assert taken == MAX_PENDING_PER_SENDER
    assert mempool.add(b"x", honest)
    mempool.remove([b"0"])
    assert mempool.add(b"again", flooder), "removal frees the quota"


def test_the_mempool_is_bounded_in_count_and_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mempool_module, "MAX_PENDING_TXS", 3)
    mempool = Mempool(ToyApplication())
    assert [mempool.add(b"%d" % i, None) for i in range(4)] == [True, True, True, False]
    monkeypatch.setattr(mempool_module, "MAX_PENDING_BYTES", 10)
    mempool = Mempool(ToyApplication())
    assert [mempool.add(bytes([i]) * 4, None) for i in range(3)] == [True, True, False]
    mempool.remove([bytes([0]) * 4])
    assert mempool.add(bytes([2]) * 4, None)


def test_check_tx_is_skipped_for_duplicate_and_oversized_transactions() -> None:
    class Counting(ToyApplication):
        asked = 0

        def check_tx(self, tx: bytes) -> TxResult:
            self.asked += 1
            return super().check_tx(tx)

    application = Counting()
    mempool = Mempool(application)
    mempool.add(b"1", None)
    mempool.add(b"1", None)
    mempool.add(bytes(MAX_TX_BYTES + 1), None)
    assert application.asked == 1


# -- leaders


def members(n: int) -> ValidatorSet:
    return ValidatorSet(
        Validator(PeerId(f"p{i}"), SigningKey.derive(bytes(32), f"p{i}").public) for i in range(n)
    )


def test_leaders_rotate_over_heights_and_views() -> None:
    schedule = LeaderSchedule(members(4))
    assert [schedule.leader(Height(h), View(0)) for h in range(5)] == ["p0", "p1", "p2", "p3", "p0"]
    assert {schedule.leader(Height(1), View(v)) for v in range(4)} == set(members(4).names)


def test_a_failed_leader_is_skipped_for_a_while() -> None:
    schedule, validators = LeaderSchedule(members(4)), members(4)
    schedule.record(Height(1), PeerId("p2"), validators)  # p1 led view 0 and failed
    last = 1 + SKIPPED_HEIGHTS
    for height in range(2, last + 1):
        assert all(schedule.leader(Height(height), View(v)) != "p1" for v in range(8))
        schedule.record(Height(height), schedule.leader(Height(height), View(0)), validators)
    heights = range(last + 1, last + 5)
    leaders = []
    for height in heights:
        leaders.append(schedule.leader(Height(height), View(0)))
        schedule.record(Height(height), leaders[-1], validators)
    assert "p1" in leaders


def penalty(failures: int) -> int:
    """Return for how many heights p1 is skipped after this many consecutive failures."""
    schedule, validators, height = LeaderSchedule(members(4)), members(4), 0
    begun = 0
    while failures:
        height += 1
        first = schedule.leader(Height(height), View(0))
        proposer = first
        if first == "p1":
            failures, begun = failures - 1, height
            proposer = schedule.leader(Height(height), View(1))
        schedule.record(Height(height), proposer, validators)
    while all(schedule.leader(Height(height + 1), View(v)) != "p1" for v in range(4)):
        height += 1
        schedule.record(Height(height), schedule.leader(Height(height), View(0)), validators)
    return height - begun


def test_the_penalty_doubles_up_to_a_limit() -> None:
    assert [penalty(n) for n in (1, 2, 3)] == [16, 32, 64]
    assert penalty(MAX_DOUBLINGS + 3) == SKIPPED_HEIGHTS * 2**MAX_DOUBLINGS


def test_at_most_f_leaders_are_skipped() -> None:
    schedule, validators = LeaderSchedule(members(4)), members(4)
    schedule.record(Height(1), PeerId("p3"), validators)  # p1 and p2 failed, but f = 1
    led = {schedule.leader(Height(2), View(v)) for v in range(4)}
    assert len(led) == 3
    schedule.record(Height(2), schedule.leader(Height(2), View(1)), validators)
    assert len({schedule.leader(Height(3), View(v)) for v in range(4)}) == 3


def test_the_limit_on_skipped_leaders_is_in_voting_power() -> None:
    heavy = ValidatorSet(
        Validator(v.name, v.public, 5 if v.name == "p1" else 1) for v in members(7).validators
    )
    schedule = LeaderSchedule(heavy)  # total power 11 and f = 3, so p1 alone exceeds f
    schedule.record(Height(1), PeerId("p2"), heavy)
    assert "p1" in {schedule.leader(Height(2), View(v)) for v in range(7)}


def test_the_schedule_depends_only_on_the_chain() -> None:
    one, two = LeaderSchedule(members(7)), LeaderSchedule(members(7))
    for height, proposer in enumerate(["p2", "p2", "p5", "outsider", "p0", "p6"], 1):
        one.record(Height(height), PeerId(proposer), members(7))
        two.record(Height(height), PeerId(proposer), members(7))
    views = [View(v) for v in range(7)]
    assert [one.leader(Height(7), v) for v in views] == [two.leader(Height(7), v) for v in views]


# -- catching up


def test_history_serves_bounded_batches() -> None:
    history = BlockHistory(())
    for height in range(1, 101):
        history.append(Height(height), b"%d" % height)
    assert history.batch(Height(99), Height(101)) == (b"99", b"100")
    assert len(history.batch(Height(1), Height(101))) == BATCH_BLOCKS
    assert history.batch(Height(50), Height(50)) == ()


def test_a_batch_respects_the_byte_limit_but_holds_at_least_one_block() -> None:
    history = BlockHistory(())
    for height, size in ((1, BATCH_BYTES // 2), (2, BATCH_BYTES // 2), (3, 1), (4, BATCH_BYTES)):
        history.append(Height(height), bytes(size))
    assert list(map(len, history.batch(Height(1), Height(5)))) == [BATCH_BYTES // 2] * 2
    assert list(map(len, history.batch(Height(4), Height(5)))) == [BATCH_BYTES]


def test_evicted_blocks_are_read_from_the_log() -> None:
    log: list[bytes] = []
    history = BlockHistory(log)
    for height in range(1, 41):
        log.append(height.to_bytes(HISTORY_BYTES // 20, "big"))
        history.append(Height(height), log[-1])
    assert sum(map(len, history._recent.values())) <= HISTORY_BYTES
    assert [history.get(Height(height)) for height in (1, 2, 40)] == [log[0], log[1], log[39]]
    assert history.get(Height(0)) is history.get(Height(41)) is None
    assert BlockHistory(()).get(Height(1)) is None


@pytest.mark.parametrize(("logged", "cached"), [(1000, RECENT_BLOCKS), (300, 700), (0, 1000)])
def test_old_blocks_stay_cached_only_if_the_log_lacks_them(logged, cached) -> None:
    blocks = {Height(height): height.to_bytes(2, "big") for height in range(1, 1001)}
    history = BlockHistory([*blocks.values()][:logged])
    for height, block in blocks.items():
        history.append(height, block)
    assert len(history._recent) == cached
    assert {height: history.get(height) for height in blocks} == blocks


def test_a_failed_read_serves_nothing_but_a_damaged_log_is_an_error(tmp_path) -> None:
    path = tmp_path / "blocks.log"
    with closing(AppendLog(path)) as log:
        log.append(b"first")
        log.append(b"second")
        history = BlockHistory(log)
        stored = path.read_bytes()
        path.unlink()
        assert history.get(Height(1)) is None
        path.write_bytes(stored.replace(b"first", b"wrong"))
        with pytest.raises(CorruptLogError):
            history.get(Height(1))


def test_early_messages_are_bounded_per_sender() -> None:
    early = EarlyMessages()
    flooder, honest = PeerId("flooder"), PeerId("honest")
    for i in range(2 * EARLY_MESSAGES):
        early.hold(flooder, b"%d" % i)
    early.hold(honest, b"mine")
    early.hold(honest, b"mine")
    early.hold(honest, bytes(5 * 1024 * 1024))
    assert early.senders() == [flooder, honest]
    released = early.release()
    assert len(released) == EARLY_MESSAGES + 1
    assert released[-1] == (honest, b"mine")
    assert early.release() == []


def test_responses_are_rate_limited_per_peer() -> None:
    out, at_height_2 = Outbox(), HeightState(Height(2), members(4))
    sync = BlockSync(PeerId("p0"), [b"block 1"], out)

    def responses(peer: str, now: float) -> int:
        sync.on_request(PeerId(peer), HeightStatus(Height(1)), at_height_2, now)
        return len(out.drain())

    assert sum(responses("a", i / 1000) for i in range(900)) == SERVES_PER_SECOND
    assert responses("b", 0.9) == 1
    assert responses("a", 1.0) == 1


def test_block_requests_are_rate_limited() -> None:
    out, sent = Outbox(), []
    sync = BlockSync(PeerId("p0"), (), out)
    for now in (0.0, REQUEST_INTERVAL * 0.9, REQUEST_INTERVAL):
        sync.request_blocks(PeerId("p1"), Height(1), now)
        sent.append(len(out.drain()))
    assert sent == [1, 0, 1]


# -- configuration and state


@pytest.mark.parametrize(
    "settings",
    [
        {"proposal_wait": 2.0},
        {"proposal_wait": -1.0},
        {"resend": 0.0},
        {"max_block_bytes": 0},
        {"max_block_bytes": MAX_BLOCK_BYTES + 1},
    ],
)
def test_invalid_settings_are_rejected(settings: dict[str, float]) -> None:
    with raises(PreconditionError, "invalid-pbft-config"):
        PbftConfig(bytes(32), PeerId("a"), **settings)


def test_an_application_hash_must_be_32_bytes() -> None:
    with pytest.raises(MisuseError):
        Tip(Height(0), bytes(32), b"short")


def state() -> HeightState:
    return HeightState(Height(1), members(4))


def test_votes_are_kept_for_a_window_of_views() -> None:
    height = state()
    height.enter(View(10), None)
    assert [v for v in range(30) if height.in_window(View(v))] == list(range(8, 19))


def test_entering_a_view_drops_old_votes() -> None:
    net, height = ScriptedValidators(), state()
    for view in range(6):
        vote = net.vote(PeerId("p1"), VoteKind.PREPARE, b"d" * 32, view=view)
        height.slot(VoteKind.PREPARE, View(view))[PeerId("p1")] = vote
    height.enter(View(5), None)
    assert sorted(view for _, view in height.votes) == [3, 4, 5]


def test_stored_blocks_are_bounded_and_the_locked_one_is_kept() -> None:
    net, height = ScriptedValidators(), state()
    blocks = [(bytes([i]) * 32, net.block(b"%d" % i)) for i in range(2 * MAX_BODIES)]
    locked = blocks[0][0]
    height.signed.learn(Certificate(VoteKind.PREPARE, Height(1), View(0), locked, (), ()))
    for digest, block in blocks:
        height.keep_body(digest, block)
    assert len(height.bodies) == MAX_BODIES
    assert locked in height.bodies
    assert blocks[-1][0] in height.bodies


def test_only_messages_that_peers_may_need_are_resent() -> None:
    height = state()
    for kind, view in (
        (VoteKind.PREPARE, 0),
        (VoteKind.FINALIZE, 0),
        (VoteKind.TIME_OUT, 0),
        (VoteKind.PREPARE, 1),
        (VoteKind.FINALIZE, 1),
        (VoteKind.TIME_OUT, 1),
        (VoteKind.PREPARE, 2),
    ):
        height.own_messages[kind, View(view)] = f"{kind.name} {view}".encode()
    height.enter(View(2), None)
    assert height.messages_to_resend() == [b"PREPARE 2", b"FINALIZE 1"]


def test_effects_are_ordered_persist_send_apply() -> None:
    out = Outbox()
    out.apply("applied")
    out.send(PeerId("a"), HeightStatus(Height(1)))
    out.broadcast(b"all")
    out.persist("votes", b"record")
    kinds = [type(effect) for effect in out.drain()]
    assert kinds == [Persist, Send, Broadcast, str]
    assert out.drain() == []
