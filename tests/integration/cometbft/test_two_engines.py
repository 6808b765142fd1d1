"""CometBFT and the embedded engine reach the same states from the same random inputs.

``tests/unit/cometbft/test_two_engines.py`` covers many more scripts with a fake engine.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from comet_swarm import SECONDS, free_ports, needs_cometbft

from fake_engine import until
from round_world import World
from torchbft.cometbft.abci.handlers import AbciHandlers, init_chain_request
from torchbft.cometbft.adapter import CometBftAdapter
from torchbft.cometbft.engine import CometBftEngine
from torchbft.cometbft.genesis import genesis_document
from torchbft.primitives.abci import CODE_OK
from torchbft.primitives.errors import HaltError
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import Data, Ledger, RunSpec, Training, new_member
from torchbft.protocols.peer import CommitBlock, create_application
from torchbft.protocols.round.ledger.application import RoundApplication
from torchbft.protocols.round.ledger.events import RoundDecided, RoundVoid
from two_engines import Embedded, Script, Step, tolerable_fault

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.xdist_group("swarms"),
    needs_cometbft,
]

ROUNDS = 3
FAULTS = ("", "dies_committing", "restarts", "", "stays_down", "")
"""Applied to the steps in turn, so that each fault occurs whatever the script does."""
MAX_STEPS = 16


class RunWorld(World):
    """A world with the members and genesis of a run."""

    def __init__(self, run: RunSpec, voting: dict[str, SigningKey]) -> None:
        super().__init__(len(run.members))
        assert self.names == tuple(member.name for member in run.members)
        self.keys, self.genesis = voting, create_application(run).state.genesis
        self.secrets = {key.public: key for key in voting.values()}
        self.state = create_application(run).state

    def head(self, *place: Any) -> tuple[object, ...]:
        version, _, *rest = super().head(*place)
        return (version, self.genesis.run_id, *rest)


class EngineHost:
    """One member's application and CometBFT, wired as its node would wire them."""

    def __init__(self, cluster: CometBftCluster, name: str) -> None:
        self._cluster, self._name = cluster, name
        self.saved, self.full, self.dying = b"", 0, False
        self.notices: list[str] = []
        self.adapter: CometBftAdapter | None = None

    async def up(self) -> None:
        run, name = self._cluster.run, PeerId(self._name)
        self.application = create_application(run)
        if self.saved:
            self.application.resume(self.saved)
        handlers = AbciHandlers(
            self.application,
            init_chain_request(genesis_document(run)),
            lambda: frozenset(member.ledger_id for member in run.members),
            proposal_wait=run.ledger.proposal_wait,
            feed=self._feed,
        )
        engine = CometBftEngine(
            run,
            name,
            self._cluster.directory / name,
            identity=self._cluster.identity[name],
            voting=self._cluster.voting[name],
            notice=self.notices.append,
        )
        self.adapter = CometBftAdapter(engine, handlers, lambda event: None, self.notices.append)
        await self.adapter.start()

    async def down(self) -> None:
        if self.adapter is not None:
            await self.adapter.stop()
            self.adapter = None

    def _feed(self, block: object) -> None:
        if self.dying:
            self.dying = False
            raise HaltError("dies between finalize and commit", where="test")
        assert isinstance(block, CommitBlock)
        self.application.commit()
        self.full += bool(block.txs)
        self.saved = self.application.saved()

    def submit(self, tx: bytes) -> bool:
        assert self.adapter is not None
        if self.application.check_tx(tx).code != CODE_OK:
            return False
        self.adapter.on_tx_admitted()
        return True


class CometBftCluster:
    """Four members on CometBFT."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        names = [f"peer-{number}" for number in range(4)]
        ports = free_ports(8)
        self.identity = {name: SigningKey.derive(b"i" * 32, name) for name in names}
        self.voting = {name: SigningKey.derive(b"v" * 32, name) for name in names}
        self.run = RunSpec(
            name="two-engines",
            version=LATEST_VERSION,
            seed="44" * 32,
            members=tuple(
                new_member(
                    name, self.identity[name], self.voting[name], port=port, ledger_port=ledger
                )
                for name, port, ledger in zip(names, ports[:4], ports[4:], strict=True)
            ),
            data=Data(samples=1000),
            training=Training(rounds=ROUNDS),
            ledger=Ledger(kind="cometbft"),
        )
        self.members = {name: EngineHost(self, name) for name in names}

    def world(self) -> RunWorld:
        return RunWorld(self.run, self.voting)

    async def play(self, step: Step, full: int) -> None:
        """Submit the step's transactions to all running members, and wait for their block."""
        if step.restarts:
            await self.members[step.restarts].down()
            await self.members[step.restarts].up()
        if step.stays_down:
            await self.members[step.stays_down].down()
        here = [member for member in self.members.values() if member.adapter is not None]
        if step.dies_committing:
            self.members[step.dies_committing].dying = True
        for tx in step.txs:
            assert len({member.submit(tx) for member in here}) == 1
        await self._reached(here, full)
        if step.stays_down:
            await self.members[step.stays_down].up()
            await self._reached([self.members[step.stays_down]], full)

    async def _reached(self, members: list[EngineHost], full: int) -> None:
        try:
            await asyncio.wait_for(until(lambda: all(m.full >= full for m in members)), SECONDS)
        except TimeoutError:
            stand = [(m.full, m.application.info().last_height) for m in members]
            notices = {name: m.notices[-5:] for name, m in self.members.items()}
            raise AssertionError(f"no block {full}: {stand}, {notices}") from None


def test_cometbft_and_the_embedded_engine_reach_the_same_states(tmp_path: Path) -> None:
    cluster = CometBftCluster(tmp_path)
    embedded, script = Embedded(cluster.world()), Script(cluster.world(), seed=11)
    faults: set[str] = set()

    async def scenario() -> None:
        for member in cluster.members.values():
            await member.up()
        for number in range(MAX_STEPS):
            if embedded.state.phase == "finished":
                break
            step = script.step(embedded.state)
            victim = step.stays_down or step.dies_committing or step.restarts or "peer-1"
            fault = tolerable_fault(FAULTS[number % len(FAULTS)], embedded.state)
            step = replace(Step(step.txs), **({fault: victim} if fault else {}))
            faults.add(fault)
            embedded.play(step)
            await cluster.play(step, len(embedded.blocks))
            for member in cluster.members.values():
                assert_same_state(member.application, embedded)

    async def main() -> None:
        try:
            await scenario()
        finally:
            for member in cluster.members.values():
                await member.down()

    asyncio.run(main())
    assert faults == set(FAULTS)
    verdicts = {str(event.reason) for event in embedded.events if isinstance(event, RoundVoid)}
    fixed = [event for event in embedded.events if isinstance(event, RoundDecided)]
    assert fixed, f"no round was decided; void: {verdicts}"


def assert_same_state(application: RoundApplication, embedded: Embedded) -> None:
    state = application.state
    assert state == embedded.state
    assert state.digest() == embedded.state.digest()
    settled = embedded.results[-1]
    assert application.info().last_app_hash == settled.app_hash
