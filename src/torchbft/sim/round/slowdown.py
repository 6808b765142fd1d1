"""Measure by how much attackers who know every deadline can slow a run down.

A *job* is run twice in virtual time, with and without its attackers' tricks. The ratio of the round
times must stay within the bound that ``docs/protocol/waits.md`` states.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any

from msgspec.structs import astuple, replace

from torchbft.attacks.protocol.agent import Agent, ledger_message
from torchbft.features.credit.simulator.churn import Churn, Visit
from torchbft.features.screening.simulator import SimulatedJudges
from torchbft.primitives.effects import Broadcast, Effect, Received, Send
from torchbft.primitives.errors import PreconditionError
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.ids import PeerId
from torchbft.primitives.incentives import Credit, Stake
from torchbft.primitives.runspec import LATEST_VERSION, RunSpec, new_timing
from torchbft.primitives.screening import Screening
from torchbft.protocols.pbft.messages import Proposal
from torchbft.protocols.peer import PbftPeer
from torchbft.protocols.round.ledger.messages import Statement, WindowTimeout, encode_bitmap
from torchbft.protocols.round.roles import interface as rounds
from torchbft.protocols.round.roles.sizes import SMALL_BYTES, size_factor
from torchbft.protocols.round.roles.waits import GRACE_SHARE, LEAST_GRACE, SAVING_PRICE
from torchbft.sim.round.adversaries import from_agent
from torchbft.sim.round.harness import RoundHarness, SimulatedTrainer, identity_of, simulated_run
from torchbft.sim.runtime.cluster import peer_names
from torchbft.sim.runtime.faults import HEALTHY

TRICKS = {
    "commit": "commits just in time",
    "open": "reveals just in time",
    "attest": "delivers its payload just in time",
    "screen": "judges just in time",
    "partial": "delivers its payload to only f + 1 honest validators",
    "scarce": "delivers its payload to only one honest validator, and attests to it itself",
    "large": "sends the largest payload that counts",
    "oversized": "sends a far larger one",
    "no_votes": "sends no attestation and no timeout vote",
    "early_votes": "votes to close the commit window as soon as it has trained",
    "leader": "proposes late",
    "mute": "never judges",
    "crash": "crashes after the first round",
}
OVERSIZED = 50
"""The size of an oversized payload, in multiples of the limit."""
WARM_UP = 3
"""The rounds that are not timed."""
MARGIN = 0.06
"""Seconds that an attacker leaves for its answer to arrive."""
LEADER_DELAY = 1.2
LEDGER_SECONDS = 1.0
"""What attackers can add to a round's blocks, without attacking the consensus messages."""


