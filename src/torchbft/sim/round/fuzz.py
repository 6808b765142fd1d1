"""A seeded fuzzer for complete training rounds under crashes, partitions and Byzantine peers.

Like TigerBeetle's VOPR, a run has two phases:

1. Safety: anything may fail, and no invariant may be violated.
2. Liveness: the network heals and a random core of at least n − f honest peers stays up. The
   Byzantine peers keep attacking. The core must decide and sign further rounds.

The seed determines everything.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any

from torchbft.primitives import formats
from torchbft.primitives.digests import sha256
from torchbft.primitives.effects import Effect
from torchbft.primitives.errors import PreconditionError
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.formats import FIRST_VERSION, LATEST_VERSION
from torchbft.primitives.ids import PeerId, Round
from torchbft.primitives.runspec import RunSpec, Timing
from torchbft.protocols.peer import BlockCommitted
from torchbft.protocols.round.ledger.changes import Proposal, Remove
from torchbft.protocols.round.ledger.events import MembershipChanged, RoundDecided
from torchbft.protocols.round.roles.interface import RootAgreed, VoidRequested
from torchbft.sim.round.adversaries import ATTACKERS, MALFORMED
from torchbft.sim.round.harness import RoundHarness, SimulatedTrainer, admission_of, simulated_run
from torchbft.sim.runtime.cluster import peer_names
from torchbft.sim.runtime.faults import FaultInjector
from torchbft.sim.runtime.network import NetworkConditions

SAFETY_SECONDS = 20.0
"""Virtual length of the safety phase: several rounds, or one that faults keep open."""

SAFETY_ROUNDS = 5
"""The safety phase ends early after this many signed rounds."""

LIVENESS_SECONDS = 600.0
"""Virtual time within which the core must sign rounds. It allows for backed-off timeouts in every
window until absent members are no longer waited for. A minute is typical."""

MORE_ROUNDS = 2
"""Rounds that the core must decide and sign after healing, unless the run ends first."""

CRASH_EFFECTS = 60
"""A crash occurs within this many effects, about one phase of a round."""

VOID_SHARE = 0.9
"""Probability that an honest peer joins a void vote. Such votes sometimes miss a quorum."""

MEMBERSHIP_CHANGES = ((), (), (), ("join",), ("rotate",), ("rotate", "join", "leave"))
"""Sequences of membership changes. A member leaves only after another has joined, so that the
Byzantine peers never exceed f."""

VERSIONS = tuple(min(FIRST_VERSION + index, LATEST_VERSION) for index in range(24))
"""Each older format version once, since stored runs resume under their own rules. The rest are the
latest. Another length could shift a seed's later draws, on which regression tests rely."""

