"""Peers without a chain begin from a snapshot of the others, and all may restart in any order."""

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
from torchbft.cometbft.sync import state_sync as joining
from torchbft.node import shutdown as ending
from torchbft.primitives import telemetry as trace
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import Ledger, dump_run
from torchbft.verify.run import verify

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("swarms"), needs_cometbft]

A, B, C, D = (PeerId(f"peer-{letter}") for letter in "abcd")
SECONDS = 240.0
"""Bound of the whole run on a busy machine; on an idle one it takes twenty."""
ROUNDS = 10_000
"""More than there is time for: the test ends the run."""
TRAINING_SECONDS = 0.2
"""An engine listens for snapshots for 5 s: rounds without training would be long gone by then."""
SEED = 11


def trained(name: PeerId, round_: int) -> bytes:
    time.sleep(TRAINING_SECONDS)
    return honest(name, round_)


def last_round(swarm: LocalSwarm, name: PeerId) -> int:
    return max(swarm.rounds(name), default=-1)


def contributes(swarm: LocalSwarm, name: PeerId, after: int) -> bool:
    """Whether a peer's work was accepted in a later round, of which the peer holds the model."""
    accepted = [n for n, told in swarm.rounds(A).items() if n > after and name in told.accepted]
    return any(n in swarm.rounds(name) and swarm.rounds(name)[n].root for n in accepted)


def roots(swarm: LocalSwarm) -> dict[int, set[str]]:
    found: dict[int, set[str]] = defaultdict(set)
    for name in swarm.names:
        for number, told in swarm.rounds(name).items():
            found[number] |= {told.root} if told.root else set()
    return found


async def first_block(swarm: LocalSwarm, name: PeerId) -> int:
    """The first height that a peer's engine has."""
    orderer: Any = swarm.hosts[name]._orderer
    status = await orderer._engine.rpc.status()
    return int(status["sync_info"]["earliest_block_height"])


def test_one_that_comes_late_or_lost_its_chain_begins_from_a_snapshot_and_all_restart_in_any_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(joining, "FAR_AHEAD", 3)
    swarm = LocalSwarm(tmp_path, rounds=ROUNDS, ledger=Ledger(kind="cometbft"), limit=SECONDS)
    random_ = random.Random(SEED)
    firsts: dict[PeerId, int] = {}

    def up(name: PeerId) -> None:
        swarm.up(name, payload=trained)

    async def story(swarm: LocalSwarm) -> None:
        ending.LINGER_SECONDS = SECONDS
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

    run_swarm(swarm, story)
    for name in (B, D):
        assert "begins from a snapshot" in swarm.notices(name)
        assert firsts[name] > 1, "it never had the blocks before"
        alone = tmp_path / f"{name} alone"
        (alone / "peers").mkdir(parents=True)
        (alone / "peers" / name).symlink_to(tmp_path / name)
        (alone / "run.toml").write_text(dump_run(swarm.run))
        verdict = verify(alone)
        assert verdict.ok, verdict.problems
        assert len(verdict.rounds) >= min(len(swarm.rounds(A)), len(swarm.rounds(name)))
    found = roots(swarm)
    assert all(len(each) <= 1 for each in found.values())
    assert not any(each.named for n in swarm.names for each in swarm.records(n, trace.Accused))


CALLS = (
    *("query", "list_snapshots", "load_snapshot_chunk"),
    *("offer_snapshot", "apply_snapshot_chunk"),
)


def test_an_application_that_fails_at_each_call_of_a_snapshot_keeps_nobody_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Once each, at whichever member the call comes to first: its engine ends, and begins anew."""
    monkeypatch.setattr(joining, "FAR_AHEAD", 3)
    monkeypatch.setattr(joining, "ATTEMPTS", 10)
    swarm = LocalSwarm(tmp_path, rounds=ROUNDS, ledger=Ledger(kind="cometbft"), limit=SECONDS)
    left, answer = list(CALLS), AbciHandlers.answer

    async def failing(calls: AbciHandlers, request: pb.Request) -> pb.Response:
        kind = str(request.WhichOneof("value"))
        if kind in left and swarm.rounds(A):
            left.remove(kind)
            raise RuntimeError(f"{kind} fails")
        return await answer(calls, request)

    async def story(swarm: LocalSwarm) -> None:
        ending.LINGER_SECONDS = SECONDS
        monkeypatch.setattr(AbciHandlers, "answer", failing)
        for name in (A, B, C):
            swarm.up(name, payload=trained)
        await swarm.until(lambda: last_round(swarm, A) >= 0)
        swarm.up(D, payload=trained)
        await swarm.until(lambda: contributes(swarm, D, after=0))
        assert await first_block(swarm, D) > 1

    run_swarm(swarm, story)
    assert left == []
    assert all(len(each) <= 1 for each in roots(swarm).values())
    said = "".join(map(swarm.notices, swarm.names))
    assert all(f"{call} fails" in said for call in CALLS)
