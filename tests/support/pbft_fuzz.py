"""Seeded fuzzing of PBFT on its own: a phase that checks safety, then one that checks liveness.

The phases are those of ``sim/round/fuzz.py``. Without training rounds a seed is much cheaper and
covers many crashes, so a few seeds suffice to catch a mutated voting rule.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from random import Random

from pbft_harness import PbftCluster
from torchbft.primitives.effects import Effect
from torchbft.primitives.errors import PreconditionError
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.ids import Height, PeerId
from torchbft.protocols.pbft.state import Finalized
from torchbft.sim.pbft.adversaries import ADVERSARIES
from torchbft.sim.runtime.cluster import peer_names
from torchbft.sim.runtime.faults import FaultInjector
from torchbft.sim.runtime.network import NetworkConditions

SAFETY_SECONDS = 40.0
"""The virtual duration of the safety phase: about a dozen timeouts and dozens of blocks."""

CRASH_EFFECTS = 6
"""A crash occurs within this many effects, which is the output of one or two messages."""

LIVENESS_SECONDS = 600.0
"""The virtual time that a healed quorum has to finalize: nine views of maximum length."""


@dataclass(frozen=True, slots=True)
class PbftFuzzParameters:
    """The scenario that a seed generates. It is printed when the seed fails."""

    conditions: NetworkConditions
    adversaries: tuple[str, ...]
    crashes: int
    partitions: int
    transactions: int
    sync_seconds: float
    isolation: float
    """The probability that the first validator to finalize a height is partitioned at that moment.
    Only then can a faulty view change cause a fork.
    """

    @classmethod
    def draw(cls, random: Random, byzantine: int) -> PbftFuzzParameters:
        """Draw a random scenario with the given number of Byzantine validators."""
        conditions = NetworkConditions(
            latency=random.choice([0.002, 0.02, 0.1]),
            jitter=random.choice([0.001, 0.01, 0.1]),
            bandwidth=random.choice([1e6, 12.5e6]),
            loss=random.choice([0.0, 0.01, 0.1, 0.3]),
            duplicate=random.choice([0.0, 0.1]),
            reorder=random.choice([0.0, 0.2]),
        )
        return cls(
            conditions,
            tuple(random.choice(sorted(ADVERSARIES)) for _ in range(byzantine)),
            random.randint(0, 16),
            random.randint(0, 4),
            random.randint(10, 60),
            random.choice([0.0, 0.005]),
            random.choice([0.0, 0.0, 0.5]),
        )


@dataclass(frozen=True, slots=True)
class PbftFuzzResult:
    """The outcome of one seed. Empty lists mean success; ``heights`` covers the honest peers."""

    seed: int
    parameters: PbftFuzzParameters
    safety_violations: list[str]
    liveness_failures: list[str]
    trace_hash: str
    heights: dict[str, int]


class _FuzzRun:
    """The faults and transactions of one seed."""

    def __init__(self, seed: int, peers: int, byzantine: int, faults: FaultModel | None) -> None:
        self.random = random = Random(f"swarm/{seed}")
        self.parameters = drawn = PbftFuzzParameters.draw(random, byzantine)
        attackers = sorted(random.sample(peer_names(peers), byzantine))
        self.pbft = pbft = PbftCluster(
            peers,
            seed=seed,
            attackers=dict(zip(attackers, drawn.adversaries, strict=True)),
            conditions=drawn.conditions,
            faults=faults,
            sync_seconds=drawn.sync_seconds,
        )
        self.cluster = cluster = pbft.cluster
        self.injector = FaultInjector(cluster, pbft.honest, random, drawn.conditions, cluster.start)
        self.highest = Height(0)
        pbft.listeners.append(self._isolate_first_finalizer)

    def _isolate_first_finalizer(self, peer: PeerId, effect: Effect) -> None:
        if not isinstance(effect, Finalized) or not self.injector.is_active:
            return
        if effect.height > self.highest:
            self.highest = effect.height
            if self.random.random() < self.parameters.isolation:
                self.injector.isolate(peer)

    def safety_phase(self) -> None:
        """Submit transactions under random faults. No progress is required."""
        random, drawn, names = self.random, self.parameters, self.pbft.names
        self.cluster.start()
        for i in range(drawn.transactions):
            tx = f"{random.choice('abc')}/{i}".encode()
            to = random.sample(names, random.randint(1, len(names)))
            submit = partial(self.pbft.submit, tx, to)
            self.cluster.clock.at(random.random() * SAFETY_SECONDS, submit)
        self.injector.plan(
            SAFETY_SECONDS,
            crashes=drawn.crashes,
            partitions=drawn.partitions,
            effects=CRASH_EFFECTS,
        )
        self.cluster.run(SAFETY_SECONDS)

    def liveness_phase(self) -> list[str]:
        """Heal a random quorum of honest validators, and return a failure unless it progresses."""
        pbft = self.pbft
        core = sorted(self.random.sample(pbft.honest, FaultModel(len(pbft.names)).quorum))
        self.injector.heal(core)
        txs = [f"{author}/late-{i}".encode() for author in "abc" for i in range(2)]
        for tx in txs:
            pbft.submit(tx, core)

        def is_done() -> bool:
            return len({pbft.height(name) for name in core}) == 1 and pbft.applied(txs, core)

        if self.cluster.run(LIVENESS_SECONDS, is_done):
            return []
        missing = {name: [tx for tx in txs if not pbft.applied([tx], [name])] for name in core}
        views = {name: (pbft.machine(name).height, pbft.machine(name).view) for name in core}
        return [f"seed {pbft.seed}: missing {missing}, at {views}, attackers {pbft.attackers}"]


def run(
    seed: int, peers: int = 7, byzantine: int = 2, faults: FaultModel | None = None
) -> PbftFuzzResult:
    """Run one seed.

    Args:
        seed: Determines the scenario and all randomness in it.
        peers: The number of validators.
        byzantine: How many of them are adversaries.
        faults: Overrides the quorum rule. A wrong one must lead to violations.

    Raises:
        PreconditionError: If ``byzantine`` exceeds the fault bound.
    """
    if not 0 <= byzantine <= (f := FaultModel(peers).f):
        what = f"byzantine must be between 0 and {f} for {peers} peers, got {byzantine}"
        raise PreconditionError(what, code="too-many-byzantine")
    fuzz = _FuzzRun(seed, peers, byzantine, faults)
    fuzz.safety_phase()
    failures, pbft = fuzz.liveness_phase(), fuzz.pbft
    heights: dict[str, int] = {name: pbft.height(name) for name in pbft.honest}
    trace_hash = pbft.cluster.trace_hash
    return PbftFuzzResult(seed, fuzz.parameters, pbft.violations(), failures, trace_hash, heights)
