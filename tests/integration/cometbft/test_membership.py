"""Members are admitted, removed and rotate keys by vote during one real CometBFT run."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from comet_swarm import needs_cometbft

from membership import all_want, move_and_replace, newcomer, replace_the_founder, rotation
from node_swarm import LocalSwarm, run_swarm
from torchbft.cometbft.protocol.messages import BlockIdFlag, ChainRecord, decode_record
from torchbft.cometbft.sync.block_follower import CHAIN_LOG
from torchbft.primitives import telemetry
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import Ledger, dump_run
from torchbft.protocols.round.ledger.changes import Remove
from torchbft.storage.wal import read_log
from torchbft.verify.run import verify

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.xdist_group("swarms"),
    needs_cometbft,
]

A, B, C, D, E = (PeerId(f"peer-{letter}") for letter in "abcde")
ROUNDS = 500
"""More than will run: the test stops the run itself."""


def state_of(swarm: LocalSwarm, name: PeerId) -> Any:
    return swarm.hosts[name]._machine.application.state


def engine_of(swarm: LocalSwarm, name: PeerId) -> Any:
    adapter: Any = swarm.hosts[name]._consensus._adapter
    return adapter._engine


def follower_of(swarm: LocalSwarm, name: PeerId) -> Any:
    adapter: Any = swarm.hosts[name]._consensus._adapter
    return adapter._follower


def records(directory: Path) -> list[ChainRecord]:
    return [decode_record(data) for data in read_log(directory / CHAIN_LOG)]


def signers(record: ChainRecord) -> set[bytes]:
    entries = zip(record.validators, record.commit.signatures, strict=True)
    return {v.public for v, one in entries if one.flag == BlockIdFlag.COMMIT}


def test_members_join_leave_and_rotate_keys(tmp_path: Path) -> None:
    swarm = LocalSwarm(tmp_path / "peers", rounds=ROUNDS, ledger=Ledger(kind="cometbft"), limit=240)
    (tmp_path / "run.toml").write_text(dump_run(swarm.run))
    restarts: dict[PeerId, int] = {}

    async def rounds_on(*names: PeerId, count: int = 2) -> None:
        ended = max(swarm.rounds(A), default=-1)
        await swarm.until(
            lambda: all(max(swarm.rounds(n), default=-1) >= ended + count for n in names)
        )

    async def scenario(swarm: LocalSwarm) -> None:
        for name in (A, B, C, D):
            swarm.up(name)
        admit = newcomer(swarm, E)
        swarm.up(E)
        await swarm.until(lambda: len(swarm.rounds(A)) >= 1)
        rotate = rotation(swarm, B)
        all_want(swarm, rotate, admit, who=(A, B, C, D))
        await swarm.until(lambda: [s.name for s in state_of(swarm, A).current.members][-1] == E)
        assert state_of(swarm, A).member(B).voting == rotate.voting
        await rounds_on(A, B, C, D, E)
        all_want(swarm, Remove(D), who=(A, B, C, E))
        await swarm.until(lambda: D not in {s.name for s in state_of(swarm, A).current.members})
        await swarm.until(lambda: swarm.tasks[D].done())
        removed = max(swarm.rounds(A))
        await rounds_on(A, B, C, E)
        await swarm.until(
            lambda: any(
                number > removed and set(ended_round.accepted) == {A, B, C, E}
                for number, ended_round in swarm.rounds(A).items()
            )
        )
        await swarm.until(lambda: len(follower_of(swarm, A).last.validators) == 4)
        for name in (A, B, C, E):
            restarts[name] = engine_of(swarm, name).process.restarts
            ids = {peer.ledger_id for peer in engine_of(swarm, name)._address_book().others(name)}
            for _ in range(100):  # a dropped connection may still be redialing
                if await engine_of(swarm, name).rpc.connected() == ids:
                    break
                await asyncio.sleep(0.3)
            else:
                raise AssertionError(f"{name} is not connected with {sorted(ids)} alone")
        swarm.tasks.pop(D)

    run_swarm(swarm, scenario)
    stays = (A, B, C, E)
    last = min(max(swarm.rounds(name)) for name in stays)
    assert len({swarm.rounds(name)[last].root for name in stays}) == 1
    assert set(restarts.values()) == {0}, "no engine had to restart"
    assert {end.status for end in swarm.records(D, telemetry.RunEnded)} == {"stopped"}

    chain = records(tmp_path / "peers" / A)
    old, new = swarm.keys[B].voting.public, state_of(swarm, A).member(B).voting
    both = [
        height for height, r in enumerate(chain) if {old, new} <= {v.public for v in r.validators}
    ]
    assert both == []
    assert old in signers(chain[2]) | signers(chain[3]) | signers(chain[4])
    assert any(new in signers(record) for record in chain[-10:])
    assert any(swarm.keys[E].voting.public in signers(record) for record in chain[-10:])
    assert len(chain[-1].validators) == 4
    assert swarm.keys[D].voting.public not in {v.public for v in chain[-1].validators}

    verdict = verify(tmp_path)
    assert verdict.problems == ()
    assert verdict.convicted == ()
    assert len(verdict.rounds) > last


def test_a_newcomer_joins_through_a_contact_after_all_founders_have_left(tmp_path: Path) -> None:
    swarm = LocalSwarm(tmp_path, count=1, rounds=ROUNDS, ledger=Ledger(kind="cometbft"), limit=240)
    run_swarm(swarm, replace_the_founder)
    assert [member.name for member in state_of(swarm, C).current.validators] == [B, C]


def test_one_member_moves_and_a_lost_one_is_replaced(tmp_path: Path) -> None:
    ledger = Ledger(kind="cometbft")
    swarm = LocalSwarm(tmp_path / "peers", rounds=ROUNDS, ledger=ledger, limit=240)
    (tmp_path / "run.toml").write_text(dump_run(swarm.run))
    run_swarm(swarm, move_and_replace)
    verdict = verify(tmp_path)
    assert verdict.ok, verdict.problems
    assert verdict.convicted == ()