@dataclass(frozen=True, kw_only=True)
class Job:
    """A run of the latest version, with the timing that ``init`` writes.

    Attributes:
        training: The seconds of a round's steps.
        judging: Those of an attempt.
        link: Each member's uplink, in Mbit/s.
        tricks: Those of each attacker. The attackers are the last members.
        abstaining: How many honest members have no loss function.
        guests: How many attackers stake admits. They answer just in time.
        slowness: How many times as long each of the first members trains and judges.
        uplinks: The share of ``link`` that each of the first members has.
        sizes: How many times as large the payload of each of the first members is.
    """

    members: int = 4
    training: float = 5.0
    megabytes: float = 10.0
    judging: float = 0.3
    link: float = 100.0
    overlap: bool = False
    adaptive: bool = False
    tricks: tuple[frozenset[str], ...] = ()
    abstaining: int = 0
    guests: int = 0
    slowness: tuple[float, ...] = ()
    uplinks: tuple[float, ...] = ()
    sizes: tuple[float, ...] = ()
    rounds: int = 24
    seed: int = 0

    @classmethod
    def draw(cls, seed: int, members: int, byzantine: int) -> Job:
        """Draw a job, and the tricks of its attackers."""
        random = Random(f"slowdown/{seed}")
        training = random.choice([0.5, 5.0, 60.0])
        counts = [random.randint(1, 8) for _ in range(byzantine)]
        job = cls(
            members=members,
            training=training,
            megabytes=training * random.choice([0.1, 2.0, 6.0]) * 3 / max(members - 1, 1),
            judging=training * random.choice([0.02, 0.2]),
            overlap=random.random() < 0.5,
            adaptive=random.random() < 0.5,
            tricks=tuple(frozenset(random.sample(list(TRICKS), count)) for count in counts),
            abstaining=int(random.random() < 0.3),
            guests=int(random.random() < 0.2),
            rounds=16,
            seed=seed,
        )
        # With adaptive steps, a slow member may give up a round.
        slow = 1.0 if job.adaptive else 0.9 * job.run.timing.factor
        handicaps: list[dict[str, Any]] = [
            {},
            {"slowness": (slow,)},
            {"uplinks": (1 / slow,)},
            {"sizes": (slow,)},
        ]
        return dataclasses.replace(job, **random.choice(handicaps))

    @property
    def run(self) -> RunSpec:
        """The run file."""
        run = simulated_run(peer_names(self.members), rounds=self.rounds, version=LATEST_VERSION)
        training = replace(
            run.training, overlap=self.overlap, adaptive_steps=self.adaptive, short_rounds=True
        )
        timing = new_timing(is_adaptive=self.adaptive)
        run = replace(run, screening=Screening(trial_share=0.0), training=training, timing=timing)
        if not self.guests:
            return run
        balances = {identity_of(name).public.hex(): 10_000 for name in self.guest_names}
        stake = Stake(admission="stake", balances=balances, probation_limit=2 * self.rounds)
        return replace(run, credit=Credit(probation_rounds=self.rounds), stake=stake)

    @property
    def guest_names(self) -> tuple[PeerId, ...]:
        """The attackers that stake admits."""
        return tuple(PeerId(f"guest-{index}") for index in range(self.guests))

    @property
    def admitted_bytes(self) -> int:
        """The size limit, if f attackers send more than any honest member."""
        honest = int(1e6 * self.megabytes * max((1.0, *self.sizes)))
        return max(int(size_factor(self.run.timing) * honest), SMALL_BYTES)

    def bound(self, undisturbed: float) -> float:
        """Return the longest mean round that the attackers may cause, given that without them."""
        run = self.run
        f = len(self.tricks)
        lateness = (run.timing.factor - 1) * (1 + (f > 1) * run.timing.factor / SAVING_PRICE)
        slowest = 1e6 / 8 * self.link * min((1.0, *self.uplinks))
        fetching = f * (self.members - 1) * self.admitted_bytes / slowest
        graces = 3 * max(GRACE_SHARE * self.training, LEAST_GRACE) * bool(self.guests)
        # Without attackers, an attempt can end before the slowest judge has answered.
        slowness = max((1.0, *self.slowness))
        awaited = undisturbed + (slowness - 1) * self.judging
        # A member that is too slow to count is needed once an attacker withholds its own update.
        if slowness > run.timing.factor:
            awaited += (slowness - 1) * self.training
        return (1 + lateness) * (awaited + fetching + LEDGER_SECONDS) + graces


_DELIVERY = frozenset(("attest", "partial", "scarce", "large", "oversized"))
"""The tricks with which an attacker delivers its payload itself, over an unlimited link."""


