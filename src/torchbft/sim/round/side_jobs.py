"""The side jobs of simulated trainers, which can be slow or fail."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from random import Random

from torchbft.primitives.ids import PeerId
from torchbft.sim.round.harness import FeaturePart


@dataclass(slots=True)
class JobFaults:
    """The probabilities that an honest peer's job fails, and that it takes ``delay`` s longer."""

    failing: float = 0.0
    slow: float = 0.0
    delay: float = 0.0
    random: Random = field(default_factory=lambda: Random(0))


def draw_tricks(tricks: Sequence[str], names: Iterable[str], random: Random) -> dict[str, set[str]]:
    """Return some tricks for each attacker. They often play the same ones."""

    def draw() -> set[str]:
        return {trick for trick in tricks if random.random() < 0.4}

    shared = draw()
    return {name: random.choice([shared, shared, draw()]) for name in names}


class JobPart(FeaturePart):
    """A part whose feature has side jobs.

    Attributes:
        healed_at: The round in which the faults ended, or None while there may be some.
    """

    def __init__(self) -> None:
        super().__init__()
        self.faults = JobFaults()
        self.healed_at: int | None = None
        self._started: set[tuple[PeerId, int, object]] = set()

    def disturb(self, random: Random) -> None:
        """Draw the faults of the jobs."""
        chances = random.choice([0.0, 0.0, 0.3]), random.choice([0.0, 0.3, 0.8])
        self.faults = JobFaults(*chances, random.choice([2.0, 40.0]), random)

    def heal(self) -> None:
        """End the faults once the slowest job is done."""

        def healed() -> None:
            self.healed_at = self.harness.state.current.number

        delay, self.faults = self.faults.delay, JobFaults(random=self.faults.random)
        self.harness.cluster.clock.after(delay, healed)

    def is_after_healing(self, number: int) -> bool:
        """Return whether no fault can have affected a round."""
        return self.healed_at is not None and number > self.healed_at + 1

    def is_new(self, peer: PeerId, work: object) -> bool:
        """Return True only the first time that a peer does some work, in one of its lives."""
        key = peer, self.harness.cluster.nodes[peer].life, work
        is_new = key not in self._started
        self._started.add(key)
        return is_new

    def forget(self, peer: PeerId, work: object) -> None:
        """Let a peer do some work again."""
        self._started.discard((peer, self.harness.cluster.nodes[peer].life, work))

    def run_job(
        self, peer: PeerId, seconds: float, done: Callable[[], None], failure: object
    ) -> None:
        """Call ``done`` after a delay, or give the peer the input ``failure`` instead."""
        cluster, faults = self.harness.cluster, self.faults
        is_honest = peer in self.harness.honest
        if is_honest and faults.slow and faults.random.random() < faults.slow:
            seconds += faults.delay
        if is_honest and faults.failing and faults.random.random() < faults.failing:
            cluster.feed(peer, failure, seconds)
        else:
            cluster.call_later(peer, seconds, done)
