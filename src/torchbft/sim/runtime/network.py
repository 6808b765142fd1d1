"""A simulated network that decides whether, when and how often a message arrives.

Latency is modelled separately from transmission time. All of a peer's outgoing messages share its
uplink and all incoming ones share its downlink, so a large message delays the small ones behind it.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from random import Random

from torchbft.primitives.ids import PeerId

REORDER_SECONDS = 0.25
"""Maximum extra delay of a reordered message: more than a few round trips."""


@dataclass(frozen=True, slots=True)
class NetworkConditions:
    """Parameters of a simulated network.

    Attributes:
        latency: One-way delay in seconds.
        jitter: Mean of an exponentially distributed extra delay, which can reorder messages.
        bandwidth: Bytes per second of each peer's uplink, and of its downlink.
        loss: Probability that a message is dropped.
        duplicate: Probability that a message arrives twice.
        reorder: Probability that a message is delayed by up to ``REORDER_SECONDS``.
    """

    latency: float = 0.02
    jitter: float = 0.005
    bandwidth: float = 12.5e6
    loss: float = 0.0
    duplicate: float = 0.0
    reorder: float = 0.0


class Network:
    """Decides the arrival times of messages between named peers."""

    def __init__(self, random: Random, conditions: NetworkConditions) -> None:
        self._random = random
        self.conditions = conditions
        self._lossy: dict[tuple[PeerId, PeerId], float] = {}
        self._group: dict[PeerId, int] = {}
        self._up_busy: dict[PeerId, float] = {}
        self._down_busy: dict[PeerId, float] = {}

    def degrade(self, sender: PeerId, to: PeerId, loss: float) -> None:
        """Set the loss probability of one direction of one link."""
        self._lossy[sender, to] = loss

    def partition(self, *groups: Collection[PeerId]) -> None:
        """Drop all messages between different groups. Unlisted peers form one more group."""
        self._group = {peer: i for i, group in enumerate(groups) for peer in group}

    def heal(self, conditions: NetworkConditions) -> None:
        """Remove all partitions and degraded links, and switch to the given conditions."""
        self._group, self._lossy, self.conditions = {}, {}, conditions

    def is_partitioned(self, sender: PeerId, to: PeerId) -> bool:
        """Return whether a partition separates two peers."""
        return self._group.get(sender, -1) != self._group.get(to, -1)

    def arrivals(self, sender: PeerId, to: PeerId, size: int, now: float) -> list[float]:
        """Return the zero, one or two times at which a message reaches the receiver's downlink.

        Pass each to ``downlink`` to get the time of delivery.
        """
        random, conditions = self._random, self.conditions
        sent = max(now, self._up_busy.get(sender, 0.0)) + size / conditions.bandwidth
        self._up_busy[sender] = sent
        loss = self._lossy.get((sender, to), conditions.loss)
        if self.is_partitioned(sender, to) or random.random() < loss:
            return []
        copies = 2 if random.random() < conditions.duplicate else 1
        return [sent + self._delay() for _ in range(copies)]

    def downlink(self, to: PeerId, size: int, now: float) -> float:
        """Queue a message whose last byte could arrive ``now``, and return its delivery time."""
        busy = self._down_busy.get(to, 0.0)
        self._down_busy[to] = done = max(now, busy + size / self.conditions.bandwidth)
        return done

    def _delay(self) -> float:
        random, conditions = self._random, self.conditions
        delay = conditions.latency + random.expovariate(1 / max(conditions.jitter, 1e-9))
        late = random.random() < conditions.reorder
        return delay + random.random() * REORDER_SECONDS if late else delay