class _Puppet(Agent):
    """Hands the answers that it delays to a ``Stalling``, which sends them."""

    name = "puppet"
    tricks: Collection[str] = ()
    hold: Callable[[PeerId, int, str, str, Any], None]

    def _phase(self, slot: str) -> str:
        return slot.partition("/")[0]

    def _is_withheld(self, slot: str) -> bool:
        phase = self._phase(slot)
        if phase == "close-commit" and "early_votes" in self.tricks:
            return True  # a second vote would convict it
        if phase == "attest" and "scarce" in self.tricks:
            return False
        if phase in ("attest", "close-commit", "close-open", "screen-timeout"):
            return "no_votes" in self.tricks
        return phase in self.tricks

    def should_submit(self, tx: bytes) -> bool:
        own = self.own_tx(tx)
        return own is None or not self._is_withheld(own.slot)

    def on_effect(self, effect: Effect, now: float) -> list[Effect]:
        own = self.own_broadcast(effect)
        if own is not None and own.slot == "commit" and "early_votes" in self.tricks:
            self.delay(now, self._timeout_vote(own.statement))
        if own is not None and self._is_withheld(own.slot):
            if (phase := self._phase(own.slot)) in ("commit", "open", "screen"):
                self.hold(self.me, own.statement.round, phase, own.slot, effect)
            return []
        if isinstance(effect, rounds.OfferPayload) and _DELIVERY.intersection(self.tricks):
            self.hold(self.me, effect.round, "attest", "payload", effect)
            return []
        is_message = isinstance(effect, Broadcast | Send)
        if "leader" in self.tricks and is_message and self._is_proposal(effect):
            self.delay(now + LEADER_DELAY, effect)
            return []
        return [] if isinstance(effect, rounds.StopTraining) else [effect]

    def _timeout_vote(self, commitment: Statement) -> Effect:
        version, run_id, epoch, number, author, *_ = astuple(commitment)
        nobody = encode_bitmap(set(), len(self.application.state.current.members))
        vote = WindowTimeout(version, run_id, epoch, number, author, "commit", nobody)
        return Broadcast(self.signed(vote))

    def _is_proposal(self, effect: Any) -> bool:
        return isinstance(ledger_message(effect.message), Proposal)


class Stalling:
    """One run of a job. Its attackers read the honest members' deadlines from their machines.

    Attributes:
        signed_at: When each round's root was signed.
    """

    def __init__(self, job: Job) -> None:
        run = job.run
        names = peer_names(job.members)
        attackers = names[job.members - len(job.tricks) :]
        self.job = job
        self._tricks = dict(zip(attackers, job.tricks, strict=True))
        self._tricks |= dict.fromkeys(job.guest_names, frozenset(("commit", "open", "attest")))
        self._held: set[tuple[PeerId, int, str]] = set()
        self.signed_at: dict[int, float] = {}
        self.judges = SimulatedJudges()
        self.harness = harness = RoundHarness(
            run,
            seed=job.seed,
            byzantine={name: self._puppet(name) for name in self._tricks},
            joiners=job.guest_names,
            trainer=SimulatedTrainer(job.training, 0.02 * job.training, int(1e6 * job.megabytes)),
            parts=[self.judges],
        )
        slowness = dict(zip(names, job.slowness, strict=False))
        uplinks = dict(zip(names, job.uplinks, strict=False))
        for name in harness.names:
            harness.slowness[name] = slowness.get(name, 1.0)
            harness.plane.uplinks[name] = uplinks.get(name, 1.0) * job.link * 1e6 / 8
            self.judges.seconds[name] = slowness.get(name, 1.0) * job.judging
        for name, size in zip(names, job.sizes, strict=False):
            harness.payload_bytes[name] = int(1e6 * job.megabytes * size)
        for name, tricks in self._tricks.items():
            if tricks & {"large", "oversized"}:
                times = 1 if "large" in tricks else OVERSIZED
                harness.payload_bytes[name] = times * job.admitted_bytes
        harness.plane.serves = lambda holder: holder not in self._tricks
        self.judges.abstaining = set(names[: job.abstaining])
        self.judges.mute = {name for name, tricks in self._tricks.items() if "mute" in tricks}
        harness.listeners.append(self._on_effect)
        if job.guests:
            Churn(harness, dict.fromkeys(job.guest_names, Visit(0, 2 * job.rounds)))

    def round_seconds(self) -> float:
        """Play the run, and return the mean time from one signed round to the next."""
        harness = self.harness
        harness.start()
        last = self.job.rounds - 1  # which has a trial
        harness.cluster.run(math.inf, lambda: len(self.signed_at) >= last or bool(harness.halted))
        if harness.halted:
            return math.inf
        times = sorted(self.signed_at.values())[WARM_UP:]
        return (times[-1] - times[0]) / (len(times) - 1)

    def _puppet(self, name: PeerId) -> Any:
        members = {"tricks": self._tricks[name], "hold": staticmethod(self._hold)}
        return from_agent(type("Puppet", (_Puppet,), members))(bytes(32), tuple(self._tricks))

    def _on_effect(self, peer: PeerId, effect: Effect) -> None:
        cluster = self.harness.cluster
        if isinstance(effect, rounds.RootAgreed) and effect.round not in self.signed_at:
            self.signed_at[effect.round] = cluster.clock.now
            for name in (name for name, tricks in self._tricks.items() if "crash" in tricks):
                cluster.clock.after(0.0, partial(cluster.crash, name))

    def _hold(self, name: PeerId, number: int, phase: str, slot: str, effect: Any) -> None:
        if (name, number, slot) not in self._held:
            self._held.add((name, number, slot))
            release = partial(self._release_in_time, name, number, phase, effect, False)
            self.harness.cluster.clock.after(0.0, release)

    def _release_in_time(
        self, name: PeerId, number: int, phase: str, effect: Any, has_begun: bool
    ) -> None:
        """Send an answer just before the first honest member would give up on it."""
        cluster = self.harness.cluster
        peers = (cluster.nodes[other].machine for other in self.harness.honest)
        times = [x.awaits_until(name, number, phase) for x in peers if isinstance(x, PbftPeer)]
        waiting = [at for at in times if at > -math.inf]
        if not cluster.is_up(name) or self.harness.state.round_of(number) is None:
            return
        if phase == "attest":  # its accomplices attest to the payload too
            for other in self._tricks:
                self.harness.plane.deliver(other, effect.payload_root, effect.length)
        left = min(waiting, default=-math.inf if has_begun else math.inf) - cluster.clock.now
        if left > 1.5 * MARGIN and phase in self._tricks[name]:
            again = partial(self._release_in_time, name, number, phase, effect, bool(waiting))
            cluster.clock.after(min(left - MARGIN, max(self.job.judging / 4, MARGIN / 2)), again)
        elif isinstance(effect, Broadcast):
            for other in self.harness.names:
                cluster.feed(other, Received(name, effect.message), HEALTHY.latency)
        else:
            for other in self._receivers(name):
                self.harness.plane.deliver(other, effect.payload_root, effect.length)

    def _receivers(self, attacker: PeerId) -> tuple[PeerId, ...]:
        """Return who gets an attacker's payload."""
        honest = self.harness.honest
        if "scarce" in self._tricks[attacker]:
            return honest[:1]
        if "partial" in self._tricks[attacker]:
            return honest[: FaultModel(self.job.members).f + 1]
        return self.harness.names


