"""Fault injection for the safety phase of a simulation: crashes, partitions and lossy links.

All faults are drawn from one random generator, so a seed determines the whole schedule.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from random import Random

from torchbft.primitives.ids import PeerId
from torchbft.sim.runtime.cluster import Cluster
from torchbft.sim.runtime.network import NetworkConditions

HEALTHY = NetworkConditions(latency=0.02, jitter=0.005)
"""A well-behaved network between cities."""

BAD_LINK_LOSS = 0.9
"""Loss on one direction of one link, applied in half of the runs: almost a partition."""

RECONNECT_RATE = 0.2
"""Rate per second at which an isolated peer is reconnected: five seconds on average."""


class FaultInjector:
    """Schedules faults for a cluster until ``heal`` is called.

    It also gives every peer a random clock skew and drift, and restarts crashed peers after a
    random delay.

    Args:
        cluster: The cluster to disturb.
        honest: The peers that may be crashed.
        random: The source of all faults.
        conditions: The network conditions to restore when a partition ends.
        start: Starts one peer that is down.
    """

    def __init__(
        self,
        cluster: Cluster,
        honest: Sequence[PeerId],
        random: Random,
        conditions: NetworkConditions,
        start: Callable[[PeerId], None],
    ) -> None:
        self._cluster, self._honest, self._random = cluster, tuple(honest), random
        self._conditions, self._start = conditions, start
        self._names = tuple(cluster.nodes)
        self.is_active = True
        cluster.on_crash = self._on_crash
        for node in cluster.nodes.values():
            node.skew, node.rate = random.random() * 1e4, random.uniform(0.99, 1.01)

    def plan(self, seconds: float, *, crashes: int, partitions: int, effects: int) -> None:
        """Schedule crashes and partitions at random times within ``seconds``.

        Each crash takes place up to ``effects`` effects after its scheduled time.
        """
        clock, random = self._cluster.clock, self._random
        for _ in range(crashes):
            at, name = random.random() * seconds, random.choice(self._honest)
            clock.at(at, partial(self._crash_soon, name, random.randint(0, effects)))
        for _ in range(partitions):
            clock.at(random.random() * seconds, self._partition)
            clock.at(random.random() * seconds, self._end_partition)
        if random.random() < 0.5 and len(self._names) > 1:
            sender, to = random.sample(self._names, 2)
            self._cluster.network.degrade(sender, to, BAD_LINK_LOSS)

    def _on_crash(self, peer: PeerId) -> None:
        if self.is_active:
            self._cluster.clock.after(self._random.expovariate(0.5), partial(self._restart, peer))

    def isolate(self, peer: PeerId) -> None:
        """Partition a peer off for a while, so that it cannot share what it just learned."""
        self._cluster.network.partition([peer])
        self._cluster.clock.after(self._random.expovariate(RECONNECT_RATE), self._end_partition)

    def heal(self, core: Sequence[PeerId]) -> None:
        """Stop injecting faults, start the peers in ``core`` and crash the other honest peers."""
        self.is_active = False
        self._cluster.network.heal(HEALTHY)
        for name in self._honest:
            self._cluster.nodes[name].crash_in = None
            if name not in core:
                self._cluster.crash(name)
        for name in core:
            self._start(name)

    def _crash_soon(self, peer: PeerId, effects: int) -> None:
        if self.is_active:
            self._cluster.crash_in(peer, effects)

    def _restart(self, peer: PeerId) -> None:
        if self.is_active:
            self._start(peer)

    def _partition(self) -> None:
        if not self.is_active:
            return
        names = self._random.sample(self._names, len(self._names))
        boundary = self._random.randint(0, len(names))
        self._cluster.network.partition(names[:boundary], names[boundary:])

    def _end_partition(self) -> None:
        if self.is_active:
            self._cluster.network.heal(self._conditions)
