"""Whole peers with real CometBFT engines: complete runs, killed engines and restarted peers."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from comet_swarm import needs_cometbft

from node_swarm import LocalSwarm, run_swarm
from torchbft.cometbft.adapter import CometBftAdapter
from torchbft.cometbft.engine import CometBftEngine
from torchbft.node import shutdown
from torchbft.primitives import telemetry
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import Ledger
from torchbft.verify.chain import load_chain
from torchbft.verify.findings import Findings

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.xdist_group("swarms"),
    needs_cometbft,
]

A, B, C, D = (PeerId(f"peer-{letter}") for letter in "abcd")
PATIENT = Ledger(kind="cometbft", proposal_wait=5.0)
"""The proposer waits for the whole phase, however slow this machine is."""
SECONDS = 240.0
"""Timeout in seconds. An idle machine needs about ten."""


def engine_of(swarm: LocalSwarm, name: PeerId) -> CometBftEngine:
    adapter: Any = swarm.hosts[name]._consensus._adapter
    engine: CometBftEngine = adapter._engine
    return engine


def run_with_cometbft(
    directory: Path, scenario: Callable[[LocalSwarm], Awaitable[None]], rounds: int, ledger: Ledger
) -> LocalSwarm:
    swarm = LocalSwarm(directory, rounds=rounds, ledger=ledger, limit=SECONDS)

    async def main(swarm: LocalSwarm) -> None:
        shutdown.LINGER_SECONDS = SECONDS  # finished peers keep serving lagging ones
        for name in swarm.names:
            swarm.up(name)
        await scenario(swarm)
        await swarm.finished()

    run_swarm(swarm, main)
    assert len({swarm.root(name) for name in swarm.names}) == 1
    return swarm


def test_each_round_takes_three_blocks(tmp_path: Path) -> None:
    async def scenario(swarm: LocalSwarm) -> None:
        pass

    swarm = run_with_cometbft(tmp_path, scenario, 4, PATIENT)
    ended = swarm.rounds(A)
    assert sorted(ended) == [0, 1, 2, 3]
    assert {tuple(record.accepted) for record in ended.values()} == {tuple(swarm.names)}
    full = [block for block in swarm.records(A, telemetry.BlockFinalized) if block.txs]
    assert len(full) <= 1 + 4 * 3 + 1, "ready, three per round, the last certificate"
    assert not any(swarm.records(name, telemetry.Accused) for name in swarm.names)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_trainer_learns_of_the_end_after_the_blocks_are_logged(tmp_path, monkeypatch, restarts):
    """The background copy is switched off, as if it were late."""
    monkeypatch.setattr(CometBftAdapter, "_follow_chain", lambda _: asyncio.sleep(0))
    monkeypatch.setattr("torchbft.cometbft.adapter.FINAL_SYNC_SECONDS", SECONDS)

    async def scenario(swarm):
        await swarm.until(lambda: swarm.trainees[A].over is not None)
        if restarts:
            await swarm.finished()
            await swarm.down(A)
            (tmp_path / A / "chain.log").unlink()
            swarm.up(A)
            await swarm.until(lambda: swarm.trainees[A].over is not None)
        logged = load_chain(swarm.run, [tmp_path / A], Findings()).places
        needed = {x.height for x in swarm.records(A, telemetry.BlockFinalized) if x.txs}
        assert needed
        assert needed <= logged.keys()

    run_with_cometbft(tmp_path, scenario, 1, PATIENT)


def test_killed_engines_only_cost_time(tmp_path: Path) -> None:
    """One peer is also restarted, and its application and engine resynchronize."""
    rounds = 5
    killed: list[PeerId] = []

    async def scenario(swarm: LocalSwarm) -> None:
        for number, name in enumerate((B, D, A)):
            await swarm.until(lambda number=number: number in swarm.rounds(C))  # type: ignore[misc]
            pid = engine_of(swarm, name).process.pid
            if pid is not None:
                os.kill(pid, signal.SIGKILL)
                killed.append(name)
        await swarm.down(C)
        swarm.up(C)

    swarm = run_with_cometbft(tmp_path, scenario, rounds, Ledger(kind="cometbft"))
    assert killed
    for name in swarm.names:
        assert sorted(swarm.rounds(name)) == list(range(rounds))
        named = [each.peer for each in swarm.records(name, telemetry.Accused) if each.named]
        assert named == [], "no key signed twice"
    assert all("restarting in" in swarm.notices(name) for name in killed)
