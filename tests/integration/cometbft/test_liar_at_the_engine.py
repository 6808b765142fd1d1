"""One of four members lies to CometBFT: it proposes what nobody signed, turns the order round, and
floods all engines with transactions that look valid. The others' rounds go on."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from comet_swarm import needs_cometbft

from node_swarm import LocalSwarm, honest, run_swarm
from torchbft.cometbft import engine as cometbft
from torchbft.cometbft.config import settings
from torchbft.cometbft.rpc.client import RpcClient, RpcError
from torchbft.cometbft.sync.block_follower import CHAIN_LOG
from torchbft.node import shutdown as ending
from torchbft.primitives import telemetry as trace
from torchbft.primitives.abci import CODE_OK, TxResult
from torchbft.primitives.ids import Height, PeerId
from torchbft.primitives.runspec import Ledger, RunSpec
from torchbft.protocols.cometbft.messages import decode_record
from torchbft.storage.wal import read_log

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("swarms"), needs_cometbft]

A, B, C, LIAR = (PeerId(f"peer-{letter}") for letter in "abcd")
SECONDS = 240.0
"""Bound of the run on a busy machine; on an idle one it takes fifteen."""
LATE_SECONDS = 5.0
"""Bound of a wait for the next block, when the run has ended."""
ROUNDS = 10_000
"""More than there is time for: the test ends the run."""
FLOOD = 500
"""Forged transactions; each costs every member a look."""


def forged(tx: bytes, number: int) -> bytes:
    """The same statement under another signature: whoever gets it has to check that."""
    return tx[:-4] + number.to_bytes(4, "big")


class Lying:
    """Stands between the liar's engine and its honest application."""

    def __init__(self, application: Any) -> None:
        self._truth = application
        self.invented: set[bytes] = set()
        self.turned_round = 0
        self.made_up = 0
        self.ordered = threading.Event()
        """Set by each block that holds anything."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._truth, name)

    def check_tx(self, tx: bytes) -> TxResult:
        self._truth.check_tx(tx)
        return TxResult(CODE_OK)  # so that its engine passes everything on

    def validation_error(self, tx: bytes) -> str | None:
        return None

    def finalize_block(self, height: Height, txs: Sequence[bytes], *more: Any) -> Any:
        if txs:
            self.ordered.set()
        return self._truth.finalize_block(height, txs, *more)

    def process_proposal(self, height: Height, txs: Sequence[bytes]) -> bool:
        return True

    def prepare_proposal(self, height: Height, txs: Sequence[bytes], max_bytes: int) -> list[bytes]:
        true = self._truth.prepare_proposal(height, txs, max_bytes)
        if len(true) > 1 and self.turned_round <= self.made_up:
            self.turned_round += 1
            return true[::-1]
        made = [forged(tx, height) for tx in true]
        self.invented |= set(made)
        self.made_up += bool(made)
        return made


def gossiping(run: RunSpec, me: PeerId, *arguments: Any, **options: Any) -> dict[str, Any]:
    """An honest engine passes no transactions on; the liar's does."""
    made = settings(run, me, *arguments, **options)
    made["mempool"]["broadcast"] = me == LIAR
    return made


def test_invented_and_reordered_proposals_and_a_flood_stop_no_round(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cometbft, "settings", gossiping)
    swarm = LocalSwarm(tmp_path, rounds=ROUNDS, ledger=Ledger(kind="cometbft"), limit=SECONDS)
    taken: list[int] = []
    liars: list[Lying] = []

    def now_and_then_late(name: PeerId, round_: int) -> bytes:
        """A round takes as many blocks as there are members, and so one member, perhaps the liar,
        would always have its turn when there is nothing to order. Who waits until the others'
        commitments are in a block costs another one."""
        if name == B and round_ % 2 and liars:
            liars[0].ordered.clear()
            liars[0].ordered.wait(LATE_SECONDS)
        return honest(name, round_)

    async def story(swarm: LocalSwarm) -> None:
        ending.LINGER_SECONDS = SECONDS
        for name in swarm.names:
            swarm.up(name, payload=now_and_then_late)
        await swarm.until(lambda: 0 in swarm.rounds(A))
        orderer: Any = swarm.hosts[LIAR]._orderer
        liar = orderer._calls._application = Lying(orderer._calls._application)
        liars.append(liar)
        await swarm.until(lambda: bool(liar.invented) and bool(liar.turned_round))

        true = next(iter(liar.invented))
        taken.append(await flood(orderer._engine.rpc, true))
        before = max(swarm.rounds(A))
        await swarm.until(lambda: all(max(swarm.rounds(n)) > before + 1 for n in (A, B, C)))

        ordered = {
            tx for one in read_log(tmp_path / A / CHAIN_LOG) for tx in decode_record(one).txs
        }
        assert ordered
        assert not ordered & liar.invented, "what nobody signed is in a block"
        assert not any(forged(true, number) in ordered for number in range(FLOOD))

    run_swarm(swarm, story)
    assert taken[0] > FLOOD / 2, "the flood was real"
    assert any(swarm.records(A, trace.Certified)), "an invented proposal costs its turn"
    for name in (A, B, C):
        assert not [each for each in swarm.records(name, trace.Accused) if each.named]
    last = min(max(swarm.rounds(name)) for name in (A, B, C))
    assert len({swarm.rounds(name)[last].root for name in (A, B, C)}) == 1


async def flood(rpc: RpcClient, tx: bytes) -> int:
    """Hand forged copies to an engine; how many it took to pass on."""
    count = 0
    for number in range(FLOOD):
        with suppress(RpcError):  # its mempool is full
            count += (await rpc.submit(forged(tx, number))).code == CODE_OK
    return count
