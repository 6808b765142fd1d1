"""Run complete peers (PBFT, round protocol and application) in virtual time, with all checkers.

The harness plays the role of the node. It simulates training, payloads, aggregation and state
transfer, and executes all other effects as a node does. A peer's logs, blobs and model survive its
crashes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any, NamedTuple

from torchbft.attacks.protocol.agent import Agent
from torchbft.primitives import formats
from torchbft.primitives.digests import sha256
from torchbft.primitives.effects import Effect, Received
from torchbft.primitives.errors import HaltError, MisuseError
from torchbft.primitives.features import Layer
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.ids import PeerId, Round
from torchbft.primitives.keys import KeyRing, SigningKey
from torchbft.primitives.runspec import (
    VOTED_DOMAIN,
    Data,
    Ledger,
    Member,
    RunSpec,
    Timing,
    Training,
    new_member,
    new_timing,
    voted_body,
)
from torchbft.primitives.topology import are_neighbours
from torchbft.primitives.wire import encode
from torchbft.protocols.pbft.messages import decode_finalized
from torchbft.protocols.peer import (
    TRANSACTION,
    BlockCommitted,
    EraseKey,
    PbftPeer,
    PeerSuspected,
    create_application,
)
from torchbft.protocols.round.ledger.application import RoundApplication
from torchbft.protocols.round.ledger.assignment import sample_count
from torchbft.protocols.round.ledger.changes import Admit, Move, Proposal, Replace, Rotate
from torchbft.protocols.round.ledger.events import CommitmentsClosed, RevealsClosed
from torchbft.protocols.round.ledger.jury import counted
from torchbft.protocols.round.ledger.membership.guests import guest_names
from torchbft.protocols.round.ledger.messages import ParsedTx
from torchbft.protocols.round.ledger.state import LedgerState, PayloadRef
from torchbft.protocols.round.roles import interface as rounds
from torchbft.sim.pbft.invariants import (
    CertificatesAreValid,
    Checker,
    HeightsInOrder,
    OneApplicationState,
    OneBlockPerHeight,
    OneVotePerSlot,
)
from torchbft.sim.round.adversaries import BuildMachine, ByzantineWrapper, TwinPeers
from torchbft.sim.round.invariants import (
    AcceptedPayloadsAreHeld,
    HaltsAfterVoidRounds,
    HonestAreNotNamed,
    OneRootPerRound,
    OneSetPerRound,
    OneStatementPerSlot,
    RevealsAfterCommitWindow,
    RootsAreComputed,
    TimelyItemsAreAccepted,
    TrainsFromSignedRoots,
    peer_message,
)
from torchbft.sim.round.model import START_ROOT, SimulatedModel
from torchbft.sim.round.termination import AbstainersAreNotBlamed, EndsAsAgreed
from torchbft.sim.runtime.cluster import (
    Cluster,
    ClusterObserver,
    Records,
    SimulatedMachine,
    reject_effect,
)
from torchbft.sim.runtime.dataplane import SimulatedDataPlane
from torchbft.sim.runtime.disk import Disk
from torchbft.sim.runtime.faults import HEALTHY
from torchbft.sim.runtime.network import Network, NetworkConditions
from torchbft.sim.runtime.validator_history import ValidatorHistory

TRACE_ROOT = sha256("sim/trace")
"""A constant transcript root, because the simulator does no training to replay."""

ADVANCE_SECONDS = 0.02
"""Time to aggregate, take the outer step and store the new state."""

AGGREGATE_PAYLOADS = 4
"""The size of an aggregate in payloads: that of ``mask``, with 4 bits for each payload's one."""


_NOTIFICATIONS = (
    rounds.Delayed,
    rounds.Finished,
    rounds.Halt,
    rounds.ProposalStatus,
    rounds.ReportFault,
    rounds.RootAgreed,
    rounds.Waiting,
    EraseKey,
    PeerSuspected,
)
"""Effects that checkers and listeners observe, but that need no simulated work."""