@dataclass(frozen=True)
class Slowdown:
    """The mean seconds of a job's rounds, and the violations of the run under attack."""

    job: Job
    undisturbed: float
    attacked: float
    violations: list[str]

    @property
    def seed(self) -> int:
        """The job's seed."""
        return self.job.seed

    @property
    def ratio(self) -> float:
        """How many times as long a round takes."""
        return self.attacked / self.undisturbed


def measure(job: Job) -> Slowdown:
    """Run a job with and without its tricks, and check the bound and the honest updates."""
    undisturbed = Stalling(dataclasses.replace(job, tricks=(), guests=0)).round_seconds()
    stalling = Stalling(job)
    attacked = stalling.round_seconds()
    harness = stalling.harness
    violations = harness.violations()
    if attacked > (bound := job.bound(undisturbed)):
        violations.append(f"a round takes {attacked:.3g} s, but the bound is {bound:.3g} s")
    violations += [f"round {number} is void: {why}" for number, why in harness.sets.void.items()]
    for number, authors in harness.sets.decided.items():
        if lost := sorted(set(harness.honest).difference(authors)):
            violations.append(f"round {number} lacks the updates of {', '.join(lost)}")
    return Slowdown(job, undisturbed, attacked, violations)


def run(seed: int, peers: int, byzantine: int) -> Slowdown:
    """Measure the job that a seed draws.

    Raises:
        PreconditionError: If ``peers`` members cannot tolerate that many Byzantine peers.
    """
    if not 0 <= byzantine <= (f := FaultModel(peers).f):
        message = f"{peers} peers tolerate at most {f} Byzantine, but --byzantine is {byzantine}"
        raise PreconditionError(message, hint=f"use --byzantine {f}", code="too-many-byzantine")
    return measure(Job.draw(seed, peers, byzantine))
