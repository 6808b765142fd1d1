"""End-to-end scenarios with seven validators, each run under all invariant checkers."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from pbft_harness import PbftCluster
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.ids import PeerId
from torchbft.protocols.pbft.messages import TimeoutCertificate, decode_message
from torchbft.protocols.pbft.state import Finalized
from torchbft.sim.pbft.adversaries import ADVERSARIES
from torchbft.sim.runtime.cluster import peer_names
from torchbft.sim.runtime.network import NetworkConditions

NAMES = peer_names(7)


@contextmanager
def scenario(*attacks: str, **options) -> Iterator[PbftCluster]:
    """Start seven validators, the last ones Byzantine, and assert no violations at the end."""
    attackers = dict(zip(reversed(NAMES), attacks, strict=False))
    pbft = PbftCluster(7, attackers=attackers, **options)
    pbft.cluster.start()
    yield pbft
    assert pbft.violations() == []


def assert_applied(
    pbft: PbftCluster, *txs: bytes, within: float, peers: list[PeerId] | None = None
) -> None:
    """Assert that ``peers``, by default all honest ones, execute the transactions in time."""
    names = peers or list(pbft.honest)
    assert pbft.cluster.run(within, lambda: pbft.applied(txs, names))


def views(pbft: PbftCluster) -> dict[int, int]:
    """Return a live mapping from each height to the view in which it was first finalized."""
    first: dict[int, int] = {}
    pbft.listeners.append(
        lambda peer, effect: (
            first.setdefault(effect.height, effect.view) if isinstance(effect, Finalized) else None
        )
    )
    return first


def test_a_block_takes_three_message_delays() -> None:
    with scenario(
        conditions=NetworkConditions(latency=0.05, jitter=1e-9), sync_seconds=0.0
    ) as pbft:
        pbft.cluster.run(1.0)
        start = pbft.cluster.clock.now
        for tx in (b"1", b"2", b"3", b"4"):
            pbft.submit(tx)
        assert_applied(pbft, b"1", b"4", within=1.0)
        assert pbft.cluster.clock.now - start == pytest.approx(3 * 0.05, abs=0.01)
        assert {pbft.height(name) for name in NAMES} == {1}


def test_a_single_transaction_waits_only_for_proposal_wait() -> None:
    with scenario() as pbft:
        pbft.submit(b"alone")
        assert_applied(pbft, b"alone", within=0.2 + 0.3)


def test_an_idle_cluster_makes_no_blocks_and_few_messages() -> None:
    with scenario() as pbft:
        pbft.cluster.run(60.0)
        before = pbft.cluster.messages
        pbft.cluster.run(60.0)
        assert {pbft.height(name) for name in NAMES} == {0}
        assert pbft.cluster.messages - before <= 7 * 60 / 4 + 7


def test_the_next_leader_takes_over_after_a_crash() -> None:
    with scenario() as pbft:
        leader = pbft.machine(NAMES[0]).leader
        pbft.cluster.crash(leader)
        pbft.submit(b"tx")
        rest = [name for name in NAMES if name != leader]
        assert_applied(pbft, b"tx", within=3.0, peers=rest)
        pbft.cluster.start(leader)
        assert_applied(pbft, b"tx", within=2.0, peers=[leader])


def test_a_crashed_leader_costs_one_timeout_in_sixteen_heights() -> None:
    with scenario() as pbft:
        first = views(pbft)
        pbft.cluster.crash(NAMES[3])
        rest = [name for name in NAMES if name != NAMES[3]]
        for i in range(16):
            pbft.submit(b"%d" % i)
            assert_applied(pbft, b"%d" % i, within=5.0, peers=rest)
        assert sum(view > 0 for view in first.values()) == 1


def test_f_crashes_are_tolerated_and_one_more_stalls_the_cluster() -> None:
    with scenario() as pbft:
        pbft.cluster.crash(NAMES[5])
        pbft.cluster.crash(NAMES[6])
        pbft.submit(b"1")
        assert_applied(pbft, b"1", within=10.0, peers=list(NAMES[:5]))
        pbft.cluster.crash(NAMES[4])
        pbft.submit(b"2")
        assert not pbft.cluster.run(300.0, lambda: pbft.applied([b"2"], NAMES[:1]))
        pbft.cluster.start(NAMES[4])
        assert_applied(pbft, b"2", within=130.0, peers=list(NAMES[:5]))


def test_the_cluster_recovers_from_a_simultaneous_crash() -> None:
    with scenario() as pbft:
        pbft.submit(b"before")
        assert_applied(pbft, b"before", within=2.0)
        pbft.submit(b"during")
        pbft.cluster.run(0.25)
        for name in NAMES:
            pbft.cluster.crash(name)
        pbft.cluster.run(5.0)
        pbft.cluster.start()
        pbft.submit(b"during")
        assert_applied(pbft, b"before", b"during", within=10.0)


def test_a_peer_seventy_blocks_behind_catches_up_in_seconds() -> None:
    with scenario() as pbft:
        away, rest = NAMES[0], list(NAMES[1:])
        pbft.cluster.crash(away)
        for i in range(70):  # more than one batch
            pbft.submit(b"%d" % i, rest)
            assert_applied(pbft, b"%d" % i, within=5.0, peers=rest)
        pbft.cluster.start(away)
        assert_applied(pbft, b"0", b"69", within=2.0, peers=[away])


def test_a_peer_that_missed_the_last_block_fetches_it() -> None:
    with scenario() as pbft:
        deaf = NAMES[0]
        for name in NAMES[1:]:
            pbft.cluster.network.degrade(name, deaf, 1.0)
        pbft.submit(b"tx")
        assert_applied(pbft, b"tx", within=5.0, peers=list(NAMES[1:]))
        pbft.cluster.network.heal(NetworkConditions())
        assert_applied(pbft, b"tx", within=5.0, peers=[deaf])


def test_a_partitioned_minority_finalizes_nothing_and_rejoins() -> None:
    with scenario() as pbft:
        few, many = NAMES[:2], NAMES[2:]
        pbft.cluster.network.partition(few, many)
        pbft.submit(b"few", few)
        pbft.submit(b"many", many)
        assert_applied(pbft, b"many", within=10.0, peers=list(many))
        pbft.cluster.run(30.0)
        assert {pbft.height(name) for name in few} == {0}
        pbft.cluster.network.heal(NetworkConditions())
        pbft.submit(b"few")
        assert_applied(pbft, b"few", b"many", within=130.0)


def test_an_even_partition_finalizes_nothing_until_it_heals() -> None:
    with scenario() as pbft:
        pbft.cluster.network.partition(NAMES[:3], NAMES[3:])
        pbft.submit(b"tx")
        pbft.cluster.run(20.0)
        assert {pbft.height(name) for name in NAMES} == {0}
        pbft.cluster.network.heal(NetworkConditions())
        assert_applied(pbft, b"tx", within=130.0)


@pytest.mark.parametrize("loss", [0.1, 0.4])
def test_a_lossy_network_only_delays_blocks(loss: float) -> None:
    with scenario(conditions=NetworkConditions(loss=loss, duplicate=0.1, reorder=0.2)) as pbft:
        for i in range(5):
            pbft.submit(b"%d" % i)
            assert_applied(pbft, b"%d" % i, within=200.0)


def test_clock_skew_and_drift_do_not_matter() -> None:
    pbft = PbftCluster(7)
    for i, node in enumerate(pbft.cluster.nodes.values()):
        node.skew, node.rate = 3600.0 * i, 1.0 + 0.02 * (i - 3)
    pbft.cluster.start()
    for i in range(5):
        pbft.submit(b"%d" % i)
        assert_applied(pbft, b"%d" % i, within=10.0)
    assert pbft.violations() == []


@pytest.mark.parametrize("attack", sorted(ADVERSARIES))
def test_two_attackers_neither_stall_the_cluster_nor_frame_anyone(attack: str) -> None:
    with scenario(attack, attack) as pbft:
        for i in range(12):
            txs = [b"%c/%d" % (author, i) for author in b"abc"]
            for tx in txs:
                pbft.submit(tx)
            assert_applied(pbft, *txs, within=60.0)


def test_double_voters_are_convicted() -> None:
    with scenario("double-voter", "double-voter") as pbft:
        pbft.submit(b"tx")
        assert_applied(pbft, b"tx", within=60.0)
        assert pbft.accused == (NAMES[5], NAMES[6])


def test_equivocating_leaders_are_convicted() -> None:
    with scenario("equivocator", "equivocator") as pbft:
        for i in range(14):
            pbft.submit(b"%d" % i)
            assert_applied(pbft, b"%d" % i, within=60.0)
        assert pbft.accused == (NAMES[5], NAMES[6])


@pytest.mark.parametrize("attack", ["silent", "censoring-leader", "selective-leader", "forger"])
def test_attackers_that_leave_no_evidence_are_not_accused(attack: str) -> None:
    with scenario(attack, attack) as pbft:
        for i in range(10):
            pbft.submit(b"a/%d" % i)
            assert_applied(pbft, b"a/%d" % i, within=60.0)
        assert pbft.accused == ()


def test_a_censored_transaction_is_included_by_the_next_leader() -> None:
    with scenario("censoring-leader", "censoring-leader") as pbft:
        for i in range(10):
            pbft.submit(b"a/%d" % i)
            pbft.submit(b"b/%d" % i)
            assert_applied(pbft, b"a/%d" % i, b"b/%d" % i, within=20.0)


class TooSmall(FaultModel):
    """An unsafe quorum size: two such quorums need not share an honest member."""

    __slots__ = ()

    @property
    def quorum(self) -> int:
        return self.f + 1


def test_a_too_small_quorum_forks_under_partition_and_is_reported() -> None:
    pbft = PbftCluster(7, faults=TooSmall(7))
    pbft.cluster.start()
    pbft.cluster.network.partition(NAMES[:3], NAMES[3:])
    pbft.submit(b"left", NAMES[:3])
    pbft.submit(b"right", NAMES[3:])
    pbft.cluster.run(30.0)
    found = " ".join(pbft.violations())
    assert "finalized another block at height 1" in found
    assert "bad certificate at height 1" in found
    assert "another state after height 1" in found


def test_view_changes_carry_timeout_certificates() -> None:
    """Control for the scenarios above: views really do change by certificate."""
    seen = []
    with scenario() as pbft:
        pbft.cluster._on_message = lambda peer, data: seen.append(decode_message(data))
        pbft.cluster.crash(pbft.machine(NAMES[0]).leader)
        pbft.submit(b"tx")
        pbft.cluster.run(5.0)
    carried = [getattr(m, "justification", None) for m in seen]
    assert any(isinstance(c, TimeoutCertificate) for c in carried)