@dataclass(frozen=True, slots=True)
class SimulatedTrainer:
    """How long simulated training takes and what it produces.

    Attributes:
        seconds: The duration of a round's inner steps.
        spread: Up to this many extra seconds, drawn per peer and round.
        payload_bytes: The size of a payload.
    """

    seconds: float = 0.4
    spread: float = 0.0
    payload_bytes: int = 150_000


def key_of(name: str) -> SigningKey:
    """Return the voting key of a simulated peer."""
    return SigningKey.derive(bytes(32), name)


def identity_of(name: str) -> SigningKey:
    """Return the identity key of a simulated peer."""
    return SigningKey.derive(b"\1" * 32, name)


def certificate_of(run: RunSpec, name: str, voting: SigningKey) -> bytes:
    """Return a peer's identity signature on a voting key that the members will vote on."""
    body = voted_body(run.run_id, name, voting.public)
    return identity_of(name).sign(VOTED_DOMAIN, body)


def admission_of(run: RunSpec, name: str) -> Admit:
    """Return the change that admits a simulated peer as validator and contributor."""
    key = key_of(name)
    certificate = certificate_of(run, name, key)
    return Admit(name, identity_of(name).public, key.public, certificate, "", 0, 1, True, True)


def simulated_run(
    names: Iterable[str],
    *,
    rounds: int,
    timing: Timing | None = None,
    ledger: Ledger | None = None,
    version: int = LATEST_VERSION,
    validators: int | None = None,
    committee_trains: bool = True,
) -> RunSpec:
    """Return a run of the named peers, of which the first ``validators`` vote, by default all."""
    names = sorted(names)
    committee = set(names[:validators])
    is_new = formats.of(version).limits_lateness
    members = (
        new_member(
            name,
            identity_of(name),
            key_of(name),
            validator=name in committee,
            contributor=committee_trains or name not in committee,
        )
        for name in names
    )
    run = RunSpec(
        version=version,
        name="simulated",
        seed="07" * 32,
        members=tuple(members),
        data=Data(samples=10_000),
        training=Training(rounds=rounds),
        timing=timing or (new_timing(is_adaptive=False) if is_new else Timing()),
        ledger=ledger or Ledger(),
    )
    run.check()
    return run


def _are_linked(members: Mapping[str, Member], count: int, one: PeerId, other: PeerId) -> bool:
    first, second = members.get(one), members.get(other)
    return first is None or second is None or are_neighbours(first, second, count)


class _Training(NamedTuple):
    """A round that a simulated trainer has begun."""

    start: rounds.StartTraining
    began: float
    step_seconds: float
    steps: int


class FeaturePart:
    """A feature's part in the simulator: its side jobs, their faults, and its invariants.

    Attributes:
        harness: The harness that it is a part of.
        trace_root: What every simulated update commits to, if the feature needs that.
    """

    harness: RoundHarness
    trace_root: bytes | None = None

    def __init__(self) -> None:
        self.violations: list[str] = []

    @staticmethod
    def enable(run: RunSpec, random: Random) -> RunSpec:
        """Return the run with this feature switched on, with settings drawn from ``random``."""
        raise NotImplementedError

    @staticmethod
    def outsiders(run: RunSpec) -> dict[str, bool]:
        """Return the peers that the feature itself may admit, and whether each is an attacker."""
        return {}

    def disturb(self, random: Random) -> None:
        """Draw how the attackers abuse the feature, and how honest peers' jobs fail."""

    def heal(self) -> None:
        """Let the honest peers' jobs succeed from now on. The attackers go on."""

    def on_start(self, peer: PeerId) -> None:
        """Take note that a peer has started, and is about to get its model."""

    def on_effect(self, peer: PeerId, effect: Effect) -> bool:
        """See any peer's effect. Carry it out if it is the feature's, and return whether it was."""
        return False

    def on_stored(self, peer: PeerId, root: bytes) -> bool:
        """Take a blob that has reached a peer if it is the feature's, and return whether it was."""
        return False

    def on_block(self, events: Sequence[object], state: LedgerState) -> None:
        """Check the invariants after a block, once, when the first honest peer commits it."""


