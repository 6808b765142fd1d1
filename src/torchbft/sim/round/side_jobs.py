"""The side jobs of simulated trainers, which can be slow or fail."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import cache, partial
from random import Random

from torchbft.primitives.ids import PeerId
from torchbft.sim.round.harness import FeaturePart


@dataclass(slots=True)
class JobFaults:
    """The probabilities that an honest peer's job fails, and that it takes ``delay`` s longer.

    Each kind of job draws its own from these choices, so that one can be slow while others work.
    """

    failing: Sequence[float] = (0.0,)
    slow: Sequence[float] = (0.0,)
    delay: float = 0.0
    random: Random = field(default_factory=lambda: Random(0))
    _drawn: dict[str, tuple[float, float]] = field(default_factory=dict)

    def draw(self, kind: str) -> tuple[bool, float]:
        """Return whether a job fails, and how much longer it takes."""
        random = self.random
        if kind not in self._drawn:
            self._drawn[kind] = random.choice(self.failing), random.choice(self.slow)
        failing, slow = self._drawn[kind]
        return random.random() < failing, self.delay * (random.random() < slow)


def draw_tricks(tricks: Sequence[str], names: Iterable[str], random: Random) -> dict[str, set[str]]:
    """Return some tricks for each attacker. They often play the same ones."""

    def draw() -> set[str]:
        some = {trick for trick in tricks if random.random() < 0.4}
        return random.choice([some, {random.choice(tricks)}])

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
        self._delayed: list[tuple[PeerId, int, Callable[[], None]]] = []
        self._started: set[tuple[PeerId, int, object]] = set()

    def disturb(self, random: Random) -> None:
        """Draw the faults of the jobs."""
        delay = random.choice([2.0, 40.0, 40.0])
        self.faults = JobFaults((0.0, 0.0, 0.0, 0.3), (0.0, 0.0, 0.3, 1.0), delay, random)

    def heal(self) -> None:
        """End the faults, and the jobs that they delay."""
        self.faults, self.healed_at = JobFaults(), self.harness.state.current.number
        for peer, life, end in self._delayed:
            if self.harness.cluster.nodes[peer].life == life:
                self.harness.cluster.call_later(peer, 0.0, end)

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
        self, peer: PeerId, kind: str, seconds: float, done: Callable[[], None], failure: object
    ) -> None:
        """Call ``done`` after a delay, or give the peer the input ``failure`` instead."""
        cluster = self.harness.cluster
        fails, delay = self.faults.draw(kind) if peer in self.harness.honest else (False, 0.0)
        end = cache(partial(cluster.feed, peer, failure) if fails else done)  # runs only once
        cluster.call_later(peer, seconds + delay, end)
        if delay:
            self._delayed.append((peer, cluster.nodes[peer].life, end))
