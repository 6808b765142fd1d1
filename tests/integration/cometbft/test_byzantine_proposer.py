"""One of four members forges and reorders proposals and floods the mempools. Rounds continue."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from comet_swarm import needs_cometbft

from node_swarm import LocalSwarm, honest, run_swarm
from torchbft.cometbft import engine
from torchbft.cometbft.config import build_config
from torchbft.cometbft.protocol.messages import decode_record
from torchbft.cometbft.rpc.client import RpcClient, RpcError
from torchbft.cometbft.sync.block_follower import CHAIN_LOG
from torchbft.node import shutdown
from torchbft.primitives import telemetry
from torchbft.primitives.abci import CODE_OK, TxResult
from torchbft.primitives.ids import Height, PeerId
from torchbft.primitives.runspec import Ledger, RunSpec
from torchbft.storage.wal import read_log

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.xdist_group("swarms"),
    needs_cometbft,
]

A, B, C, ATTACKER = (PeerId(f"peer-{letter}") for letter in "abcd")
SECONDS = 240.0
"""Timeout in seconds. An idle machine needs about fifteen."""
LATE_SECONDS = 5.0
"""Timeout for the next block, in case the run has ended."""
ROUNDS = 10_000
"""More than will run: the test stops the run itself."""
FLOOD = 500
"""The number of forged transactions. Every member has to check each one."""


def forged(tx: bytes, number: int) -> bytes:
    """Return the same statement with an invalid signature, which every receiver must verify."""
    return tx[:-4] + number.to_bytes(4, "big")


class ByzantineApplication:
    """Wraps the attacker's honest application."""

    def __init__(self, application: Any) -> None:
        self._honest = application
        self.forgeries: set[bytes] = set()
        self.reordered = 0
        self.forged_blocks = 0
        self.ordered = threading.Event()
        """Set by each non-empty block."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._honest, name)

    def check_tx(self, tx: bytes) -> TxResult:
        self._honest.check_tx(tx)
        return TxResult(CODE_OK)  # so that its engine gossips everything

    def validation_error(self, tx: bytes) -> str | None:
        return None

    def finalize_block(self, height: Height, txs: Sequence[bytes], *more: Any) -> Any:
        if txs:
            self.ordered.set()
        return self._honest.finalize_block(height, txs, *more)

    def process_proposal(self, height: Height, txs: Sequence[bytes]) -> bool:
        return True

    def prepare_proposal(self, height: Height, txs: Sequence[bytes], max_bytes: int) -> list[bytes]:
        genuine = self._honest.prepare_proposal(height, txs, max_bytes)
        if len(genuine) > 1 and self.reordered <= self.forged_blocks:
            self.reordered += 1
            return genuine[::-1]
        made = [forged(tx, height) for tx in genuine]
        self.forgeries |= set(made)
        self.forged_blocks += bool(made)
        return made


def gossiping(run: RunSpec, me: PeerId, *arguments: Any, **options: Any) -> dict[str, Any]:
    """Enable mempool gossip for the attacker's engine only."""
    made = build_config(run, me, *arguments, **options)
    made["mempool"]["broadcast"] = me == ATTACKER
    return made


def test_forged_and_reordered_proposals_and_a_flood_stop_no_round(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(engine, "build_config", gossiping)
    swarm = LocalSwarm(tmp_path, rounds=ROUNDS, ledger=Ledger(kind="cometbft"), limit=SECONDS)
    taken: list[int] = []
    attackers: list[ByzantineApplication] = []

    def sometimes_late(name: PeerId, round_: int) -> bytes:
        """Delay a commitment in odd rounds, which adds a block and shifts the proposer rotation.

        A round takes as many blocks as there are members. Without the shift, the attacker could
        always be the proposer of the empty block.
        """
        if name == B and round_ % 2 and attackers:
            attackers[0].ordered.clear()
            attackers[0].ordered.wait(LATE_SECONDS)
        return honest(name, round_)

    async def scenario(swarm: LocalSwarm) -> None:
        shutdown.LINGER_SECONDS = SECONDS
        for name in swarm.names:
            swarm.up(name, payload=sometimes_late)
        await swarm.until(lambda: 0 in swarm.rounds(A))
        adapter: Any = swarm.hosts[ATTACKER]._consensus._adapter
        attacker = adapter._handlers._application = ByzantineApplication(
            adapter._handlers._application
        )
        attackers.append(attacker)
        await swarm.until(lambda: bool(attacker.forgeries) and bool(attacker.reordered))

        genuine = next(iter(attacker.forgeries))
        taken.append(await flood(adapter._engine.rpc, genuine))
        before = max(swarm.rounds(A))
        await swarm.until(lambda: all(max(swarm.rounds(n)) > before + 1 for n in (A, B, C)))

        ordered = {
            tx for one in read_log(tmp_path / A / CHAIN_LOG) for tx in decode_record(one).txs
        }
        assert ordered
        assert not ordered & attacker.forgeries, "a forged transaction is in a block"
        assert not any(forged(genuine, number) in ordered for number in range(FLOOD))

    run_swarm(swarm, scenario)
    assert taken[0] > FLOOD / 2, "the flood was real"
    assert any(swarm.records(A, telemetry.Certified)), (
        "a forged proposal costs its proposer the round"
    )
    for name in (A, B, C):
        assert not [each for each in swarm.records(name, telemetry.Accused) if each.named]
    last = min(max(swarm.rounds(name)) for name in (A, B, C))
    assert len({swarm.rounds(name)[last].root for name in (A, B, C)}) == 1


async def flood(rpc: RpcClient, tx: bytes) -> int:
    """Submit forged copies of a transaction, and return how many the engine accepted."""
    count = 0
    for number in range(FLOOD):
        with suppress(RpcError):  # its mempool is full
            count += (await rpc.submit(forged(tx, number))).code == CODE_OK
    return count
