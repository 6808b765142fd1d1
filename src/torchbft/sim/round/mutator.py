"""An attacker that changes its behaviour during a run, and mutates its own statements."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Any

from msgspec import inspect
from msgspec.structs import replace

from torchbft import attacks
from torchbft.attacks.protocol.agent import Agent
from torchbft.attacks.protocol.byzantine_peer import ByzantinePbftPeer
from torchbft.primitives.effects import Broadcast, Effect
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.round.ledger.kinds import kind_of
from torchbft.protocols.round.ledger.messages import ParsedTx, Statement
from torchbft.sim.round.adversaries import BuildMachine, ByzantineWrapper
from torchbft.sim.runtime.cluster import Records

_FIXED = ("version", "run_id", "epoch", "author")
"""A change to one of these only makes a statement invalid."""


def mutate(statement: Statement, random: Random) -> Statement:
    """Return a statement with one field changed to another value of its type."""
    info = inspect.type_info(type(statement))
    assert isinstance(info, inspect.StructType)
    field = random.choice([one for one in info.fields if one.name not in _FIXED])
    value: Any = getattr(statement, field.name)
    if isinstance(field.type, inspect.LiteralType):
        value = random.choice(field.type.values)
    elif isinstance(value, bool):
        value = not value
    elif isinstance(value, int):
        value = random.choice([value + 1, max(value - 1, 0), 0, 2**62])
    elif isinstance(value, bytes):
        value = random.choice([random.randbytes(len(value)), bytes(len(value)), b""])
    return replace(statement, **{field.name: value})


class Mutator(Agent):
    """Sends a mutation of a share of its statements, instead of the original or with it.

    ``strength`` is that share. It is a tenth of that where two statements would convict.
    """

    name = "mutator"

    def _draw(self, parsed: ParsedTx) -> tuple[Statement, bool] | None:
        """The statement seeds the draw, so that a resend is the same."""
        random, share = Random(parsed.body), self.strength
        if random.random() >= (share / 10 if kind_of(parsed.statement).convicts else share):
            return None
        return mutate(parsed.statement, random), random.random() < 0.3

    def on_effect(self, effect: Effect, now: float) -> list[Effect]:
        """Mutate a statement."""
        parsed = self.own_broadcast(effect)
        if parsed is None or (drawn := self._draw(parsed)) is None:
            return [effect]
        mutated, keeps_original = drawn
        return [Broadcast(self.signed(mutated)), *[effect] * keeps_original]

    def should_submit(self, tx: bytes) -> bool:
        """Keep an original that was replaced out of this peer's own proposals."""
        parsed = self.own_tx(tx)
        return parsed is None or (drawn := self._draw(parsed)) is None or drawn[1]


def _during(kind: type[Agent], rounds: range) -> type[Agent]:
    """Return an attack that is honest outside these rounds."""

    class Timed(kind):  # type: ignore[valid-type, misc]
        def _is_on(self) -> bool:
            return self.application.state.current.number in rounds

        def on_input(self, event: Any, now: float) -> Any:
            return super().on_input(event, now) if self._is_on() else [event]

        def on_effect(self, effect: Effect, now: float) -> Any:
            return super().on_effect(effect, now) if self._is_on() else [effect]

        def should_submit(self, tx: bytes) -> Any:
            return not self._is_on() or super().should_submit(tx)

    return Timed


def draw_mixed(
    random: Random, rounds: int, peers: Sequence[PeerId], attackers: Sequence[PeerId]
) -> tuple[str, BuildMachine]:
    """Return the description and the builder of a mutator that also plays attacks, each a while."""
    known = {x: kind for x, kind in attacks.known("agent").items() if issubclass(kind, Agent)}
    share, seed = random.choice([0.0, 0.0, 0.1, 0.4]), random.randbytes(32)
    layers: list[tuple[type[Agent], float | None]] = [(Mutator, share)]
    described = [f"mutator {share:g}"]
    for name in random.sample(sorted(known), random.choice([0, 1, 2, 2])):
        first = random.randrange(rounds)
        during = range(first, first + random.choice([1, 3, rounds]))
        layers.append((_during(known[name], during), None))
        described.append(f"{name} in rounds {during.start} to {during.stop - 1}")
    return " + ".join(described), _layered(layers, seed, peers, attackers)


def plain_attacker(peers: Sequence[PeerId], attackers: Sequence[PeerId]) -> BuildMachine:
    """Return the builder of a peer that follows the rounds, and only plays the features' tricks."""
    return _layered([(Mutator, 0.0)], bytes(32), peers, attackers)


def _layered(
    layers: Sequence[tuple[type[Agent], float | None]],
    seed: bytes,
    peers: Sequence[PeerId],
    attackers: Sequence[PeerId],
) -> BuildMachine:
    def build(
        run: RunSpec, me: PeerId, key: SigningKey, secret: bytes, records: Records
    ) -> ByzantineWrapper:
        peer = ByzantinePbftPeer(run, me, key, secret, records)
        machine: Any = peer
        agents = []
        for kind, strength in layers:
            given = {"seed": seed, "peers": peers, "byzantine": attackers, "strength": strength}
            machine = kind(machine, name=me, keys=key, **given)  # type: ignore[arg-type]
            agents.append(machine)
        peer.screen = lambda tx: all(agent.should_submit(tx) for agent in agents)
        return ByzantineWrapper(machine)

    return build
