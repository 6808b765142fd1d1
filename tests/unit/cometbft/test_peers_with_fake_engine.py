"""Whole peers on a fake ABCI engine: rounds, crashes, restarts and a full disk."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from fake_engine import LiveChain, LiveEngine, Node
from node_swarm import PATIENT, TIMING, LocalSwarm, run_swarm
from torchbft.cometbft import node as cometbft
from torchbft.cometbft.node import APPLICATION_FILE
from torchbft.node import shutdown
from torchbft.node.driver import PeerHost
from torchbft.node.exits import EXIT_FAILED, EXIT_HALTED
from torchbft.primitives import telemetry
from torchbft.primitives.errors import HaltError, StorageError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import Ledger, Timing
from torchbft.storage.atomic_file import load_value

A, B, C, D = (PeerId(f"peer-{letter}") for letter in "abcd")


EXTERNAL = Ledger(kind="cometbft")


class AbciSwarm:
    """A swarm whose blocks a ``LiveChain`` orders."""

    def __init__(self, swarm: LocalSwarm) -> None:
        self.swarm, self.chain = swarm, LiveChain()
        self.engines: dict[PeerId, LiveEngine] = {}

    def up(self, *names: PeerId, **options: Any) -> None:
        for name in names or self.swarm.names:
            engine = LiveEngine(self.chain, self.swarm.run, self.swarm.folder / name)
            self.engines[name] = engine
            self.swarm.up(name, engine=engine, **options)

    def heights(self) -> dict[PeerId, int]:
        return {name: self._height(name) for name in self.swarm.names}

    def _height(self, name: PeerId) -> int:
        machine = getattr(self.host(name), "_machine", None)  # None until the host has started
        return machine.application.info().last_height if machine is not None else 0

    def host(self, name: PeerId) -> PeerHost:
        return self.swarm.hosts[name]


Scenario = Callable[[AbciSwarm], Awaitable[None]]


def run_cluster(
    directory: Path,
    scenario: Scenario,
    rounds: int = 3,
    ledger: Ledger = EXTERNAL,
    timing: Timing = TIMING,
) -> LocalSwarm:
    swarm = LocalSwarm(directory, rounds=rounds, ledger=ledger, timing=timing)

    async def main(swarm: LocalSwarm) -> None:
        shutdown.LINGER_SECONDS = swarm.limit  # finished peers keep serving lagging ones
        cluster = AbciSwarm(swarm)
        try:
            await scenario(cluster)
        finally:
            await swarm.close()
            await cluster.chain.close()

    run_swarm(swarm, main)
    return swarm


def assert_agreement(swarm: LocalSwarm, *names: PeerId, rounds: int = 3) -> None:
    chosen = names or tuple(swarm.names)
    assert len({swarm.root(name) for name in chosen}) == 1
    for name in chosen:
        ended = swarm.rounds(name)
        assert sorted(ended) == list(range(rounds)), name
        assert not any(record.void for record in ended.values())


def test_a_run_completes_on_an_external_engine(tmp_path: Path) -> None:
    async def scenario(cluster: AbciSwarm) -> None:
        cluster.up()
        await cluster.swarm.finished()

    swarm = run_cluster(tmp_path, scenario, timing=PATIENT)
    assert_agreement(swarm)
    for name in swarm.names:
        assert {r.accepted for r in swarm.rounds(name).values()} == {tuple(swarm.names)}
        assert {path.stem for path in (tmp_path / name).glob("*.log")} == {"statements"}
        assert not swarm.records(name, telemetry.Accused)
        blocks = swarm.records(name, telemetry.BlockFinalized)
        assert [block.height for block in blocks] == list(range(1, len(blocks) + 1))
        assert {r.engine for r in swarm.records(name, telemetry.RunStarted)} == {"cometbft"}
    saved = {load_value(tmp_path / name / APPLICATION_FILE, "") for name in swarm.names}
    assert len(saved) == 1, "all peers saved the same state"
    assert None not in saved


@pytest.mark.slow
def test_each_phase_takes_one_block_and_one_submission(tmp_path: Path) -> None:
    calls: list[int] = []

    async def scenario(cluster: AbciSwarm) -> None:
        cluster.up()
        await cluster.swarm.finished()
        calls.extend(len(engine.submitted) for engine in cluster.engines.values())
        assert max(calls) <= len(cluster.chain.blocks) + 1

    patient = Ledger(kind="cometbft", proposal_wait=20.0)
    swarm = run_cluster(tmp_path, scenario, rounds=4, ledger=patient)
    for name in swarm.names:
        full = [b for b in swarm.records(name, telemetry.BlockFinalized) if b.txs]
        assert len(full) <= 1 + 4 * 3 + 1, "ready, three per round, the last certificate"
    assert all(calls)


SLOW_CALLS = ("check_tx", "prepare_proposal", "process_proposal", "finalize_block")
CALLS = ("commit", *(pytest.param(call, marks=pytest.mark.slow) for call in SLOW_CALLS))


@pytest.mark.parametrize("call", CALLS)
def test_an_engine_crash_at_any_call_loses_nothing(tmp_path: Path, call: str) -> None:
    async def scenario(cluster: AbciSwarm) -> None:
        died: list[Node] = []

        def dies(node: Node, now: str) -> bool:
            hit = node is cluster.engines[B] and now == call and len(cluster.chain.blocks) >= 4
            if hit and not died:
                died.append(node)
                return True
            return False

        cluster.chain.dies = dies
        cluster.up()
        await cluster.swarm.until(lambda: bool(died))
        engine = cluster.engines[B]
        cluster.chain.leave(engine)
        await engine.start()  # as its supervisor would
        await cluster.swarm.finished()

    assert_agreement(run_cluster(tmp_path, scenario))


@pytest.mark.slow
def test_a_peer_that_crashes_before_commit_replays_the_block(
    tmp_path: Path,
) -> None:
    async def scenario(cluster: AbciSwarm) -> None:
        died: list[Node] = []

        def dies(node: Node, now: str) -> bool:
            hit = node is cluster.engines[C] and now == "commit" and len(cluster.chain.blocks) == 5
            if hit:
                died.append(node)
            return hit

        cluster.chain.dies = dies
        cluster.up()
        await cluster.swarm.until(lambda: bool(died))
        assert cluster.heights()[C] == 4
        await cluster.swarm.down(C)
        cluster.chain.dies = lambda node, now: False
        cluster.up(C)
        await cluster.swarm.finished()

    assert_agreement(run_cluster(tmp_path, scenario))


@pytest.mark.slow
def test_all_peers_can_restart_in_any_order(tmp_path: Path) -> None:
    async def scenario(cluster: AbciSwarm) -> None:
        cluster.up()
        await cluster.swarm.until(lambda: min(cluster.heights().values()) >= 6)
        for name in (B, A, D, C):
            await cluster.swarm.down(name)
        cluster.up(D, B, A, C)
        await cluster.swarm.finished()

    assert_agreement(run_cluster(tmp_path, scenario))


@pytest.mark.slow
def test_a_peer_without_saved_state_replays_all_blocks(tmp_path: Path) -> None:
    async def scenario(cluster: AbciSwarm) -> None:
        cluster.up()
        await cluster.swarm.until(lambda: min(cluster.heights().values()) >= 6)
        await cluster.swarm.down(A)
        (cluster.swarm.folder / A / APPLICATION_FILE).unlink()
        cluster.up(A)
        await cluster.swarm.finished()

    swarm = run_cluster(tmp_path, scenario)
    assert len({swarm.root(name) for name in swarm.names}) == 1


@pytest.mark.slow
def test_a_damaged_saved_state_stops_the_peer_with_a_hint(tmp_path: Path) -> None:
    async def scenario(cluster: AbciSwarm) -> None:
        cluster.up()
        await cluster.swarm.finished()
        await cluster.swarm.down(A)
        path = cluster.swarm.folder / A / APPLICATION_FILE
        content = bytearray(path.read_bytes())
        content[len(content) // 2] ^= 1
        path.write_bytes(content)
        cluster.up(A)
        with pytest.raises(StorageError, match=APPLICATION_FILE) as caught:
            await cluster.swarm.tasks.pop(A)
        assert "replay" in caught.value.hint

    run_cluster(tmp_path, scenario)


@pytest.mark.slow
def test_a_full_disk_stops_one_peer_before_its_commit_and_the_others_continue(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    save = cometbft.save_value
    victims: list[Path] = []

    def full(path: Path, value: bytes) -> None:
        if path.parent.name == D and victims:
            raise StorageError("saving a file failed: the disk is full", where=str(path))
        save(path, value)

    async def scenario(cluster: AbciSwarm) -> None:
        monkeypatch.setattr(cometbft, "save_value", full)
        cluster.up()
        await cluster.swarm.until(lambda: min(cluster.heights().values()) >= 4)
        victims.append(cluster.swarm.folder / D)
        assert await cluster.swarm.tasks.pop(D) == EXIT_FAILED
        before = load_value(cluster.swarm.folder / D / APPLICATION_FILE, "")
        assert before is not None
        await cluster.swarm.until(lambda: len(cluster.chain.blocks) > 6)
        victims.clear()
        cluster.up(D)  # with space again
        await cluster.swarm.finished()

    assert_agreement(run_cluster(tmp_path, scenario))


def test_a_permanent_engine_failure_halts_the_peer(tmp_path: Path) -> None:
    async def scenario(cluster: AbciSwarm) -> None:
        cluster.up()
        await cluster.swarm.until(lambda: bool(cluster.engines[A].connections))
        cluster.engines[A].failed.set_exception(HaltError("CometBFT failed 11 times in a row"))
        assert await cluster.swarm.tasks.pop(A) == EXIT_HALTED
        (ended,) = cluster.swarm.records(A, telemetry.RunEnded)
        assert "11 times" in ended.reason

    run_cluster(tmp_path, scenario)


@pytest.mark.slow
def test_a_failed_abci_request_is_logged(tmp_path: Path) -> None:
    async def scenario(cluster: AbciSwarm) -> None:
        cluster.up(B, C, D)
        engine = LiveEngine(cluster.chain, cluster.swarm.run, cluster.swarm.folder / A)
        engine._genesis.chain_id = "another"
        cluster.swarm.up(A, engine=engine)
        await cluster.swarm.until(lambda: "genesis" in cluster.swarm.notices(A))
        await cluster.swarm.finished(B, C, D)

    run_cluster(tmp_path, scenario)
