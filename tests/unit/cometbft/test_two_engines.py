"""The embedded engine and an ABCI engine reach the same states from the same random inputs.

The ABCI engine here is a fake. ``tests/integration/cometbft`` repeats this with CometBFT.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from fake_engine import AppServer, Chain, Node
from round_world import World
from thinning import seeds
from torchbft.cometbft.abci.handlers import AbciHandlers
from torchbft.cometbft.proto import abci_pb2 as pb
from torchbft.protocols.round.ledger.state import LedgerState, RoundPhase
from two_engines import MAX_STEPS, Embedded, Script, Step

ROUNDS = 3
SEEDS = range(8)
"""Few enough to be fast. A test below checks that they cover the interesting cases."""


class AbciCluster:
    """The fake ABCI chain, driven step by step."""

    def __init__(self, world: World, directory: Path) -> None:
        self._names = world.names
        directory.mkdir(exist_ok=True)
        apps = [AppServer(world.genesis, directory / name, wait=0.0) for name in world.names]
        self.chain = Chain(apps)

    @property
    def states(self) -> list[LedgerState]:
        return [node.app.application.state for node in self.chain.nodes]

    def node(self, name: str) -> Node:
        return self.chain.nodes[self._names.index(name)]

    async def play(self, step: Step) -> None:
        if step.restarts:
            await self.chain.restart(self.node(step.restarts), app=True)
        if step.stays_down:
            self.node(step.stays_down).die()
            await self.node(step.stays_down).app.down()
        for tx in step.txs:
            await self.chain.submit(tx)
        if any(node.mempool for node in self.chain.alive):
            await self.chain.order(dies=lambda node: node is self._dying(step))
        if step.stays_down:
            node = self.node(step.stays_down)
            await node.app.up()
            await node.up(self.chain.blocks)

    def _dying(self, step: Step) -> Node | None:
        return self.node(step.dies_committing) if step.dies_committing else None


def outcome(state: LedgerState) -> tuple[object, ...]:
    """Return the verdict, accepted set and agreed ledger fields of the latest rounds."""
    known = [each for each in (state.previous, state.current) if each is not None]
    return tuple((r.number, r.verdict, r.accepted, r.agreed) for r in known)


def compare(directory: Path, seed: int) -> Embedded:
    world = World(4, rounds=ROUNDS)
    embedded, script = Embedded(world), Script(World(4, rounds=ROUNDS), seed)

    async def play() -> None:
        external = AbciCluster(world, directory)
        await external.chain.start()
        for _ in range(MAX_STEPS):
            if embedded.state.phase == RoundPhase.FINISHED:
                break
            step = script.step(embedded.state)
            embedded.play(step)
            await external.play(step)
            for state in (*external.states, *(a.state for a in embedded.applications.values())):
                assert outcome(state) == outcome(embedded.state)
                assert state.digest() == embedded.state.digest()
            assert [tuple(txs) for txs in external.chain.blocks] == embedded.blocks
        await external.chain.stop()
        results = [each[0] for each in external.chain.results]
        for ours, theirs in zip(results, embedded.results, strict=True):
            assert ours.app_hash == theirs.app_hash
            assert [(r.code, r.data) for r in ours.tx_results] == [
                (r.code, r.data) for r in theirs.tx_results
            ]
        assert all(not node.app.faults for node in external.chain.nodes)

    asyncio.run(asyncio.wait_for(play(), 300.0))
    return embedded


@pytest.mark.parametrize("seed", seeds(2, 5))
def test_both_engines_reach_the_same_states(tmp_path: Path, seed: int) -> None:
    played = compare(tmp_path, seed)
    assert len(played.blocks) > ROUNDS


def test_the_scripts_cover_void_rounds_convictions_and_late_statements(tmp_path: Path) -> None:
    verdicts, convicted, codes = set(), 0, set()
    for seed in SEEDS:
        world = World(4, rounds=ROUNDS)
        embedded, script = Embedded(world), Script(World(4, rounds=ROUNDS), seed)
        for _ in range(MAX_STEPS):
            if embedded.state.phase == RoundPhase.FINISHED:
                break
            embedded.play(script.step(embedded.state))
            if embedded.state.previous is not None:
                verdicts.add(str(embedded.state.previous.verdict))
        convicted += any(member.convicted for member in embedded.state.members)
        codes |= {r.code for result in embedded.results for r in result.tx_results}
    assert verdicts == {"fixed", "void"}
    assert convicted
    assert codes >= {0, 2}


def test_a_dropped_transaction_is_detected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Negative control: one transaction is lost on its way to the application."""
    finalize = AbciHandlers._finalize_block

    def lossy(self: AbciHandlers, request: pb.RequestFinalizeBlock) -> pb.ResponseFinalizeBlock:
        del request.txs[3:4]
        return finalize(self, request)

    monkeypatch.setattr(AbciHandlers, "_finalize_block", lossy)
    with pytest.raises(AssertionError):
        compare(tmp_path, 0)
