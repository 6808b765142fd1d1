"""The dissensus attack on gossip: tell each neighbour whatever cancels its honest neighbours' pull.

Shapes: D parameters.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from torch import Tensor

from torchbft.attacks.declaration import Attack, EvidenceKind, Expectation, Knowledge
from torchbft.features.gossip.protocol import interface as io
from torchbft.features.gossip.protocol import messages as m
from torchbft.features.gossip.protocol.machine import GossipMachine
from torchbft.features.gossip.protocol.mixing import pull
from torchbft.features.gossip.protocol.replica import publish_whole
from torchbft.features.gossip.protocol.topology import Topology
from torchbft.primitives.effects import Effect
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey


class Dissensus(Attack):
    """Send each neighbour a model that cancels ε times the pull of its honest neighbours.

    Neighbour i gets x_i − ε·Σ w_ik (x_k − x_i) / w, so that it does not converge.
    The sum is over the honest neighbours of i, and w is the attackers' total weight at i. At the
    default strength ε = 1, plain averaging leaves i where it is; above 1 it drives the members
    apart. Each neighbour gets another model, which leaves evidence.

    Works only in gossip runs. Source: He, Karimireddy and Jaggi, "Byzantine-robust decentralized
    learning via ClippedGossip" (2022).

    Args:
        strength: ε, or None for the default.
        attackers: All colluding members.
    """

    name = "dissensus"
    defence = "The mixing rule bounds the harm, and its different models convict it"
    kind = "gossip"
    knowledge = Knowledge.OMNISCIENT
    leaves = EvidenceKind.TRANSFERABLE
    default_strength = 1.0
    expected = Expectation(named=True)

    def __init__(self, strength: float | None = None, attackers: Collection[PeerId] = ()) -> None:
        self.strength = self.default_strength if strength is None else strength
        self.attackers = frozenset(attackers)

    def forge(self, topology: Topology, target: PeerId, known: Mapping[PeerId, Tensor]) -> Tensor:
        """Return the model for one target.

        Args:
            topology: The graph.
            target: An honest neighbour of an attacker.
            known: The honest models that the attacker has seen, the target's among them. Their mean
                stands in for any other.
        """
        mean_D = sum(known.values(), known[target] * 0) / len(known)
        weights = {name: topology.weight(target, name) for name in topology.neighbours[target]}
        honest = {name: weight for name, weight in weights.items() if name not in self.attackers}
        rows = [known.get(name, mean_D) for name in honest]
        scale = self.strength / (sum(weights.values()) - sum(honest.values()))
        return known[target] - scale * pull(known[target], rows, list(honest.values()))

    def build(
        self,
        config: io.GossipConfig,
        me: PeerId,
        key: SigningKey,
        info: io.ModelInfo,
        records: Sequence[bytes] = (),
        saved_round: int = 0,
    ) -> GossipMachine:
        """Return an attacker's machine. The arguments are those of ``GossipMachine``."""
        machine = _DissensusMachine(config, me, key, info, records, saved_round)
        machine.attack = self
        return machine


class _DissensusMachine(GossipMachine):
    """Waits for its neighbours' models of a step before it answers them. It needs no oracle."""

    attack: Dissensus

    def _announce(self, published: io.Published) -> list[Effect]:
        self._has_signed = True
        return [io.ReleaseModel(self._me, self.step - 2)] if self.step > 1 else []

    def _awaited(self, now: float) -> list[PeerId]:
        return [name for name in super()._awaited(now) if name not in self.attack.attackers]

    def _mix(self, next_round: int | None, now: float, *, catch_up: bool) -> list[Effect]:
        seen = {
            name: neighbour.base.values
            for name, neighbour in self.neighbours.items()
            if name not in self.attack.attackers
        }
        known = {name: values.parameters_D for name, values in seen.items()}
        payloads: dict[bytes, bytes] = {}
        sends: list[Effect] = []
        for target, values in seen.items():
            forged_D = self.attack.forge(self._config.topology, target, known)
            published = publish_whole(replace(values, parameters_D=forged_D))
            payloads |= published.payloads
            claim = m.Announcement(self._config.run_id, self._me, self.step, published.model, None)
            sends += self._send(m.sign_statement(claim, self._key), [target])
        effects = super()._mix(next_round, now, catch_up=catch_up)
        return [io.ServeModel(self.step, payloads), *sends, *effects]
