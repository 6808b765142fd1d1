"""Replay a run's transactions on fresh nodes without training, to measure ordering alone.

During training, a block's latency includes everything its transactions wait for: the slowest
trainer, payload transfers and payload validation. Here each member resubmits its statements from
the run, one per phase, as soon as it has committed the previous phase's block. Nodes, connections,
signatures, logs and engines are the real ones. The interval between blocks is then only the time
from submitting a phase's transactions to committing their block.
"""

from __future__ import annotations

import os
import socket
import statistics
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from typing import Any

from support.measuring import traced_blocks

from torchbft.cometbft.protocol.messages import decode_record
from torchbft.cometbft.sync.block_follower import CHAIN_LOG
from torchbft.local.supervisor import Supervisor
from torchbft.local.swarm import LocalRun, read_peer_phase
from torchbft.node import launch
from torchbft.node.exits import EXIT_FINISHED
from torchbft.primitives.effects import Effect, Tick
from torchbft.primitives.ids import PeerId
from torchbft.protocols.pbft.messages import decode_finalized
from torchbft.protocols.peer import create_peer
from torchbft.protocols.round.ledger.application import RoundApplication
from torchbft.protocols.round.ledger.messages import parse
from torchbft.protocols.round.roles.interface import Finished, LedgerAdvanced, SubmitTx
from torchbft.storage.wal import read_log

Blocks = Sequence[Sequence[bytes]]
RETRANSMIT_SECONDS = 1.0
"""Retransmission interval, for statements submitted before the other peers were connected."""
WARM_UP = 6
"""Initial blocks that are not measured."""
TIMEOUT_SECONDS = 120.0
POLL_SECONDS = 0.05
TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")


def blocks_of(local: LocalRun) -> Blocks:
    """Return the transactions of each non-empty block of a finished run."""
    directory = local.peer_directory(local.names[0])
    if local.plan.kind == "cometbft":
        found = [decode_record(data).txs for data in read_log(directory / CHAIN_LOG)]
    else:
        found = [decode_finalized(data).block.txs for data in read_log(directory / "blocks.log")]
    return [txs for txs in found if txs]


class Script:
    """Replaces a peer's round machine and resubmits that peer's recorded statements."""

    def __init__(self, me: PeerId, application: RoundApplication, blocks: Blocks) -> None:
        self._me, self._application, self._blocks = me, application, blocks
        self._done, self._retransmit_at = 0, 0.0

    def start(self, now: float) -> list[Effect]:
        """Submit the statements of the first block."""
        return self._submit(now)

    def handle(self, event: object, now: float) -> list[Effect]:
        """Submit the next block's statements once a block is ordered, or retransmit."""
        if isinstance(event, LedgerAdvanced):
            before = self._done
            while self._done < len(self._blocks) and self._is_ordered(self._blocks[self._done]):
                self._done += 1
            return self._submit(now) if self._done > before else []
        return self._submit(now) if isinstance(event, Tick) and now >= self._retransmit_at else []

    def deadline(self) -> float | None:
        """Return when to retransmit, or None after the last block."""
        return self._retransmit_at if self._done < len(self._blocks) else None

    def last_arrival(self, number: int, kind: str) -> None:
        """Report no arrival time, because nothing is tracked."""
        return None

    def _is_ordered(self, txs: Sequence[bytes]) -> bool:
        return all(self._application.validation_error(tx) is not None for tx in txs)

    def _submit(self, now: float) -> list[Effect]:
        self._retransmit_at = now + RETRANSMIT_SECONDS
        if self._done == len(self._blocks):
            return [Finished(self._application.state.current.number)]
        mine = [tx for tx in self._blocks[self._done] if parse(tx).statement.author == self._me]
        return [SubmitTx(tx) for tx in mine]


@dataclass(frozen=True)
class Replayed:
    """Milliseconds between blocks, and a validator's CPU milliseconds per block."""

    ms_per_block: float
    node_cpu_ms: float
    engine_cpu_ms: float


def replay(local: LocalRun, blocks: Blocks, out: Path) -> Replayed:
    """Order a run's blocks again, on nodes in new directories under ``out``.

    Raises:
        RuntimeError: If the replay times out or has too few blocks.
    """
    fresh = replace(local, plan=replace(local.plan, out=out))

    def node(name: PeerId, sock: socket.socket) -> int:
        def build(*arguments: Any) -> Any:
            machine = create_peer(*arguments)
            machine._round = Script(name, machine.application, blocks)  # type: ignore[assignment]
            return machine

        keys = fresh.keys[name]
        return launch.run_node(
            fresh.run, name, fresh.peer_directory(name), None, keys=keys, build=build
        )

    for name, keys in fresh.keys.items():
        keys.save(fresh.peer_directory(name))
    running = Supervisor(
        {name: fresh.peer_directory(name) for name in fresh.names},
        node,
        lambda name, sock: EXIT_FINISHED,
    )
    running.start()
    try:
        spent = _measure_cpu(running, fresh)
    finally:
        running.stop()
    median = statistics.median(span for name in fresh.names for span in spans(fresh, name))
    return Replayed(median, *spent)


def _measure_cpu(running: Supervisor, local: LocalRun) -> tuple[float, float]:
    """Wait for the replay, and return node and engine CPU ms per block after the warm-up."""
    until, warm = time.monotonic() + TIMEOUT_SECONDS, None
    while any(read_peer_phase(local, name) != "finished" for name in local.names):
        if time.monotonic() > until:
            raise RuntimeError(f"the replay did not finish within {TIMEOUT_SECONDS:g} s")
        time.sleep(POLL_SECONDS)
        running.poll()
        if warm is None and len(traced_blocks(local.peer_directory(local.names[-1]))) >= WARM_UP:
            warm = _cpu_seconds(running, local)
    if warm is None:
        raise RuntimeError(f"the run must have at least {WARM_UP} blocks; increase --rounds")
    nodes, engines, blocks = (
        b - a for a, b in zip(warm, _cpu_seconds(running, local), strict=True)
    )
    return 1e3 * nodes / blocks, 1e3 * engines / blocks


def _cpu_seconds(running: Supervisor, local: LocalRun) -> tuple[float, float, int]:
    """Return the mean CPU seconds of a node and of an engine, and the number of blocks."""
    nodes = [processes.pids["node"] for processes in running.peers.values()]
    engines = [child for node in nodes for child in children(node)]
    return (
        sum(map(cpu_of, nodes)) / len(nodes),
        sum(map(cpu_of, engines)) / len(nodes),
        len(traced_blocks(local.peer_directory(local.names[-1]))),
    )


def spans(local: LocalRun, name: str) -> list[float]:
    """Return the milliseconds between consecutive non-empty blocks.

    An empty block is CometBFT's proof of a new application hash, and falls between two rounds.
    """
    blocks = traced_blocks(local.peer_directory(name))[WARM_UP:]
    pairs = pairwise(blocks)
    return [1e3 * (after.at - before.at) for before, after in pairs if before.txs and after.txs]


def children(pid: int) -> list[int]:
    """Return the pids of a process's children."""
    found = []
    for entry in Path("/proc").iterdir():
        with suppress(OSError, ValueError):
            if int((entry / "stat").read_text().rpartition(")")[2].split()[1]) == pid:
                found.append(int(entry.name))
    return found


def cpu_of(pid: int) -> float:
    """Return a process's CPU time in seconds."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / TICKS_PER_SECOND
