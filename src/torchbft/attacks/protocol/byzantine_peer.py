"""Build a complete peer under the control of a protocol attack."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence

from torchbft.attacks.protocol.agent import Agent, Intercepted
from torchbft.primitives.effects import Effect
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.peer import BasePeer, CometBftPeer, PbftPeer
from torchbft.protocols.round.roles.machine import RoundMachine

Records = Mapping[str, Sequence[bytes]]
BuildPeer = Callable[[RunSpec, PeerId, SigningKey, bytes, Records], Agent]
"""Has the signature of ``create_peer``: run, peer name, key, secret, persisted records."""


class _UncheckedRound(RoundMachine):
    """A round machine that does not halt on own statements that are missing from its log."""

    def _check_log(self) -> list[Effect]:
        return []


class _ByzantinePeer(Intercepted, BasePeer):
    """An honest peer that submits its own transactions only if ``screen`` allows it."""

    _round_class = _UncheckedRound

    def _order(self, tx: bytes, sender: PeerId, now: float) -> list[Effect]:
        if sender == self._me and not self.screen(tx):
            return []
        return super()._order(tx, sender, now)


class ByzantinePbftPeer(_ByzantinePeer, PbftPeer):
    """The peer that an agent wraps in a run on the embedded PBFT ledger."""


class ByzantineCometBftPeer(_ByzantinePeer, CometBftPeer):
    """The peer that an agent wraps in a run on CometBFT."""


def peer_builder(
    agent: type[Agent], *, seed: bytes, attackers: Iterable[PeerId], strength: float | None = None
) -> BuildPeer:
    """Return a replacement for ``create_peer`` that wraps the peer in an agent.

    Args:
        agent: The attack's class.
        seed: The seed of the whole attack. Each attacker combines it with its own name.
        attackers: All colluding peers.
        strength: The attack's strength, or None for its default.
    """
    accomplices = tuple(attackers)

    def build(run: RunSpec, me: PeerId, key: SigningKey, secret: bytes, records: Records) -> Agent:
        peer_class = ByzantinePbftPeer if run.ledger.kind == "embedded" else ByzantineCometBftPeer
        return agent(
            peer_class(run, me, key, secret, records),
            name=me,
            keys=key,
            seed=seed,
            peers=[PeerId(member.name) for member in run.members],
            byzantine=accomplices,
            strength=strength,
        )

    return build