QUICK = Timing(commit_floor=0.5, open_floor=0.3, attest_floor=0.3, root_floor=2.0, first_round=5.0)
"""Timeout floors close to the network's delays, so that timeouts fire with messages in flight."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundScenario:
    """The parameters that a seed draws. They are printed with a failure.

    Attributes:
        attackers: The attack of each Byzantine peer.
        outages: How often all honest peers crash at once.
        void_votes: How often most honest operators vote to void the next decided round.
        slips: Honest peers that compute one incorrect state. They count against f.
        isolation: Probability that the first peer to finalize a height or to see a signed root is
            partitioned off at that moment.
        rounds: The run's length. A short run ends during the simulation; a long one does not.
        changes: Membership changes (``join``, ``rotate``, ``leave``), proposed one at a time.
        version: The run file's version.
        abstention_rate: Probability that a trainer has no update for a round of the safety phase.
        pause: Extra seconds that all trainers spend in one round.
        stop_share: Probability that an honest user votes to stop after one of the first rounds.
        features: The optional features; see ``feature_fuzz``.
    """

    conditions: NetworkConditions
    attackers: tuple[str, ...]
    crashes: int
    partitions: int
    outages: int
    void_votes: int
    slips: int
    sync_seconds: float
    isolation: float
    rounds: int
    timing: str
    train_seconds: float
    train_spread: float
    changes: tuple[str, ...] = ()
    version: int = LATEST_VERSION
    abstention_rate: float = 0.0
    pause: float = 0.0
    stop_share: float = 0.0
    features: tuple[str, ...] = ()

    @classmethod
    def draw(cls, random: Random, byzantine: int, spare: int = 0) -> RoundScenario:
        """Draw a scenario. ``spare`` is how many faults are tolerable besides the attackers."""
        conditions = NetworkConditions(
            latency=random.choice([0.002, 0.02, 0.1]),
            jitter=random.choice([0.001, 0.01, 0.1]),
            bandwidth=random.choice([1e6, 12.5e6]),
            loss=random.choice([0.0, 0.01, 0.1, 0.2]),
            duplicate=random.choice([0.0, 0.1]),
            reorder=random.choice([0.0, 0.2]),
        )
        return cls(
            conditions=conditions,
            attackers=tuple(random.choice(sorted(ATTACKERS)) for _ in range(byzantine)),
            crashes=random.randint(0, 12),
            partitions=random.randint(0, 3),
            outages=random.choice([0, 0, 0, 1]),
            void_votes=random.choice([0, 0, 1]),
            slips=random.randint(0, max(0, spare)),
            sync_seconds=random.choice([0.0, 0.005]),
            isolation=random.choice([0.0, 0.0, 0.1]),
            rounds=random.choice([4, 6, 64]),
            timing=random.choice(["quick", "default"]),
            train_seconds=random.choice([0.1, 1.0]),
            train_spread=random.choice([0.0, 0.5]),
            changes=random.choice(MEMBERSHIP_CHANGES),
            version=random.choice(VERSIONS),
            abstention_rate=random.choice([0.0, 0.0, 0.1, 0.4]),
            pause=random.choice([0.0, 0.0, 15.0]),
            stop_share=random.choice([0.0, 0.0, 0.5, 1.0]),
        )

    def describe(self) -> str:
        """Return all parameters on one line."""
        net = self.conditions
        return (
            f"attackers {', '.join(self.attackers) or 'none'}; {self.rounds} rounds,"
            f" {self.timing} timing, training {self.train_seconds:g}+{self.train_spread:g} s;"
            f" crashes {self.crashes}, partitions {self.partitions}, outages {self.outages},"
            f" void votes {self.void_votes}, incorrect states {self.slips},"
            f" changes {', '.join(self.changes) or 'none'},"
            f" isolation {self.isolation:g}, sync {self.sync_seconds:g} s;"
            f" latency {net.latency:g}+{net.jitter:g} s, {net.bandwidth:g} B/s,"
            f" loss {net.loss:g}, duplicate {net.duplicate:g}, reorder {net.reorder:g};"
            f" version {self.version}, abstention rate {self.abstention_rate:g},"
            f" pause {self.pause:g} s, stop share {self.stop_share:g}"
            + (f"; features {', '.join(self.features)}" if self.features else "")
        )


@dataclass(frozen=True, slots=True)
class RoundSimResult:
    """The result of one seed. It passed if both lists of failures are empty.

    Attributes:
        signed: The number of rounds with a signed root.
        void: The number of void rounds.
        halted: Whether the run halted legitimately, after consecutive void rounds or because no
            round counted.
        named: The Byzantine peers that honest peers named with evidence.
        epoch: The final epoch: how often votes or convictions changed the validators.
        windows: The windows closed by timeout votes, which are checked for omitted statements.
        seconds: The virtual time that passed.
        stopped: Whether stop votes ended the run early.
    """

    seed: int
    parameters: RoundScenario
    safety_violations: list[str]
    liveness_failures: list[str]
    trace_hash: str
    signed: int
    void: int
    halted: bool
    named: tuple[str, ...]
    epoch: int
    windows: int
    seconds: float
    messages: int
    stopped: bool = False

    @property
    def violations(self) -> list[str]:
        """Both lists of failures."""
        return [*self.safety_violations, *self.liveness_failures]


class RoundFuzzer:
    """The run of one seed: schedules faults and operator actions, and checks progress."""

    def __init__(self, seed: int, peers: int, byzantine: int) -> None:
        if not 0 <= byzantine <= (f := FaultModel(peers).f):
            message = f"{peers} peers tolerate between 0 and {f} Byzantine peers, got {byzantine}"
            raise PreconditionError(message, hint=f"use --byzantine {f}", code="too-many-byzantine")
        self.seed, self.random = seed, Random(f"swarm/{seed}")
        self.parameters = RoundScenario.draw(self.random, byzantine, f - byzantine)
        names, self.joiner = peer_names(peers), peer_names(peers + 1)[-1]
        self.harness = self.build(names, tuple(sorted(self.random.sample(names, byzantine))))
        drawn = self.parameters
        self.quorum = FaultModel(peers).quorum
        self.cluster = self.harness.cluster
        self.faults = FaultInjector(
            self.cluster, self.harness.honest, self.random, drawn.conditions, self.harness.start
        )
        self.latest = (0, -1)
        self.rounds_to_void: set[Round] = set()
        self.signed_rounds: dict[PeerId, set[int]] = {name: set() for name in self.harness.honest}
        self.harness.listeners.append(self.on_effect)
        self.pending_changes = list(drawn.changes)
        self.proposal: Proposal | None = None
        self.epoch = 0
        self.was_halted = False
        self.harness.abstention_rate = drawn.abstention_rate
        self.harness.pauses[self.random.randrange(SAFETY_ROUNDS)] = drawn.pause
        self.stop_after = {
            name: self.random.randrange(SAFETY_ROUNDS)
            for name in self.harness.honest
            if self.random.random() < drawn.stop_share
        }

    def build(self, names: Sequence[PeerId], attackers: tuple[PeerId, ...]) -> RoundHarness:
        """Return the harness for the drawn scenario."""
        kinds = dict(zip(attackers, self.parameters.attackers, strict=True))
        attack = sha256("sim/attack", self.seed.to_bytes(8, "big"))
        return self.harness_for(
            self.plain_run(names),
            byzantine={name: ATTACKERS[kind](attack, attackers) for name, kind in kinds.items()},
            malformed=[name for name, kind in kinds.items() if kind == MALFORMED],
            joiners=[self.joiner] if "join" in self.parameters.changes else [],
        )

    def plain_run(self, names: Sequence[PeerId]) -> RunSpec:
        """Return the run of these founders, without optional features."""
        drawn = self.parameters
        timing = QUICK if drawn.timing == "quick" else None
        return simulated_run(names, rounds=drawn.rounds, timing=timing, version=drawn.version)

    def harness_for(self, run: RunSpec, **peers: Any) -> RoundHarness:
        """Return a harness with the drawn network, trainers and disks."""
        drawn = self.parameters
        return RoundHarness(
            run,
            seed=self.seed,
            conditions=drawn.conditions,
            trainer=SimulatedTrainer(drawn.train_seconds, drawn.train_spread, payload_bytes=20_000),
            sync_seconds=drawn.sync_seconds,
            **peers,
        )

    def on_effect(self, peer: PeerId, effect: Effect) -> None:
        """Track signed rounds, and sometimes isolate the first peer to learn something new."""
        height, number = self.latest
        if isinstance(effect, RootAgreed):
            self.signed_rounds[peer].add(effect.round)
            number = max(number, effect.round)
            if effect.round >= self.stop_after.get(peer, effect.round + 1):
                self.harness.request_stop(peer)
        elif isinstance(effect, BlockCommitted):
            height = max(height, effect.height)
            self.on_block(peer, effect)
        is_first, self.latest = self.latest != (height, number), (height, number)
        if is_first and self.faults.is_active and self.random.random() < self.parameters.isolation:
            self.faults.isolate(peer)

    def safety_phase(self) -> None:
        """Run with faults. Only the safety invariants must hold."""
        drawn = self.parameters
        self.harness.start()
        self.faults.plan(
            SAFETY_SECONDS,
            crashes=drawn.crashes,
            partitions=drawn.partitions,
            effects=CRASH_EFFECTS,
        )
        self.schedule_events()
        self.cluster.run(SAFETY_SECONDS, lambda: self.latest[1] >= SAFETY_ROUNDS - 1)

    def schedule_events(self) -> None:
        """Schedule outages, void votes, membership changes and incorrect states."""
        drawn, random, clock = self.parameters, self.random, self.cluster.clock
        for count, act in ((drawn.outages, self.outage), (drawn.void_votes, self.void_next_round)):
            for _ in range(count):
                clock.at(random.random() * SAFETY_SECONDS, partial(self.run_if_faults_active, act))
        if drawn.changes:
            self.schedule_changes()
        for name in random.sample(self.harness.honest, drawn.slips):
            self.harness.models[name].incorrect_from = random.randint(0, SAFETY_ROUNDS)

    def schedule_changes(self) -> None:
        """Choose when the first membership change is proposed."""
        self.cluster.clock.at(self.random.random() * SAFETY_SECONDS / 4, self.propose_next)

    def run_if_faults_active(self, act: Callable[[], None]) -> None:
        """Run an action only during the safety phase."""
        if self.faults.is_active:
            act()

    def outage(self) -> None:
        """Crash all honest peers at once."""
        for name in self.harness.honest:
            self.cluster.crash(name)

    def void_next_round(self) -> None:
        """Make operators vote to void the next round that is decided."""
        self.rounds_to_void.add(Round(1 + max(self.harness.sets.decided, default=-1)))

    def propose_next(self) -> None:
        """Make all honest operators propose the next membership change, if there is one."""
        if not self.pending_changes:
            self.proposal = None
            return
        self.proposal = self.change_for(self.pending_changes.pop(0))
        self.harness.propose(self.proposal)

    def change_for(self, what: str) -> Proposal:
        """Return the change that a scenario calls ``join``, ``rotate`` or ``leave``."""
        members = [
            PeerId(x.name) for x in self.harness.run.members if x.name in self.harness.honest
        ]
        if what == "join":
            return admission_of(self.harness.run, self.joiner)
        if what == "rotate":
            return self.harness.new_key(self.random.choice(members), "2")
        return Remove(self.random.choice(members))

    def on_block(self, peer: PeerId, done: BlockCommitted) -> None:
        """Propose the next change once the last one is made, and cast pending void votes."""
        for event in done.events:
            if isinstance(event, MembershipChanged):
                self.epoch = max(self.epoch, event.epoch)
                if self.proposal in event.made:
                    self.propose_next()
        decided = [event.round for event in done.events if isinstance(event, RoundDecided)]
        for number in self.rounds_to_void.intersection(decided):
            if self.random.random() < VOID_SHARE:
                self.cluster.feed(peer, VoidRequested(number, "simulated"))

    def liveness_phase(self) -> list[str]:
        """Heal a random core of at least n − f honest peers and return any liveness failures."""
        harness, honest = self.harness, self.harness.honest
        # A peer with an incorrect state cannot help, and a new membership has its own quorum.
        needs_all = self.parameters.slips or self.parameters.changes or self.parameters.features
        least = len(honest) if needs_all else self.quorum
        core = sorted(self.random.sample(honest, self.random.randint(least, len(honest))))
        for model in harness.models.values():
            model.incorrect_from = None
        harness.abstention_rate = 0.0
        self.faults.heal(core)
        self.restart_after_halt(core)
        before = self.latest[1]
        healed_in = harness.state.current.number
        done = self.cluster.run(LIVENESS_SECONDS, lambda: self.has_progressed(core, before))
        halted = [name for name in core if name in harness.halted]
        had_no_time = harness.state.current.number <= healed_in + MORE_ROUNDS
        if halted and not (harness.halts.ended_untrained and had_no_time):
            return [f"{name} halted: {harness.halted[name]}" for name in halted]
        return [] if done else [self.describe_stall(core, before)]

    def restart_after_halt(self, core: Sequence[PeerId]) -> None:
        """Restart all nodes, as an operator would, if consecutive void rounds halted the run.

        Abstentions from the safety phase may still void the round that is open at healing.
        """
        harness, sets = self.harness, self.harness.sets
        last = 1 + max((*sets.decided, *sets.void), default=-1)

        def is_decided() -> bool:
            has_ended = self.has_halted() or bool(harness.finished)
            running = {*core} - harness.switched_off
            return has_ended or all(harness.round_of(name) > last for name in running)

        if self.parameters.abstention_rate:
            self.cluster.run(LIVENESS_SECONDS, is_decided)
        if self.has_halted():
            self.was_halted = True
            self.restart_all(core)

    def has_halted(self) -> bool:
        """Return whether a peer that the run needs has halted."""
        return bool(self.harness.halted)

    def restart_all(self, core: Sequence[PeerId]) -> None:
        """Stop the honest peers, and start those of the core again."""
        self.outage()
        self.harness.halted.clear()
        self.faults.heal(core)

    def has_progressed(self, core: Sequence[PeerId], before: int) -> bool:
        """Return whether every core peer has finished, or signed and applied further rounds.

        If all honest peers vote to stop, and the version has stop votes, only finishing counts.
        """
        harness, drawn = self.harness, self.parameters
        must_end = formats.of(drawn.version).has_stop_votes and drawn.stop_share == 1.0
        return harness.halts.ended_untrained or all(
            name in harness.finished
            or name in harness.halted
            or (
                not must_end
                and self.proposal is None
                and sum(number > before for number in self.signed_rounds[name]) >= MORE_ROUNDS
                and harness.models[name].number > before
            )
            for name in core
        )

    def play(self) -> RoundSimResult:
        """Run both phases."""
        self.safety_phase()
        return self.result(self.liveness_phase())

    def result(self, failures: list[str]) -> RoundSimResult:
        """Return the result so far, with these liveness failures."""
        harness = self.harness
        return RoundSimResult(
            self.seed,
            self.parameters,
            harness.violations(),
            failures,
            harness.cluster.trace_hash,
            len(harness.roots.roots),
            len(harness.sets.void),
            self.was_halted or bool(harness.halted),
            tuple(sorted(harness.accusations.named)),
            self.epoch,
            harness.items.windows_checked,
            harness.cluster.clock.now,
            harness.cluster.messages,
            harness.ending.dropped is not None,
        )

    def describe_stall(self, core: Sequence[PeerId], before: int) -> str:
        """Describe a liveness failure."""
        peers = "; ".join(f"{name} {self.describe_peer(name, before)}" for name in core)
        return f"no progress after round {before}: {peers}"

    def describe_peer(self, name: PeerId, before: int) -> str:
        """Describe how far a peer has got."""
        if not self.cluster.is_up(name):
            return "is down"
        application, model = self.harness.application(name), self.harness.models[name]
        state, height = application.state, application.info().last_height
        signed = sorted(number for number in self.signed_rounds[name] if number > before)
        where = f"at height {height}, round {state.current.number}, {state.phase}"
        where += f", epoch {state.epoch}"
        return f"{where}, holds the state after {model.number}, saw {signed} signed"


def run(seed: int, peers: int = 7, byzantine: int = 2) -> RoundSimResult:
    """Simulate one seed.

    Args:
        seed: Determines the scenario and every random choice in it.
        peers: The number of initial members.
        byzantine: How many of them attack.

    Raises:
        PreconditionError: If ``peers`` members cannot tolerate that many Byzantine peers.

    Example:
        >>> result = run(seed=3, peers=1, byzantine=0)
        >>> result.safety_violations, result.liveness_failures
        ([], [])
    """
    return RoundFuzzer(seed, peers, byzantine).play()
