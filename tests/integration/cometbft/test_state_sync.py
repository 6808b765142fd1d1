"""Peers without a chain start from a snapshot, and all peers can restart in any order."""

from __future__ import annotations

import random
import shutil
import time
from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest
from comet_swarm import needs_cometbft

from node_swarm import LocalSwarm, honest, run_swarm
from torchbft.cometbft.abci.handlers import AbciHandlers
from torchbft.cometbft.proto import abci_pb2 as pb
from torchbft.cometbft.sync import state_sync
from torchbft.node import shutdown
from torchbft.primitives import telemetry
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import Ledger, dump_run
from torchbft.verify.run import verify

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.xdist_group("swarms"),
    needs_cometbft,
]

A, B, C, D = (PeerId(f"peer-{letter}") for letter in "abcd")
SECONDS = 240.0
"""Timeout in seconds. An idle machine needs about twenty."""
ROUNDS = 10_000
"""More than will run: the test stops the run itself."""
TRAINING_SECONDS = 0.2
"""Snapshot discovery takes 5 s. Without this delay, the offered rounds would expire first."""
SEED = 11


def trained(name: PeerId, round_: int) -> bytes:
    time.sleep(TRAINING_SECONDS)
    return honest(name, round_)


def last_round(swarm: LocalSwarm, name: PeerId) -> int:
    return max(swarm.rounds(name), default=-1)


def contributes(swarm: LocalSwarm, name: PeerId, after: int) -> bool:
    """Whether the peer's update was accepted in a later round whose model it holds."""
    accepted = [n for n, ended in swarm.rounds(A).items() if n > after and name in ended.accepted]
    return any(n in swarm.rounds(name) and swarm.rounds(name)[n].root for n in accepted)


def roots(swarm: LocalSwarm) -> dict[int, set[str]]:
    found: dict[int, set[str]] = defaultdict(set)
    for name in swarm.names:
        for number, ended in swarm.rounds(name).items():
            found[number] |= {ended.root} if ended.root else set()
    return found


async def first_block(swarm: LocalSwarm, name: PeerId) -> int:
    """Return the first height that a peer's CometBFT has."""
    adapter: Any = swarm.hosts[name]._consensus._adapter
    status = await adapter._engine.rpc.status()
    return int(status["sync_info"]["earliest_block_height"])


def test_late_and_wiped_peers_state_sync_and_all_restart_in_any_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(state_sync, "MIN_BLOCKS_BEHIND", 3)
    swarm = LocalSwarm(tmp_path, rounds=ROUNDS, ledger=Ledger(kind="cometbft"), limit=SECONDS)
    random_ = random.Random(SEED)
    firsts: dict[PeerId, int] = {}

    def up(name: PeerId) -> None:
        swarm.up(name, payload=trained)

    async def scenario(swarm: LocalSwarm) -> None:
        shutdown.LINGER_SECONDS = SECONDS
        for name in (A, B, C):
            up(name)
        await swarm.until(lambda: last_round(swarm, A) >= 0)
        up(D)
        await swarm.until(lambda: contributes(swarm, D, after=0))
        firsts[D] = await first_block(swarm, D)

        for name in random_.sample(swarm.names, 4):
            await swarm.down(name)
        shutil.rmtree(tmp_path / B / "cometbft" / "data")
        before = last_round(swarm, A)
        for name in random_.sample((A, C, D), 3):
            up(name)
        await swarm.until(lambda: last_round(swarm, A) > before)
        up(B)
        for name in swarm.names:
            await swarm.until(lambda name=name: contributes(swarm, name, before))  # type: ignore[misc]
        firsts[B] = await first_block(swarm, B)

    run_swarm(swarm, scenario)
    for name in (B, D):
        assert "starting state sync" in swarm.notices(name)
        assert firsts[name] > 1, "it never had the earlier blocks"
        alone = tmp_path / f"{name} alone"
        (alone / "peers").mkdir(parents=True)
        (alone / "peers" / name).symlink_to(tmp_path / name)
        (alone / "run.toml").write_text(dump_run(swarm.run))
        verdict = verify(alone)
        assert verdict.ok, verdict.problems
        assert len(verdict.rounds) >= min(len(swarm.rounds(A)), len(swarm.rounds(name)))
    found = roots(swarm)
    assert all(len(each) <= 1 for each in found.values())
    assert not any(each.named for n in swarm.names for each in swarm.records(n, telemetry.Accused))


CALLS = (
    *("query", "list_snapshots", "load_snapshot_chunk"),
    *("offer_snapshot", "apply_snapshot_chunk"),
)


def test_an_application_failure_at_any_snapshot_call_is_survived(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each call fails once, at the first member that receives it, whose engine then restarts."""
    monkeypatch.setattr(state_sync, "MIN_BLOCKS_BEHIND", 3)
    monkeypatch.setattr(state_sync, "MAX_ATTEMPTS", 10)
    swarm = LocalSwarm(tmp_path, rounds=ROUNDS, ledger=Ledger(kind="cometbft"), limit=SECONDS)
    left, answer = list(CALLS), AbciHandlers.answer

    async def failing(handlers: AbciHandlers, request: pb.Request) -> pb.Response:
        kind = str(request.WhichOneof("value"))
        if kind in left and swarm.rounds(A):
            left.remove(kind)
            raise RuntimeError(f"{kind} fails")
        return await answer(handlers, request)

    async def scenario(swarm: LocalSwarm) -> None:
        shutdown.LINGER_SECONDS = SECONDS
        monkeypatch.setattr(AbciHandlers, "answer", failing)
        for name in (A, B, C):
            swarm.up(name, payload=trained)
        await swarm.until(lambda: last_round(swarm, A) >= 0)
        swarm.up(D, payload=trained)
        await swarm.until(lambda: contributes(swarm, D, after=0))
        assert await first_block(swarm, D) > 1

    run_swarm(swarm, scenario)
    assert left == []
    assert all(len(each) <= 1 for each in roots(swarm).values())
    notices = "".join(map(swarm.notices, swarm.names))
    assert all(f"{call} fails" in notices for call in CALLS)