SIMULATOR_PARTS: Layer[type[FeaturePart]] = Layer("simulator")


class RoundHarness(ClusterObserver):
    """A simulated cluster of complete peers.

    Args:
        run: The run; see ``simulated_run``.
        seed: Seeds the network, the disks and the trainers.
        byzantine: Builds the machine of each Byzantine peer.
        malformed: Byzantine peers whose payloads are unreadable.
        joiners: Honest peers that are not in the run file. They follow the ledger until admitted.
        conditions: The initial network conditions.
        trainer: The trainers' timing and payload size.
        sync_seconds: The duration of a disk sync.
        parts: Replace the default parts of the run's features, of which they are instances.

    Attributes:
        events: The ledger's events, in order.
        state: The newest ledger state of any honest peer.
        listeners: Called with every apply effect of an honest peer.
        sets: The checker that records accepted sets and void rounds.
        roots: The checker that records signed roots.
        accusations: The checker that records named and suspected peers.

    Example:
        >>> harness = RoundHarness(simulated_run(["a", "b", "c", "d"], rounds=1))
        >>> harness.start()
        >>> harness.cluster.run(60.0, lambda: len(harness.finished) == 4)
        True
        >>> harness.sets.decided, harness.violations()
        ({0: ('a', 'b', 'c', 'd')}, [])
    """

    def __init__(
        self,
        run: RunSpec,
        *,
        seed: int = 0,
        byzantine: Mapping[PeerId, BuildMachine] | None = None,
        malformed: Iterable[PeerId] = (),
        joiners: Iterable[PeerId] = (),
        conditions: NetworkConditions = HEALTHY,
        trainer: SimulatedTrainer | None = None,
        sync_seconds: float = 0.002,
        parts: Sequence[FeaturePart] = (),
    ) -> None:
        self.run, self.trainer = run, trainer or SimulatedTrainer()
        self.names = tuple(PeerId(member.name) for member in run.members) + tuple(joiners)
        self.byzantine, self._malformed = dict(byzantine or {}), frozenset(malformed)
        self.honest = tuple(name for name in self.names if name not in self.byzantine)
        self.random = Random(f"peers/{seed}")
        self.listeners: list[Callable[[PeerId, Effect], None]] = []
        self.finished: set[PeerId] = set()
        self.lost_in: dict[str, int] = {}
        """The round in which a member lost its keys and data, or vanished."""
        self.halted: dict[PeerId, str] = {}
        self.halted_attackers: set[PeerId] = set()
        """The Byzantine peers whose round protocol has halted since they were last started."""
        self.switched_off: set[PeerId] = set()
        """The peers that nobody starts."""
        self.proposals: tuple[Proposal, ...] = ()
        """The membership changes that all honest operators vote for."""
        self._rings = {name: KeyRing(key_of(name)) for name in self.names}
        self._secrets = {name: sha256("sim/secret", name.encode()) for name in self.names}
        self.abstention_rate = 0.0
        """Probability that a trainer has no update at the end of a round."""
        self.pauses: dict[int, float] = {}
        """Extra seconds that all trainers spend in a round, as for an evaluation."""
        self.slowness: dict[PeerId, float] = {}
        """How many times longer than the others a trainer takes per step."""
        self.payload_bytes: dict[PeerId, int] = {}
        """The size of a member's payloads, if it is not the trainer's. The codec allows it."""
        self._training: dict[PeerId, _Training] = {}
        self._head_starts: dict[PeerId, tuple[int, float]] = {}
        """The round that each trainer could begin with overlap, and when."""
        self._stoppers = set(self.byzantine)
        self._unreadable: set[bytes] = set()
        self._last_message = b""
        self.cluster = Cluster(
            self.names,
            self._build,
            Network(self.random, conditions),
            self.random,
            on_effect=self._on_effect,
            on_message=self._on_message,
            watcher=self,
            sync_seconds=sync_seconds,
        )
        members = {member.name: member for member in run.members}
        self.cluster.are_neighbours = partial(_are_linked, members, len(self.names))
        self.cluster.on_up_or_down = self._report_connections
        self.plane = SimulatedDataPlane(
            self.cluster, self._on_stored, self._serves, self._on_progress
        )
        self.models = {
            name: SimulatedModel(name, self.cluster, self.plane, is_honest=name in self.honest)
            for name in self.names
        }
        for model in self.models.values() if run.aggregation.aggregate_bits else ():
            model.aggregate_bytes = AGGREGATE_PAYLOADS * self.trainer.payload_bytes
        self._add_parts(parts)
        self._add_checkers()

    def _add_parts(self, given: Sequence[FeaturePart]) -> None:
        self.parts: list[FeaturePart] = [
            next((part for part in given if isinstance(part, kind)), None) or kind()
            for kind in SIMULATOR_PARTS.parts(self.run)
        ]
        for part in self.parts:
            part.harness = self
        self.trace_root = next((x.trace_root for x in self.parts if x.trace_root), TRACE_ROOT)

    def part[Part: FeaturePart](self, kind: type[Part]) -> Part:
        """Return the part of one of the run's features."""
        return next(part for part in self.parts if isinstance(part, kind))

    def closed(self, *outcomes: str) -> list[Any]:
        """Return the features' events that report one of these outcomes."""
        return [event for event in self.events if getattr(event, "outcome", None) in outcomes]

    def _add_checkers(self) -> None:
        self.state = self.genesis = genesis = create_application(self.run).state
        self.events: list[object] = []
        self._height = 0
        self.history = history = ValidatorHistory(genesis.current.members)
        self.sets, self.roots = OneSetPerRound(), OneRootPerRound()
        self.accusations = HonestAreNotNamed(self.honest, self.switched_off)
        self.items = TimelyItemsAreAccepted(history.members, self.honest, self.round_of)
        self._certificates = CertificatesAreValid(self.run.run_id, history.validators)
        self.halts = HaltsAfterVoidRounds()
        self.trained_roots = TrainsFromSignedRoots(START_ROOT)
        self.ending = EndsAsAgreed(
            self.run.version, self.run.training.rounds, history.members, self._stoppers
        )
        self.checkers: list[Checker] = [
            OneBlockPerHeight(),
            HeightsInOrder(),
            OneVotePerSlot(),
            OneApplicationState(),
            self._certificates,
            OneStatementPerSlot(),
            RevealsAfterCommitWindow(self.has_closed_commits),
            self.sets,
            self.roots,
            self.halts,
            self.ending,
            AbstainersAreNotBlamed(self.honest),
            RootsAreComputed(history.members, self.byzantine),
            self.trained_roots,
            AcceptedPayloadsAreHeld(self.honest, self.plane.holders),
            self.accusations,
            self.items,
        ]

    def _build(self, name: PeerId, records: Records) -> SimulatedMachine:
        secret = self._secrets[name]
        if name in self.byzantine:
            self.halted_attackers.discard(name)
            return self.byzantine[name](self.run, name, key_of(name), secret, records)
        for checker in self.checkers:
            checker.on_start(name)
        return PbftPeer(self.run, name, self._rings[name], secret, records)

    def start(self, *names: PeerId) -> None:
        """Start the given peers, or all that are down, from their stored state."""
        for name in names or self.names:
            if name not in (*self.halted, *self.switched_off) and not self.cluster.is_up(name):
                self.models[name].restart()
                self.cluster.start(name)
                if self.cluster.is_up(name):
                    self.cluster.feed(name, self._proposals_of(name))
                    for part in self.parts:
                        part.on_start(name)
                    self.models[name].report()
                    self._report_payloads(name)

    def _report_connections(self) -> None:
        """Let every running peer see the others as connected, even across a network partition."""
        running = [name for name in self.names if self.cluster.is_up(name)]
        for name in running:
            others = tuple(other for other in running if other != name)
            self.cluster.feed(name, rounds.ConnectionsChanged(others))

    def propose(self, *changes: Proposal) -> None:
        """Make all honest operators vote for exactly these changes, and announce their moves."""
        self.proposals = changes
        for name in self.honest:
            self.cluster.feed(name, self._proposals_of(name))

    def _proposals_of(self, name: PeerId) -> rounds.SetProposals:
        own = (x for x in self.proposals if not isinstance(x, Move) or x.name == name)
        return rounds.SetProposals(tuple(own))

    def lose(self, name: PeerId) -> Replace:
        """Destroy a founder's keys, logs and model, and return the change that replaces it.

        The successor is down until it is started.
        """
        self.lost_in[name] = self.state.current.number
        self.accusations.note_loss(name)
        self.cluster.crash(name)
        self.finished.discard(name)
        identity, key = identity_of(f"{name}/successor"), key_of(f"{name}/successor")
        self._rings[name] = KeyRing(key)
        self._secrets[name] = sha256("sim/secret", key.public)
        self.cluster.nodes[name].disk = Disk()
        self.models[name].wipe()
        certificate = identity.sign(VOTED_DOMAIN, voted_body(self.run.run_id, name, key.public))
        old = self.run.member(name)
        keys = identity.public, key.public, certificate
        return Replace(Admit(name, *keys, "successor", 1, 1, old.contributor, old.validator))

    def request_stop(self, name: PeerId) -> None:
        """Make a peer's user vote to stop the run. The request is lost if the peer is down."""
        self._stoppers.add(name)
        self.cluster.feed(name, rounds.StopRequested())

    def new_key(self, name: PeerId, tag: str) -> Rotate:
        """Give a peer another voting key and return the change that activates it."""
        key = key_of(f"{name}/{tag}")
        self._rings[name].add(key)
        self.cluster.feed(name, rounds.KeyAdded(key))
        return Rotate(name, key.public, certificate_of(self.run, name, key))

    def application(self, name: PeerId) -> RoundApplication:
        """Return the ledger application of a running peer, honest or Byzantine."""
        machine = self.cluster.nodes[name].machine
        if not isinstance(machine, PbftPeer | ByzantineWrapper | TwinPeers | Agent):
            raise MisuseError(f"{name} is not running", code="peer-not-running")
        return machine.application

    def round_of(self, name: PeerId) -> int:
        """Return the round that a running peer's ledger is in."""
        return self.application(name).state.current.number

    def has_closed_commits(self, name: PeerId, number: int) -> bool:
        """Return whether a running peer's ledger has closed the commit window of a round."""
        known = self.application(name).state.round_of(number)
        return known is not None and known.reached_reveal

    def on_durable(self, peer: PeerId, log: str, record: bytes) -> None:
        """Show the checkers each block that an honest peer has made durable."""
        if log == "blocks" and peer not in self.byzantine:
            finalized = decode_finalized(record)
            for checker in self.checkers:
                checker.on_block(peer, finalized)

    def on_record(self, peer: PeerId, log: str, record: bytes) -> None:
        """Show the checkers each statement that an honest peer persists."""
        if log == "statements" and peer not in self.byzantine:
            message = peer_message(TRANSACTION + record)
            if isinstance(message, ParsedTx):
                for checker in self.checkers:
                    checker.on_statement(peer, message)

    def on_receive(self, peer: PeerId, event: Received) -> None:
        """Show the checkers each transaction that an honest peer receives."""
        if peer not in self.byzantine and event.message[:1] == TRANSACTION:
            message = peer_message(event.message)
            for checker in self.checkers:
                checker.on_receive(peer, message)

    def on_halt(self, peer: PeerId, error: HaltError) -> None:
        """Treat a ``HaltError`` like a ``Halt`` effect."""
        self._observe(peer, rounds.Halt(str(error)))

    def _on_message(self, peer: PeerId, message: bytes) -> None:
        if peer not in self.byzantine and message is not self._last_message:
            self._last_message = message  # a broadcast is reported once per receiver
            value = peer_message(message)
            for checker in self.checkers:
                checker.on_message(peer, value)

    def violations(self) -> list[str]:
        """Check the certificates on the honest peers' disks and return all violations so far."""
        for name in self.honest:
            for record in self.cluster.nodes[name].disk.read().get("blocks", ()):
                self._certificates.check(name, decode_finalized(record))
        found = [checker.violations for checker in self.checkers]
        found += [part.violations for part in self.parts]
        return [*dict.fromkeys(text for texts in found for text in texts)]

    def _on_effect(
        self, peer: PeerId, effect: Effect, now: float
    ) -> Iterable[tuple[float, object]]:
        if peer not in self.byzantine:
            self._observe(peer, effect)
        elif isinstance(effect, rounds.Halt):
            self.halted_attackers.add(peer)
        if any(part.on_effect(peer, effect) for part in self.parts):
            return ()
        match effect:
            case rounds.StartTraining():
                self._train(peer, effect)
            case rounds.StopTraining():
                self._stop_training(peer, effect.round)
            case rounds.OfferPayload():
                self.plane.push(peer, effect.payload_root, effect.to or self.names)
            case rounds.FetchPayload():
                self._fetch(peer, effect)
            case rounds.Advance():
                advance = partial(self.models[peer].advance, effect)
                self.cluster.call_later(peer, ADVANCE_SECONDS, advance)
            case rounds.CatchUp(number, root, holders) | rounds.Diverged(number, _, root, holders):
                self.models[peer].sync(number, root, holders)
            case rounds.DropRound():
                self.models[peer].rollback(effect.round)
            case BlockCommitted():
                for closed in (x for x in effect.events if isinstance(x, CommitmentsClosed)):
                    self._head_starts[peer] = closed.round + 1, now
                if any(isinstance(event, RevealsClosed) for event in effect.events):
                    self._report_payloads(peer)
            case _ if not isinstance(effect, _NOTIFICATIONS):
                reject_effect(peer, effect, now)
        return ()

    def _observe(self, peer: PeerId, effect: Effect) -> None:
        """Show an honest peer's effect to the checkers and listeners."""
        if isinstance(effect, BlockCommitted):
            self.history.record(effect.height, effect.events)
        if isinstance(effect, BlockCommitted) and effect.height > self._height:
            self._on_new_block(effect, self.application(peer).state)
        for checker in self.checkers:
            checker.on_effect(peer, effect)
        match effect:
            case rounds.Halt():
                self.halted[peer] = effect.reason
                self.cluster.crash(peer)
            case rounds.Finished():
                self.finished.add(peer)
            case PeerSuspected():
                self.accusations.suspected.setdefault(effect.peer, set()).add(effect.fault)
            case BlockCommitted():
                application = self.application(peer)
                height, digest = application.info().last_height, application.state.digest()
                for checker in self.checkers:
                    checker.on_state(peer, height, digest)
        for listener in self.listeners:
            listener(peer, effect)

    def _on_new_block(self, block: BlockCommitted, state: LedgerState) -> None:
        self._height, self.state = block.height, state
        self.events += block.events
        self.ending.uncounted = set(self.names) - (counted(state, self.names) - guest_names(state))
        for part in self.parts:
            part.on_block(block.events, state)

    def _train(self, peer: PeerId, effect: rounds.StartTraining) -> None:
        seconds = self.trainer.seconds + self.random.random() * self.trainer.spread
        training = self.run.training
        step = seconds * self.slowness.get(peer, 1.0) / training.inner_steps
        steps = sample_count(effect.assignment) // (training.accumulate * training.batch_size)
        if training.is_adaptive or peer in self.slowness:
            seconds = step * steps
        now = self.cluster.clock.now
        number, since = self._head_starts.get(peer, (None, now))
        began = since if training.overlap and number == effect.round else now
        self._training[peer] = _Training(effect, began, step, steps)
        done = partial(self._trained, peer, effect, seconds)
        if self.abstention_rate and self.random.random() < self.abstention_rate:
            done = partial(self.cluster.feed, peer, rounds.Abstained(effect.round, "simulated"))
        left = max(began + seconds - now, 0.0)
        self.cluster.call_later(peer, left + self.pauses.get(effect.round, 0.0), done)

    def _stop_training(self, peer: PeerId, number: Round) -> None:
        """End a round after the step in progress. The machine then ignores the finished update."""
        training = self._training.get(peer)
        if training is None or training.start.round != number:
            return
        elapsed = self.cluster.clock.now - training.began
        steps = int(elapsed / training.step_seconds) + 1
        seconds = steps * training.step_seconds
        if not self.run.training.has_short_rounds:
            self.cluster.feed(peer, rounds.Abstained(number, "too slow", steps), seconds - elapsed)
        elif steps < training.steps:
            done = partial(self._trained, peer, training.start, seconds, steps)
            self.cluster.call_later(peer, seconds - elapsed, done)

    def _trained(
        self, peer: PeerId, start: rounds.StartTraining, seconds: float, steps: int = 0
    ) -> None:
        """Store a payload. Its root depends on the life, as retraining may give other bytes."""
        life = self.cluster.nodes[peer].life
        root = sha256("sim/payload", encode((peer, start.round, start.from_root, life)))
        length = self.payload_bytes.get(peer, self.trainer.payload_bytes)
        if start.byte_limit and peer in self.honest:
            length = min(length, start.byte_limit)
        self.plane.put(peer, root, length)
        if peer in self._malformed:
            self._unreadable.add(root)
        trained = rounds.Trained(start.round, length, root, self.trace_root, seconds, steps)
        self.cluster.feed(peer, trained)

    def _fetch(self, peer: PeerId, effect: rounds.FetchPayload) -> None:
        root, number = effect.payload_root, effect.round

        def is_wanted() -> bool:
            return self.application(peer).state.round_of(number) is not None

        if self.plane.has(peer, root):
            self._report_payloads(peer, root)
            if not is_wanted():  # a round that was missed during a copy
                item = PayloadRef(effect.author, root, effect.length, TRACE_ROOT)
                self.cluster.feed(peer, self._inspect(peer, number, item))
        elif effect.length > max([self.trainer.payload_bytes, *self.payload_bytes.values()]):
            rejected = rounds.PayloadRejected(number, effect.author, root, "oversized")
            self.cluster.feed(peer, rejected)
        else:
            self.plane.fetch(peer, root, effect.length, effect.holders, is_wanted)

    def _on_stored(self, peer: PeerId, root: bytes) -> None:
        self._on_progress(peer, root)
        if self.models[peer].is_syncing(root):
            self.models[peer].finish_sync()
            return
        any(part.on_stored(peer, root) for part in self.parts)
        self._report_payloads(peer, root)  # an audit and a scorer may both want it

    def _on_progress(self, peer: PeerId, root: bytes) -> None:
        self.cluster.feed(peer, rounds.TransferProgressed(root))

    def _serves(self, holder: PeerId) -> bool:
        """Return whether a holder answers a request. Byzantine peers answer half of them."""
        return holder not in self.byzantine or self.random.random() < 0.5

    def _report_payloads(self, peer: PeerId, root: bytes | None = None) -> None:
        """Report a peer's stored payloads that the ledger has revealed, or only ``root``."""
        state = self.application(peer).state
        known = [state.current] if state.previous is None else [state.previous, state.current]
        for round_state in known:
            for item in round_state.revealed:
                if root in (None, item.payload_root) and self.plane.has(peer, item.payload_root):
                    self.cluster.feed(peer, self._inspect(peer, Round(round_state.number), item))

    def _inspect(self, peer: PeerId, number: Round, item: PayloadRef) -> object:
        author, root = PeerId(item.author), item.payload_root
        if root in self._unreadable:
            return rounds.PayloadRejected(number, author, root, "unreadable")
        if item.payload_length != self.plane.length(peer, root):
            return rounds.PayloadRejected(number, author, root, "wrong-length")
        return rounds.PayloadStored(number, author, root)
