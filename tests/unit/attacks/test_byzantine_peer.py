"""The peer that an agent wraps: what it proposes, and that it does not halt on its own faults."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import pytest

from torchbft import attacks
from torchbft.attacks.protocol.agent import Agent
from torchbft.attacks.protocol.byzantine_peer import ByzantinePbftPeer, peer_builder
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.protocols.pbft.messages import decode_finalized
from torchbft.protocols.peer import PbftPeer
from torchbft.protocols.round.ledger.messages import Reveal, parse
from torchbft.protocols.round.roles.interface import Halt

Make = Callable[..., Any]


def proposers_of_reveals(run: Any, author: str) -> set[str]:
    """Return the proposers of the blocks that contain a reveal by ``author``."""
    found = set()
    for record in run.cluster.nodes[run.honest[0]].disk.read()["blocks"]:
        block = decode_finalized(record).block
        statements = [parse(tx).statement for tx in block.txs]
        if any(
            isinstance(statement, Reveal) and statement.author == author for statement in statements
        ):
            found.add(block.proposer)
    return found


def test_a_withholder_does_not_propose_its_own_reveal(attacked_run: Make) -> None:
    run = attacked_run("withholder", rounds=6, peers=4, byzantine=("peer-2",))
    assert run.run_to_end()
    leaders = {
        decode_finalized(record).block.proposer
        for record in run.cluster.nodes[PeerId("peer-0")].disk.read()["blocks"]
    }
    assert "peer-2" in leaders
    assert proposers_of_reveals(run, "peer-2") == set()
    assert proposers_of_reveals(run, "peer-1")


@pytest.mark.parametrize("peer_class", [ByzantinePbftPeer, PbftPeer])
def test_an_equivocator_continues_where_an_honest_peer_halts(
    attacked_run: Make, monkeypatch: pytest.MonkeyPatch, peer_class: type[PbftPeer]
) -> None:
    """An honest peer halts on statements of its key that its log lacks (lost signing state)."""
    monkeypatch.setattr("torchbft.attacks.protocol.byzantine_peer.ByzantinePbftPeer", peer_class)
    run = attacked_run("equivocator", rounds=3, peers=4, byzantine=("peer-2",))
    halts: list[object] = []

    def on_effect(peer: PeerId, effect: object, now: float) -> Iterable[tuple[float, object]]:
        if peer == "peer-2" and isinstance(effect, Halt):
            halts.append(effect)
        return execute(peer, effect, now)

    execute, run.cluster._on_effect = run.cluster._on_effect, on_effect
    assert run.run_to_end()
    assert bool(halts) == (peer_class is PbftPeer)
    assert set(run.named) == {"peer-2"}


@pytest.mark.parametrize("name", ["withholder", "straggler"])
def test_the_builder_returns_a_drop_in_replacement_for_a_peer(
    attacked_run: Make, name: str
) -> None:
    run = attacked_run(peers=4).run
    kind = attacks.get(name)
    assert issubclass(kind, Agent)
    build = peer_builder(kind, seed=b"s", attackers=[PeerId("peer-2")], strength=3.5)
    key = SigningKey.derive(bytes(32), "peer-2")
    given = (run, PeerId("peer-2"), key, bytes(32), {})
    attacker, honest = build(*given), PbftPeer(*given)
    assert isinstance(attacker.machine, ByzantinePbftPeer)
    assert attacker.height == honest.height == 0
    assert attacker.application.state == honest.application.state
    assert attacker.strength == 3.5
    assert attacker.others == ("peer-0", "peer-1", "peer-3")
    assert key.seed().hex() not in repr(vars(attacker))
    assert attacker.deadline() is None or isinstance(attacker.deadline(), float)
