"""CometBFT's block time with a trivial Python application: a lower bound for ``engines.py``.

    python benchmarks/engine_floor.py [--peers 4] [--blocks 40] [--repeats 2] [--json]

Like a node, each member is a process with torchbft's ABCI server, its signer and one engine. As in
a round, every member submits a transaction after each commit, and the next block contains all of
them. There is no TLS (CometBFT's gossip carries the transactions), and there are no signed
statements, state or logs. Runs of CometBFT's built-in key-value application are interleaved for
comparison.

``node_cpu_ms`` and ``engine_cpu_ms`` are one member's CPU time per block. ``txs_per_block`` shows
whether the blocks were full.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import signal
import statistics
import sys
import time
from contextlib import suppress
from multiprocessing import get_context
from pathlib import Path
from typing import Any

from engines import Members, key_value, wait_for_height, wait_until_synced
from parts.engines.replay import children, cpu_of
from support.host import Host
from support.measuring import scratch_directory

from torchbft.cometbft.abci.server import AbciServer
from torchbft.cometbft.engine import CometBftEngine
from torchbft.cometbft.home import HOME_DIRNAME, CometBftHome
from torchbft.cometbft.proto import abci_pb2 as pb
from torchbft.cometbft.rpc.client import RpcClient, RpcError
from torchbft.primitives.ids import Height, PeerId
from torchbft.primitives.runspec import Ledger

ACCEPT = 1
WARM_UP = 6
"""Initial blocks that are not measured."""


class NullApplication:
    """An ABCI application that accepts everything and submits one transaction per block."""

    def __init__(self, name: PeerId, members: int, rpc: RpcClient) -> None:
        self._name, self._members, self._rpc = name, members, rpc
        self._height, self._mempool = 0, dict[bytes, None]()
        self._tx_arrived = asyncio.Event()
        self._tasks = set[asyncio.Task[Any]]()

    async def answer(self, request: pb.Request) -> pb.Response:
        """Answer one ABCI request."""
        kind, response = str(request.WhichOneof("value")), pb.Response()
        getattr(response, kind).SetInParent()
        if kind == "info":
            response.info.app_version = 1
            response.info.last_block_height = self._height
        elif kind == "check_tx":
            self._mempool[request.check_tx.tx] = None
            self._tx_arrived.set()
        elif kind == "prepare_proposal":
            await self._wait_for_txs()
            response.prepare_proposal.txs.extend(self._mempool)
        elif kind == "process_proposal":
            response.process_proposal.result = ACCEPT
        elif kind == "finalize_block":
            for tx in request.finalize_block.txs:
                response.finalize_block.tx_results.add()
                self._mempool.pop(tx, None)
            self._height = request.finalize_block.height
        elif kind == "commit":
            task = asyncio.ensure_future(self._submit())
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        return response

    async def _wait_for_txs(self) -> None:
        """Wait for one transaction per member, as torchbft's proposer does in each phase."""
        with suppress(TimeoutError):
            async with asyncio.timeout(Ledger().proposal_wait):
                while len(self._mempool) < self._members:
                    self._tx_arrived.clear()
                    await self._tx_arrived.wait()

    async def _submit(self) -> None:
        with suppress(RpcError):  # the engine is starting or stopping
            await self._rpc.submit(f"{self._name}/{self._height}".encode())


def sockets(directory: Path, name: PeerId) -> Any:
    """Return the socket paths of a member's engine."""
    return CometBftHome(directory / name / HOME_DIRNAME).sockets()


def member(members: Members, name: PeerId, directory: Path) -> None:
    """Run one member until it receives SIGTERM."""

    async def serve() -> None:
        stop = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
        engine = CometBftEngine(
            members.run,
            name,
            directory / name,
            identity=members.identity[name],
            voting=members.voting[name],
            notice=lambda line: None,
            application=f"unix://{sockets(directory, name).application}",
        )
        app = NullApplication(name, len(members.identity), engine.rpc)
        server = AbciServer(app.answer, lambda error: print(error, file=sys.stderr))
        await server.open(engine.abci_socket)
        await engine.start()
        await stop.wait()
        await engine.stop()
        await server.close()
        engine.remove_sockets()

    asyncio.run(serve())


async def blocks(rpcs: list[RpcClient], pids: list[int], count: int) -> dict[str, float]:
    """Start the chain and measure about ``count`` blocks."""
    for rpc in rpcs:
        await wait_until_synced(rpc)
    for number, rpc in enumerate(rpcs):
        await rpc.submit(b"begin/%d" % number)
    await wait_for_height(rpcs[0], WARM_UP)
    first, began, before = await rpcs[0].height(), time.perf_counter(), _cpu_seconds(pids)
    await wait_for_height(rpcs[0], first + count)
    n, span = await rpcs[0].height() - first, time.perf_counter() - began
    node, engine = (1e3 * (b - a) / n for a, b in zip(before, _cpu_seconds(pids), strict=True))
    committed = [await rpcs[0].block(Height(first + 1 + i)) for i in range(n)]
    sizes = [len(block["block"]["data"]["txs"] or ()) for block in committed]
    return {
        "ms_per_block": 1e3 * span / n,
        "node_cpu_ms": node,
        "engine_cpu_ms": engine,
        "txs_per_block": statistics.mean(sizes),
    }


def _cpu_seconds(pids: list[int]) -> tuple[float, float]:
    """Return the mean CPU seconds of a member's process and of its engine."""
    engines = [child for pid in pids for child in children(pid)]
    return sum(map(cpu_of, pids)) / len(pids), sum(map(cpu_of, engines)) / len(pids)


def floor(peers: int, count: int) -> dict[str, float]:
    """Start the members and measure their blocks."""
    members, fork = Members.make(peers), get_context("fork")
    with scratch_directory() as directory:
        running = [
            fork.Process(target=member, args=(members, n, directory)) for n in members.identity
        ]
        try:
            for process in running:
                process.start()
            rpcs = [RpcClient(sockets(directory, name).rpc) for name in members.identity]
            return asyncio.run(blocks(rpcs, [process.pid or 0 for process in running], count))
        finally:
            for process in running:
                process.terminate()
            for process in running:
                process.join()


def main() -> int:
    """Run the benchmark and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--peers", type=int, default=4)
    parser.add_argument("--blocks", type=int, default=40)
    parser.add_argument("--repeats", type=int, default=2)
    parser.add_argument("--json", action="store_true")
    args, host = parser.parse_args(), Host()
    ours, plain = [], []
    for _ in range(args.repeats):
        ours.append(floor(args.peers, args.blocks))
        plain.append(key_value(args.peers, None)["ms_per_block"])
    medians = {key: statistics.median(each[key] for each in ours) for key in ours[0]}
    report = {
        **host.report(),
        "peers": args.peers,
        **medians,
        "key_value_ms_per_block": statistics.median(plain),
        "ratio_to_kvstore": medians["ms_per_block"] / statistics.median(plain),
    }
    print(json.dumps(report, indent=2) if args.json else report)
    return 0


if __name__ == "__main__":
    sys.exit(main())
