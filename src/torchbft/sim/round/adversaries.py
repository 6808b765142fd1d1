"""The Byzantine peers that the round fuzzer draws from, by name.

They are the protocol attacks of ``torchbft.attacks``, the PBFT adversaries, and a few that exist
only in simulation. Each is built like a ``PbftPeer`` and runs on any host. Unlike an honest peer,
none halts when it finds that its key has signed conflicting messages.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any

from msgspec.structs import replace

from torchbft import attacks
from torchbft.attacks.declaration import EvidenceKind, Expectation
from torchbft.attacks.protocol.agent import Agent, earliest, equivocate, ledger_message
from torchbft.attacks.protocol.byzantine_peer import ByzantinePbftPeer, peer_builder
from torchbft.primitives.digests import sha256
from torchbft.primitives.effects import Broadcast, Effect, Received, Send
from torchbft.primitives.errors import HaltError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.peer import LEDGER, ROUND
from torchbft.protocols.round.ledger.application import RoundApplication
from torchbft.protocols.round.ledger.messages import (
    Abstention,
    Attestation,
    Commitment,
    PayloadStatus,
    RootVote,
    StopVote,
    StopWithdrawal,
)
from torchbft.protocols.round.roles.interface import OfferPayload
from torchbft.sim.pbft.adversaries import ADVERSARIES, PbftAdversary, PbftAdversaryContext
from torchbft.sim.runtime.cluster import Records, SimulatedMachine

BuildMachine = Callable[[RunSpec, PeerId, SigningKey, bytes, Records], SimulatedMachine]
"""Has the signature of ``PbftPeer``: run, peer name, key, secret, persisted records."""

BuildAttacker = Callable[[bytes, tuple[PeerId, ...]], BuildMachine]
"""Returns a machine builder, given the attack's seed and all Byzantine peers of the run."""


class ByzantineWrapper:
    """Runs a Byzantine peer's machine and ignores any input that would make it halt."""

    def __init__(self, machine: Agent | ByzantinePbftPeer) -> None:
        self.machine = machine

    @property
    def application(self) -> RoundApplication:
        """This peer's ledger application."""
        application: RoundApplication = self.machine.application
        return application

    def start(self, now: float) -> list[Effect]:
        """Start the machine and return its filtered effects."""
        return self._filter(self.machine.start(now))

    def handle(self, event: Any, now: float) -> list[Effect]:
        """Pass an input to the machine and return its filtered effects."""
        try:
            return self._filter(self.machine.handle(event, now))
        except HaltError:
            return []

    def deadline(self) -> float | None:
        """Return the machine's deadline."""
        return self.machine.deadline()

    def _filter(self, effects: list[Effect]) -> list[Effect]:
        return effects


class PbftAttacker(ByzantineWrapper):
    """A peer whose PBFT messages pass through a PBFT adversary. It is otherwise honest."""

    def __init__(self, machine: ByzantinePbftPeer, adversary: PbftAdversary) -> None:
        super().__init__(machine)
        self._adversary = adversary

    def _filter(self, effects: list[Effect]) -> list[Effect]:
        return [out for effect in effects for out in self._rewrite(effect)]

    def _rewrite(self, effect: Effect) -> list[Effect]:
        if not isinstance(effect, Send | Broadcast):
            return [effect]
        message = ledger_message(effect.message)
        if message is None:
            return [effect]
        rewritten = self._adversary.change(_with_message(effect, effect.message[1:]), message)
        return [
            _with_message(e, LEDGER + e.message)
            for e in rewritten
            if isinstance(e, Send | Broadcast)
        ]


def _with_message(effect: Send | Broadcast, message: bytes) -> Send | Broadcast:
    return Send(effect.to, message) if isinstance(effect, Send) else Broadcast(message)


