"""A simulated PBFT cluster over the toy application, with all invariant checkers attached."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from random import Random

from pbft_toy_app import ToyApplication
from torchbft.primitives.digests import sha256
from torchbft.primitives.effects import Effect
from torchbft.primitives.errors import MisuseError
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.ids import Height, PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.protocols.pbft.certificates import Validator, ValidatorSet
from torchbft.protocols.pbft.machine import PbftMachine
from torchbft.protocols.pbft.messages import Transaction, decode_finalized
from torchbft.protocols.pbft.state import Finalized, PbftAccusation, PbftConfig
from torchbft.protocols.round.ledger import state as rounds
from torchbft.sim.pbft.adversaries import ADVERSARIES, PbftAdversaryContext
from torchbft.sim.pbft.invariants import (
    CertificatesAreValid,
    Checker,
    HeightsInOrder,
    OneApplicationState,
    OneBlockPerHeight,
    OneVotePerSlot,
    try_decode_message,
)
from torchbft.sim.runtime.cluster import (
    Cluster,
    ClusterObserver,
    Records,
    SimulatedMachine,
    peer_names,
)
from torchbft.sim.runtime.faults import HEALTHY
from torchbft.sim.runtime.network import Network, NetworkConditions

GATE_TXS = 4
"""A leader proposes without waiting once this many transactions are pending."""


class HonestAreNotAccused(Checker):
    """Evidence never names an honest peer. ``accused`` collects everyone that it names."""

    def __init__(self, honest: frozenset[PeerId]) -> None:
        super().__init__()
        self._honest = honest
        self.accused: set[str] = set()

    def on_effect(self, peer: PeerId, effect: Effect) -> None:
        """Record and check an accusation."""
        if isinstance(effect, PbftAccusation):
            self.accused.add(effect.evidence.accused)
            if effect.evidence.accused in self._honest:
                self.violations.append(f"{peer} accused {effect.evidence.accused}, which is honest")


class PbftCluster(ClusterObserver):
    """A cluster of PBFT validators in virtual time.

    Args:
        peers: The number of validators.
        seed: Determines all randomness.
        attackers: The Byzantine validators, each with its key in ``ADVERSARIES``.
        conditions: The network's latency, bandwidth and loss.
        faults: Overrides the quorum rule. A wrong one must make the checkers report violations.
        sync_seconds: The duration of an fsync.

    Example:
        >>> pbft = PbftCluster(4)
        >>> pbft.cluster.start()
        >>> pbft.submit(b"hello")
        >>> pbft.cluster.run(5.0, lambda: pbft.applied([b"hello"], pbft.names)), pbft.violations()
        (True, [])
    """

    def __init__(
        self,
        peers: int = 4,
        *,
        seed: int = 0,
        attackers: Mapping[PeerId, str] | None = None,
        conditions: NetworkConditions = HEALTHY,
        faults: FaultModel | None = None,
        sync_seconds: float = 0.002,
    ) -> None:
        self.seed, self.attackers = seed, dict(attackers or {})
        self.run_id = sha256("sim/run", seed.to_bytes(8, "big"))
        self.names = peer_names(peers)
        self.honest = tuple(name for name in self.names if name not in self.attackers)
        self.keys = {name: SigningKey.derive(bytes(32), name) for name in self.names}
        validators = (Validator(name, key.public) for name, key in self.keys.items())
        self.validators = ValidatorSet(validators, faults)
        self.applications: dict[PeerId, ToyApplication] = {}
        self.listeners: list[Callable[[PeerId, Effect], None]] = []
        self._seen = b""
        self._add_checkers()
        random = Random(f"cluster/{seed}")
        self.cluster = Cluster(
            self.names,
            self._build,
            Network(random, conditions),
            random,
            on_effect=self._on_effect,
            on_message=self._on_message,
            watcher=self,
            sync_seconds=sync_seconds,
        )

    def _add_checkers(self) -> None:
        keys = sorted(self.keys.items())
        members = [rounds.RoundMember(name, key.public, 1, False, True) for name, key in keys]
        self._certificates = CertificatesAreValid(self.run_id, lambda height: members)
        self._accusations = HonestAreNotAccused(frozenset(self.honest))
        self.checkers: list[Checker] = [
            OneBlockPerHeight(),
            HeightsInOrder(),
            OneVotePerSlot(),
            OneApplicationState(),
            self._certificates,
            self._accusations,
        ]

    def _build(self, name: PeerId, records: Records) -> SimulatedMachine:
        if name in self.attackers:
            context = PbftAdversaryContext(
                self.run_id,
                name,
                self.names,
                self.keys[name],
                Random(f"{self.seed}/{name}"),
                lambda censored: self._new_machine(name, {}, ToyApplication(censored)),
            )
            return ADVERSARIES[self.attackers[name]](context)
        for checker in self.checkers:
            checker.on_start(name)
        self.applications[name] = ToyApplication()
        return self._new_machine(name, records, self.applications[name])

    def _new_machine(
        self, name: PeerId, records: Records, application: ToyApplication
    ) -> PbftMachine:
        config = PbftConfig(self.run_id, name, proposal_wait=0.2, view_timeout=2.0, resend=0.5)
        key, validators = self.keys[name], self.validators
        return PbftMachine(config, key, validators, application, _gate, records)

    def _on_effect(self, peer: PeerId, effect: Effect, now: float) -> list[tuple[float, object]]:
        if peer not in self.attackers:
            for checker in self.checkers:
                checker.on_effect(peer, effect)
                if isinstance(effect, Finalized):
                    checker.on_state(peer, effect.height, effect.result.app_hash)
            for listener in self.listeners:
                listener(peer, effect)
        return []

    def _on_message(self, peer: PeerId, message: bytes) -> None:
        if peer not in self.attackers and message is not self._seen:
            self._seen = message  # check a broadcast once, not once per recipient
            value = try_decode_message(message)
            for checker in self.checkers:
                checker.on_message(peer, value)

    def on_durable(self, peer: PeerId, log: str, record: bytes) -> None:
        """Pass each block that an honest validator has made durable to the checkers."""
        if log == "blocks" and peer not in self.attackers:
            finalized = decode_finalized(record)
            for checker in self.checkers:
                checker.on_block(peer, finalized)

    def submit(self, tx: bytes, to: Iterable[PeerId] | None = None) -> None:
        """Give a transaction to the validators in ``to``, by default to all."""
        for name in self.names if to is None else to:
            self.cluster.feed(name, Transaction(tx))

    def machine(self, name: PeerId) -> PbftMachine:
        """Return the running machine of an honest validator."""
        machine = self.cluster.nodes[name].machine
        if not isinstance(machine, PbftMachine):
            raise MisuseError(f"{name} is Byzantine or not running")
        return machine

    def height(self, name: PeerId) -> Height:
        """Return the last height that an honest validator has executed."""
        return self.applications[name].info().last_height

    def applied(self, txs: Sequence[bytes], peers: Iterable[PeerId]) -> bool:
        """Return whether all of these validators have executed all of these transactions."""
        return all(tx in self.applications[name].applied for name in peers for tx in txs)

    @property
    def accused(self) -> tuple[str, ...]:
        """The validators against which an honest one has found evidence."""
        return tuple(sorted(self._accusations.accused))

    def violations(self) -> list[str]:
        """Check the blocks on the honest validators' disks, and return all violations so far."""
        for name in self.honest:
            for record in self.cluster.nodes[name].disk.read().get("blocks", ()):
                self._certificates.check(name, decode_finalized(record))
        return [violation for checker in self.checkers for violation in checker.violations]


def _gate(pending: Sequence[bytes]) -> bool:
    return len(pending) >= GATE_TXS
