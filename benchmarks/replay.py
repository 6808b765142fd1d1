"""The transactions of a run once more, in new nodes at which nobody trains: what ordering costs.

In a run the time until a block is final holds what its transactions wait for: the slowest trainer,
payloads on their way, their inspection. Here every member says what it said in the run, one
statement a phase, as soon as it has committed the block of the phase before; nodes, connections,
signatures, logs and engines are those of a run. The span from one block to the next is then the
ordering alone: from handing in a phase's transactions to their block, committed.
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

from torchbft.cli.local import LocalRun, read_peer_phase
from torchbft.cometbft.sync.block_follower import CHAIN_LOG
from torchbft.node import launch
from torchbft.node.supervisor import EXIT_FINISHED, Supervisor
from torchbft.primitives import telemetry as trace
from torchbft.primitives.effects import Effect, Tick
from torchbft.primitives.ids import PeerId
from torchbft.protocols.cometbft.messages import decode_record
from torchbft.protocols.pbft.messages import decode_finalized
from torchbft.protocols.peer import create_peer
from torchbft.protocols.round.application import RoundApplication
from torchbft.protocols.round.interface import Finished, LedgerAdvanced, SubmitTx
from torchbft.protocols.round.messages import parse
from torchbft.storage.wal import read_log

Blocks = Sequence[Sequence[bytes]]
AGAIN_SECONDS = 1.0
"""What was said before the others were connected is said again."""
WARM_UP = 6
"""Blocks left out at the start."""
SECONDS = 120.0
POLL_SECONDS = 0.05
TICKS_A_SECOND = os.sysconf("SC_CLK_TCK")


def blocks_of(local: LocalRun) -> Blocks:
    """The transactions of each block of a run that ended; empty blocks are left out."""
    folder = local.folder(local.names[0])
    if local.plan.kind == "cometbft":
        found = [decode_record(data).txs for data in read_log(folder / CHAIN_LOG)]
    else:
        found = [decode_finalized(data).block.txs for data in read_log(folder / "blocks.log")]
    return [txs for txs in found if txs]


class Script:
    """Takes the place of a peer's round machine, and says what the peer said before."""

    def __init__(self, me: PeerId, application: RoundApplication, blocks: Blocks) -> None:
        self._me, self._application, self._blocks = me, application, blocks
        self._done, self._again = 0, 0.0

    def start(self, now: float) -> list[Effect]:
        return self._say(now)

    def handle(self, event: object, now: float) -> list[Effect]:
        if isinstance(event, LedgerAdvanced):
            before = self._done
            while self._done < len(self._blocks) and self._ordered(self._blocks[self._done]):
                self._done += 1
            return self._say(now) if self._done > before else []
        return self._say(now) if isinstance(event, Tick) and now >= self._again else []

    def deadline(self) -> float | None:
        return self._again if self._done < len(self._blocks) else None

    def last_arrival(self, number: int, kind: str) -> None:
        return None

    def _ordered(self, txs: Sequence[bytes]) -> bool:
        return all(self._application.validation_error(tx) is not None for tx in txs)

    def _say(self, now: float) -> list[Effect]:
        self._again = now + AGAIN_SECONDS
        if self._done == len(self._blocks):
            return [Finished(self._application.state.current.number)]
        mine = [tx for tx in self._blocks[self._done] if parse(tx).statement.author == self._me]
        return [SubmitTx(tx) for tx in mine]


@dataclass(frozen=True)
class Replayed:
    """Milliseconds from block to block; and of processor time per block, each validator's node and
    its engine."""

    ms_per_block: float
    node_cpu_ms: float
    engine_cpu_ms: float


def replay(local: LocalRun, blocks: Blocks, out: Path) -> Replayed:
    """Have a run's blocks ordered again, in new folders under ``out``. Raises RuntimeError."""
    again = replace(local, plan=replace(local.plan, out=out))

    def node(name: PeerId, sock: socket.socket) -> int:
        def build(*arguments: Any) -> Any:
            machine = create_peer(*arguments)
            machine._round = Script(name, machine.application, blocks)  # type: ignore[assignment]
            return machine

        keys = again.keys[name]
        return launch.run_node(again.run, name, again.folder(name), None, keys=keys, build=build)

    for name, keys in again.keys.items():
        keys.save(again.folder(name))
    running = Supervisor(
        {name: again.folder(name) for name in again.names}, node, lambda name, sock: EXIT_FINISHED
    )
    running.start()
    try:
        spent = _spent_until_the_end(running, again)
    finally:
        running.stop()
    median = statistics.median(span for name in again.names for span in spans(again, name))
    return Replayed(median, *spent)


def _spent_until_the_end(running: Supervisor, local: LocalRun) -> tuple[float, float]:
    """Milliseconds of processor time per block of a node and of its engine, once all are up."""
    until, warm = time.monotonic() + SECONDS, None
    while any(read_peer_phase(local, name) != "finished" for name in local.names):
        if time.monotonic() > until:
            raise RuntimeError("the blocks of the run were not ordered again in time")
        time.sleep(POLL_SECONDS)
        running.poll()
        if warm is None and len(blocks_in_trace(local, local.names[-1])) >= WARM_UP:
            warm = _spent(running, local)
    if warm is None:
        raise RuntimeError("the run has too few blocks to measure")
    nodes, engines, blocks = (b - a for a, b in zip(warm, _spent(running, local), strict=True))
    return 1e3 * nodes / blocks, 1e3 * engines / blocks


def _spent(running: Supervisor, local: LocalRun) -> tuple[float, float, int]:
    """Seconds of processor time of an average node and engine, and the number of blocks."""
    nodes = [seat.pids["node"] for seat in running.peers.values()]
    engines = [child for node in nodes for child in children(node)]
    return (
        sum(map(cpu_of, nodes)) / len(nodes),
        sum(map(cpu_of, engines)) / len(nodes),
        len(blocks_in_trace(local, local.names[-1])),
    )


def blocks_in_trace(local: LocalRun, name: str) -> list[trace.BlockFinalized]:
    found = trace.read_trace(local.folder(name) / "trace.jsonl")
    return [record for record in found if isinstance(record, trace.BlockFinalized)]


def spans(local: LocalRun, name: str) -> list[float]:
    """Milliseconds from each commit to the next, where both blocks hold transactions: an empty one
    is the engine's proof of a new application hash, and comes between two rounds."""
    blocks = blocks_in_trace(local, name)[WARM_UP:]
    pairs = pairwise(blocks)
    return [1e3 * (after.at - before.at) for before, after in pairs if before.txs and after.txs]


def children(pid: int) -> list[int]:
    found = []
    for entry in Path("/proc").iterdir():
        with suppress(OSError, ValueError):
            if int((entry / "stat").read_text().rpartition(")")[2].split()[1]) == pid:
                found.append(int(entry.name))
    return found


def cpu_of(pid: int) -> float:
    """Seconds of processor time that a process has had."""
    words = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(words[11]) + int(words[12])) / TICKS_A_SECOND