class PartitionedPeer(ByzantineWrapper):
    """A peer that exchanges messages with only some peers, like a partition that never heals."""

    def __init__(self, machine: ByzantinePbftPeer, reachable: Iterable[PeerId]) -> None:
        super().__init__(machine)
        self.reachable = tuple(sorted(reachable))

    def handle(self, event: Any, now: float) -> list[Effect]:
        """Handle an input, unless it is a message from an unreachable peer."""
        if isinstance(event, Received) and event.sender not in self.reachable:
            return []
        return super().handle(event, now)

    def _filter(self, effects: list[Effect]) -> list[Effect]:
        return _sent_to(self.reachable, effects)


def _sent_to(audience: Sequence[PeerId], effects: Iterable[Effect]) -> list[Effect]:
    """Return the effects with all messages restricted to ``audience``."""
    sent: list[Effect] = []
    for effect in effects:
        if isinstance(effect, Broadcast):
            sent += [Send(peer, effect.message) for peer in audience]
        elif not isinstance(effect, Send) or effect.to in audience:
            sent.append(effect)
    return sent


class Perjurer(Agent):
    """Attests that it holds its accomplices' payloads, and that all others are malformed.

    It never sends its own payload.
    """

    name = "perjurer"
    leaves = EvidenceKind.OBSERVATIONS
    expected = Expectation(suspected=True)

    def on_effect(self, effect: Effect, now: float) -> list[Effect]:
        """Drop the payload offer and replace the attestation."""
        if isinstance(effect, OfferPayload):
            return []
        parsed = self.own_broadcast(effect)
        if parsed is None or not isinstance(parsed.statement, Attestation):
            return [effect]
        names = sorted({self.me, *self.others})
        statuses = bytes(
            PayloadStatus.MALFORMED if name in self.victims else PayloadStatus.HELD
            for name in names
        )
        return [Broadcast(self.signed(replace(parsed.statement, statuses=statuses)))]

    def should_submit(self, tx: bytes) -> bool:
        """Keep the correct attestation out of this peer's own proposals."""
        parsed = self.own_tx(tx)
        return parsed is None or parsed.slot != "attest"


class FalseRootSigner(Agent):
    """Signs two incorrect roots in each round and sends one to each half of the other peers."""

    name = "root_liar"

    def on_effect(self, effect: Effect, now: float) -> list[Effect]:
        """Replace this peer's root vote with two conflicting ones."""
        if not isinstance(effect, Broadcast) or effect.message[:1] != ROUND:
            return [effect]
        parsed = self.own_tx(effect.message[1:])
        if parsed is None or not isinstance(parsed.statement, RootVote):
            return [effect]
        roots = (sha256("sim/wrong", bytes([half]), parsed.statement.root) for half in (0, 1))
        votes = (replace(parsed.statement, root=root) for root in roots)
        first, second = (ROUND + self.signed(vote)[1:] for vote in votes)
        return equivocate(self.others, first, second)


class Quitter(Agent):
    """Votes to stop, and sends an abstention to half of the peers and a commitment to the rest."""

    name = "quitter"

    def on_effect(self, effect: Effect, now: float) -> list[Effect]:
        """Replace a commitment with a stop vote or its withdrawal, and two conflicting ones."""
        parsed = self.own_broadcast(effect)
        if parsed is None or not isinstance(parsed.statement, Commitment):
            return [effect]
        commit = parsed.statement
        head = (commit.version, commit.run_id, commit.epoch, commit.round, commit.author)
        messages = self.signed(Abstention(*head, "")), self.signed(commit)
        vote = StopWithdrawal(*head) if commit.round % 2 else StopVote(*head)
        return [Broadcast(self.signed(vote)), *equivocate(self.others, *messages)]


