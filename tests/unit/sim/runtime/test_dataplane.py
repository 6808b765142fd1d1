"""The simulated data plane: transfer times, losses, and which holders a fetch asks."""

from random import Random

from torchbft.primitives.ids import PeerId
from torchbft.sim.runtime.cluster import Cluster
from torchbft.sim.runtime.dataplane import TRY_SECONDS, SimulatedDataPlane
from torchbft.sim.runtime.network import Network, NetworkConditions

A, B, C = (PeerId(name) for name in "abc")
ROOT, SIZE = b"r" * 32, 100_000
LATENCY, BANDWIDTH = 0.1, 1e6
ARRIVAL = LATENCY + SIZE / BANDWIDTH
"""The uplink and the downlink transmit concurrently."""


class Idle:
    def start(self, now: float) -> list[object]:
        return []

    def handle(self, event: object, now: float) -> list[object]:
        return []

    def deadline(self) -> None:
        return None


class Plane:
    """Three running peers. ``stored`` records when each received the blob."""

    def __init__(self, silent: tuple[PeerId, ...] = ()) -> None:
        conditions = NetworkConditions(latency=LATENCY, jitter=1e-9, bandwidth=BANDWIDTH)
        network = Network(Random(1), conditions)
        self.cluster = Cluster([A, B, C], lambda name, records: Idle(), network, Random(2))
        self.cluster.start()
        self.stored: list[tuple[float, PeerId]] = []
        self.asked: list[PeerId] = []
        self.plane = SimulatedDataPlane(self.cluster, self._store, self._serves)
        self._silent = silent
        self.wanted = True

    def _store(self, peer: PeerId, root: bytes) -> None:
        assert root == ROOT
        self.stored.append((round(self.cluster.clock.now, 4), peer))

    def _serves(self, holder: PeerId) -> bool:
        self.asked.append(holder)
        return holder not in self._silent

    def fetch(self, *holders: PeerId) -> None:
        self.plane.fetch(A, ROOT, SIZE, holders, lambda: self.wanted)


def test_a_push_takes_latency_and_the_time_of_its_bytes() -> None:
    setup = Plane()
    setup.plane.put(A, ROOT, SIZE)
    setup.plane.push(A, ROOT, (A, B, C))
    setup.cluster.run(5.0)
    assert setup.stored == [(round(ARRIVAL, 4), B), (round(ARRIVAL + SIZE / BANDWIDTH, 4), C)]
    assert setup.plane.holders(ROOT) == (A, B, C)
    assert setup.plane.length(B, ROOT) == SIZE


def test_a_blob_that_is_not_stored_is_not_pushed() -> None:
    setup = Plane()
    setup.plane.push(A, ROOT, (B, C))
    setup.cluster.run(5.0)
    assert setup.stored == []


def test_a_push_to_a_crashed_or_partitioned_peer_is_lost() -> None:
    setup = Plane()
    setup.plane.put(A, ROOT, SIZE)
    setup.cluster.crash(B)
    setup.cluster.network.partition([C])
    setup.plane.push(A, ROOT, (B, C))
    setup.cluster.run(5.0)
    setup.cluster.start(B)
    setup.cluster.run(5.0)
    assert setup.plane.holders(ROOT) == (A,)


def test_a_blob_outlives_a_crash() -> None:
    setup = Plane()
    setup.plane.put(A, ROOT, SIZE)
    setup.cluster.crash(A)
    setup.cluster.start(A)
    assert setup.plane.has(A, ROOT)
    setup.plane.drop(A, ROOT)
    assert not setup.plane.has(A, ROOT)


def test_a_fetch_asks_one_holder_after_the_other() -> None:
    setup = Plane(silent=(B,))
    for holder in (B, C):
        setup.plane.put(holder, ROOT, SIZE)
    setup.fetch(A, B, C)
    setup.cluster.run(20.0)
    assert setup.asked == [B, C]
    assert [peer for _, peer in setup.stored] == [A]
    at = setup.stored[0][0]
    assert TRY_SECONDS < at < TRY_SECONDS + 2 * SIZE / BANDWIDTH + 2 * ARRIVAL


def test_a_fetch_waits_for_a_holder_to_come_back() -> None:
    setup = Plane()
    setup.plane.put(B, ROOT, SIZE)
    setup.cluster.crash(B)
    setup.fetch(B)
    setup.cluster.run(10.0)
    assert setup.stored == []
    setup.cluster.start(B)
    setup.cluster.run(5.0)
    assert [peer for _, peer in setup.stored] == [A]


def test_a_fetch_takes_new_holders() -> None:
    setup = Plane()
    setup.plane.put(C, ROOT, SIZE)
    setup.fetch(B)
    setup.cluster.run(3.0)
    setup.fetch(C)
    setup.cluster.run(5.0)
    assert [peer for _, peer in setup.stored] == [A]


def test_a_fetch_can_be_cancelled_and_restarted() -> None:
    setup = Plane(silent=(B,))
    setup.plane.put(B, ROOT, SIZE)
    setup.fetch(B)
    setup.cluster.run(3.0)
    setup.wanted = False
    setup.cluster.run(3.0)
    tries = len(setup.asked)
    assert tries >= 2
    setup.cluster.run(10.0)
    assert len(setup.asked) == tries
    setup.wanted = True
    setup.fetch(B)
    setup.cluster.run(1.0)
    assert len(setup.asked) == tries + 1


def test_a_fetch_ends_when_its_peer_crashes() -> None:
    setup = Plane()
    setup.plane.put(B, ROOT, SIZE)
    setup.cluster.crash(B)
    setup.fetch(B)
    setup.cluster.run(0.5)
    setup.cluster.crash(A)
    setup.cluster.start(A, B)
    setup.cluster.run(20.0)
    assert setup.stored == []
    setup.fetch(B)
    setup.cluster.run(5.0)
    assert [peer for _, peer in setup.stored] == [A]
