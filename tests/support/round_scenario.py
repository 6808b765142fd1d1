"""Script the behaviour of each peer in the simulator's ``RoundHarness``.

The seeded fuzzer draws faults at random. A scenario instead says exactly what each peer does, so a
test can assert on the exact result. All of the simulator's safety checkers still run.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial

from msgspec.structs import replace

from torchbft.attacks.protocol.byzantine_peer import ByzantinePbftPeer
from torchbft.primitives.digests import sha256
from torchbft.primitives.effects import Broadcast
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import Ledger, Timing
from torchbft.protocols.pbft.messages import decode_finalized
from torchbft.protocols.peer import LEDGER, ROUND, TRANSACTION, BlockCommitted
from torchbft.protocols.round.ledger import events as ev
from torchbft.protocols.round.ledger import messages as m
from torchbft.protocols.round.roles import interface as io
from torchbft.sim.round.adversaries import ATTACKERS
from torchbft.sim.round.harness import RoundHarness, SimulatedTrainer, key_of, simulated_run
from torchbft.sim.runtime.network import NetworkConditions

TIMING = Timing(
    commit_floor=0.5, open_floor=0.3, attest_floor=0.3, root_floor=2.0, first_round=5.0, factor=3.0
)
NEVER = 1e9
"""Seconds that no test waits for."""

Tamper = Callable[[m.Statement], Iterable[m.Statement]]


@dataclass(frozen=True)
class Script:
    """What one peer does. The default is an honest, healthy peer.

    Attributes:
        byzantine: Whether the checkers treat it as faulty.
        seconds: How long it trains.
        slow_rounds: Overrides ``seconds`` by round number.
        abstains: The rounds in which it has no update.
        stops_in: The round at whose start it votes to stop.
        miscomputes: The rounds after which it computes a root that no other peer has.
        up_for: Seconds until it crashes for good. With 0 it never starts.
        payload_delay: Seconds until it pushes or serves a payload.
        payload_to: Pushes its payload only to these peers, and serves no requests.
        malformed: Whether its payloads fail the content checks.
        tamper: Replaces each statement that it sends by any number of others.
        attacker: The name of a simulator attacker that runs in its place.
    """

    byzantine: bool = False
    seconds: float = 0.1
    slow_rounds: Mapping[int, float] = field(default_factory=dict)
    abstains: Container[int] = ()
    stops_in: int | None = None
    miscomputes: Container[int] = ()
    up_for: float = NEVER
    payload_delay: float = 0.0
    payload_to: tuple[str, ...] | None = None
    malformed: bool = False
    tamper: Tamper = lambda statement: [statement]
    attacker: str = ""


HONEST = Script()
byzantine = partial(Script, byzantine=True)


def omits(*kinds: type) -> Tamper:
    """Send every statement except those of these types."""
    return lambda statement: [] if isinstance(statement, kinds) else [statement]


def alters(kind: type, **fields: object) -> Tamper:
    """Replace fields in the statements of one type."""
    return lambda s: [replace(s, **fields) if isinstance(s, kind) else s]


class _TamperingPeer(ByzantinePbftPeer):
    """Follows PBFT, but passes its own round statements through ``tamper`` before sending them."""

    def __init__(self, tamper: Tamper, *arguments) -> None:
        super().__init__(*arguments)
        self._tamper = tamper

    def _tampered(self, tx: bytes) -> list[bytes]:
        statement = m.parse(tx).statement
        if statement.author != self._me:
            return [tx]
        return [m.sign(each, key_of(self._me)) for each in self._tamper(statement)]

    def _on_effect(self, effect, now):
        if isinstance(effect, Broadcast) and effect.message[:1] == ROUND:
            return [Broadcast(ROUND + vote) for vote in self._tampered(effect.message[1:])], []
        if isinstance(effect, io.SubmitTx):
            txs = self._tampered(effect.tx)
            follow_ups = [each for tx in txs for each in self._order(tx, self._me, now)]
            return [Broadcast(TRANSACTION + tx) for tx in txs], follow_ups
        return super()._on_effect(effect, now)


class Scenario(RoundHarness):
    """One peer per script, named ``peer-0``, ``peer-1`` and so on.

    Attributes:
        effects: The apply effects of each peer.
        signed_at: When each round's root first reached a quorum of votes at an honest peer.
        events: The ledger's events by height.
    """

    def __init__(
        self,
        *scripts: Script,
        rounds: int = 4,
        version: int = LATEST_VERSION,
        m_min: int = 0,
        seed: int = 0,
    ) -> None:
        self.scripts = {PeerId(f"peer-{i}"): script for i, script in enumerate(scripts)}
        ledger = Ledger(proposal_wait=0.05, view_timeout=0.2)
        run = simulated_run(
            self.scripts, rounds=rounds, timing=TIMING, ledger=ledger, version=version
        )
        faulty = tuple(name for name, script in self.scripts.items() if script.byzantine)

        def builder(script: Script):
            if script.attacker:
                return ATTACKERS[script.attacker](bytes(32), faulty)
            return partial(_TamperingPeer, script.tamper)

        # No rule runs here, and without one only n limits f and m_min.
        super().__init__(
            replace(run, aggregation=replace(run.aggregation, rule="", m_min=m_min)),
            seed=seed,
            byzantine={name: builder(self.scripts[name]) for name in faulty},
            malformed=[name for name in faulty if self.scripts[name].malformed],
            conditions=NetworkConditions(latency=0.002, jitter=0.001),
            trainer=SimulatedTrainer(payload_bytes=100),
            sync_seconds=0.0,
        )
        self.effects: dict[str, list[object]] = defaultdict(list)
        self.signed_at: dict[int, float] = {}
        self.blocks: dict[int, tuple[object, ...]] = {}
        self._persisted: set[tuple[str, bytes]] = set()

    # --- Running ----------------------------------------------------------------------------------

    def begin(self, but: Container[str] = ()) -> Scenario:
        for name, script in self.scripts.items():
            if script.up_for and name not in but:
                self.start(name)
                self.cluster.call_later(name, script.up_for, partial(self.cluster.crash, name))
        return self

    def until(self, condition: Callable[[], object], limit: float = 600.0) -> Scenario:
        """Run until a condition holds, and fail if that takes more than ``limit`` seconds."""
        reached = self.cluster.run(limit, lambda: bool(condition()))
        assert reached, f"stuck: decided {self.decided}, void {self.void}, halted {self.halted}"
        return self

    def finish(self, limit: float = 600.0) -> Scenario:
        """Run until all honest peers have finished, and check that nothing unsafe happened."""
        return self.until(lambda: self.finished >= set(self.honest), limit).check()

    def until_halted(self, limit: float = 600.0) -> str:
        """Run until all honest peers have halted, and return the first one's reason."""
        self.until(lambda: self.halted.keys() >= set(self.honest), limit)
        return self.halted[self.honest[0]]

    def restart(self, *names: str) -> None:
        for name in names:
            self.cluster.crash(name)
            self.halted.pop(name, None)
        self.start(*names)

    def crash_after_signing_stop_vote(self, name: str) -> None:
        """Persist a peer's stop vote, and crash it before the vote is sent."""
        node = self.cluster.nodes[name]
        self.request_stop(name)
        persist = node.machine.handle(io.StopRequested(), self.now)[0]
        node.disk.append(persist.log, persist.record)
        node.disk.sync()
        self.on_record(name, persist.log, persist.record)
        self.cluster.crash(name)

    def check(self) -> Scenario:
        assert self.violations() == []
        assert self.halted == {}
        return self

    def check_no_honest_update_lost(self) -> Scenario:
        assert self.void == {}
        for number, authors in self.decided.items():
            assert set(self.honest) <= set(authors), f"round {number} accepted only {authors}"
        return self

    # --- Results ----------------------------------------------------------------------------------

    @property
    def now(self) -> float:
        return self.cluster.clock.now

    @property
    def decided(self) -> dict[int, tuple[str, ...]]:
        return self.sets.decided

    @property
    def void(self) -> dict[int, str]:
        return self.sets.void

    def of(self, name: str, kind: type) -> list:
        return [effect for effect in self.effects[name] if isinstance(effect, kind)]

    def outcome(self, number: int, name: str) -> ev.MemberOutcome:
        decided = (e for es in self.blocks.values() for e in es if isinstance(e, ev.RoundDecided))
        event = next(event for event in decided if event.round == number)
        return next(one for one in event.outcomes if one.peer == name)

    def ledger_statements(self) -> list[m.Statement]:
        blocks = self.cluster.nodes[self.honest[0]].disk.read()["blocks"]
        return [m.parse(tx).statement for b in blocks for tx in decode_finalized(b).block.txs]

    def signed_by(self, name: str) -> list[m.Statement]:
        statements = (m.parse(tx).statement for peer, tx in self._persisted if peer == name)
        return [statement for statement in statements if statement.author == name]

    # --- The scripted parts of the host -----------------------------------------------------------

    def on_record(self, peer, log, record) -> None:
        super().on_record(peer, log, record)
        if log == "statements":
            self._persisted.add((peer, record))

    def _on_message(self, peer, message) -> None:
        super()._on_message(peer, message)
        if peer in self.honest and message[:1] != LEDGER:
            assert (peer, message[1:]) in self._persisted, "sent before it was persisted"

    def _on_effect(self, peer, effect, now):
        script, model = self.scripts[peer], self.models[peer]
        self.effects[peer].append(effect)
        match effect:
            case BlockCommitted():
                self.blocks[effect.height] = effect.events
            case io.RootAgreed() if peer in self.honest:
                self.signed_at.setdefault(effect.round, now)
            case io.OfferPayload() if not effect.to:
                to = self.names if script.payload_to is None else script.payload_to
                push = partial(self.plane.push, peer, effect.payload_root, to)
                self.cluster.call_later(peer, script.payload_delay, push)
                return ()
            case io.Advance() if effect.round in script.miscomputes:
                model._move_to(effect.round, sha256("test/bit flip", peer.encode()))
                return ()
        return super()._on_effect(peer, effect, now)

    def _train(self, peer, effect) -> None:
        script, number = self.scripts[peer], effect.round
        if number == script.stops_in:
            self.request_stop(peer)
        done = partial(self._trained, peer, effect, 0.0)
        if number in script.abstains:
            done = partial(self.cluster.feed, peer, io.Abstained(number, "NaN"))
        self.cluster.call_later(peer, script.slow_rounds.get(number, script.seconds), done)

    def _serves(self, holder) -> bool:
        script = self.scripts[holder]
        return script.payload_to is None and not script.payload_delay