class TwinPeers:
    """Two honest peers with the same key and different secrets, each heard by half of the peers.

    Their votes, proposals, commitments, reveals and attestations conflict (Bano et al., "Twins: BFT
    systems made robust", 2021).
    """

    def __init__(
        self, twins: tuple[ByzantineWrapper, ByzantineWrapper], others: Sequence[PeerId]
    ) -> None:
        half = len(others) // 2
        self.twins, self.audiences = twins, (tuple(others[:half]), tuple(others[half:]))

    @property
    def application(self) -> RoundApplication:
        """The first twin's ledger application."""
        return self.twins[0].application

    def start(self, now: float) -> list[Effect]:
        """Start both twins."""
        return self._both(lambda twin: twin.start(now))

    def handle(self, event: Any, now: float) -> list[Effect]:
        """Pass an input to both twins."""
        return self._both(lambda twin: twin.handle(event, now))

    def deadline(self) -> float | None:
        """Return the earlier of the twins' deadlines."""
        return earliest(*(twin.deadline() for twin in self.twins))

    def _both(self, act: Callable[[ByzantineWrapper], list[Effect]]) -> list[Effect]:
        pairs = zip(self.audiences, self.twins, strict=True)
        return [effect for audience, twin in pairs for effect in _sent_to(audience, act(twin))]


def from_agent(kind: type[Agent], strength: float | None = None) -> BuildAttacker:
    """Return the builder of a peer that runs a protocol attack from ``torchbft.attacks``."""

    def attacker(seed: bytes, byzantine: tuple[PeerId, ...]) -> BuildMachine:
        build = peer_builder(kind, seed=seed, attackers=byzantine, strength=strength)
        return lambda *arguments: ByzantineWrapper(build(*arguments))

    return attacker


@dataclass(frozen=True)
class _AttackerSetup:
    """The attack's seed, followed by the arguments of a ``BuildMachine``."""

    seed: bytes
    run: RunSpec
    me: PeerId
    key: SigningKey
    secret: bytes
    records: Records

    def peer(self, secret: bytes = b"") -> ByzantinePbftPeer:
        """Build this attacker's honest machine, optionally with a different secret."""
        return ByzantinePbftPeer(self.run, self.me, self.key, secret or self.secret, self.records)

    def random(self) -> Random:
        """Return a new generator seeded for this attacker."""
        return Random(f"liar/{self.seed.hex()}/{self.me}")

    def shuffled_others(self) -> list[PeerId]:
        """Return the other members in this attacker's random order."""
        others = [PeerId(member.name) for member in self.run.members if member.name != self.me]
        self.random().shuffle(others)
        return others


def _from_setup(build: Callable[[_AttackerSetup], SimulatedMachine]) -> BuildAttacker:
    return lambda seed, byzantine: lambda *arguments: build(_AttackerSetup(seed, *arguments))


def _pbft_attacker(kind: type[PbftAdversary], setup: _AttackerSetup) -> SimulatedMachine:
    peer, run = setup.peer(), setup.run
    names = tuple(PeerId(member.name) for member in run.members)
    context = PbftAdversaryContext(
        run.run_id, setup.me, names, setup.key, setup.random(), lambda _: peer._ledger, lambda _: ()
    )
    return PbftAttacker(peer, kind(context))


def _twins(setup: _AttackerSetup) -> SimulatedMachine:
    first, second = setup.peer(), setup.peer(sha256("sim/twin", setup.secret))
    return TwinPeers((ByzantineWrapper(first), ByzantineWrapper(second)), setup.shuffled_others())


def _deaf(setup: _AttackerSetup) -> SimulatedMachine:
    others = setup.shuffled_others()
    return PartitionedPeer(setup.peer(), others[: len(others) // 2])


MALFORMED = "malformed"
"""An otherwise honest peer whose payloads the simulated trainer makes unreadable."""


ATTACKERS: dict[str, BuildAttacker] = {
    **{
        kind.name: from_agent(kind)
        for kind in (*attacks.known("agent").values(), Perjurer, FalseRootSigner, Quitter)
        if issubclass(kind, Agent)
    },
    # Only the PBFT adversaries that rewrite messages; twins and censoring_leader cover the rest.
    **{
        f"ledger/{name}": _from_setup(partial(_pbft_attacker, kind))
        for name, kind in ADVERSARIES.items()
        if isinstance(kind, type) and issubclass(kind, PbftAdversary) and kind.censored is None
    },
    "twins": _from_setup(_twins),
    "deaf": _from_setup(_deaf),
    MALFORMED: _from_setup(lambda setup: ByzantineWrapper(setup.peer())),
}
"""Every kind of Byzantine peer, by name."""
