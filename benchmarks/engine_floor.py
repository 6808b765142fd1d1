"""What a block of CometBFT costs with a Python application that does next to nothing.

``python benchmarks/engine_floor.py [--peers 4] [--blocks 40] [--repeats 2] [--json]``: a limit to
the time per block in ``engines.py``. Each member is a process of its own with our ABCI server, our
signer and one engine, as a node has them. As in a round, every member says something once it has
committed a block, and the next block holds what all have said. There is nothing else: no TLS (the
engines' gossip carries what is said), no signed statements, no state, no logs. Beside it,
interleaved, the engine with its own key-value application. ``node_cpu_ms`` and ``engine_cpu_ms``
are processor time per block, of one member; ``txs_per_block`` tells whether blocks were full.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import shutil
import signal
import statistics
import sys
import tempfile
import time
from contextlib import suppress
from multiprocessing import get_context
from pathlib import Path
from typing import Any

from engines import Members, key_value, until
from host import Host
from replay import children, cpu_of

from torchbft.cometbft.abci.server import AbciServer
from torchbft.cometbft.engine import CometBftEngine
from torchbft.cometbft.home import HOME_DIRNAME, CometBftHome
from torchbft.cometbft.proto import abci_pb2 as pb
from torchbft.cometbft.rpc.client import RpcClient, RpcError
from torchbft.primitives.ids import Height, PeerId
from torchbft.primitives.runspec import Ledger

ACCEPT = 1
WARM_UP = 6
"""Blocks left out at the start."""


class Nothing:
    """An application that takes everything, and says something after each block."""

    def __init__(self, name: PeerId, members: int, rpc: RpcClient) -> None:
        self._name, self._members, self._rpc = name, members, rpc
        self._height, self._said = 0, dict[bytes, None]()
        self._more = asyncio.Event()
        self._tasks = set[asyncio.Task[Any]]()

    async def answer(self, request: pb.Request) -> pb.Response:
        kind, response = str(request.WhichOneof("value")), pb.Response()
        getattr(response, kind).SetInParent()
        if kind == "info":
            response.info.app_version = 1
            response.info.last_block_height = self._height
        elif kind == "check_tx":
            self._said[request.check_tx.tx] = None
            self._more.set()
        elif kind == "prepare_proposal":
            await self._all_there()
            response.prepare_proposal.txs.extend(self._said)
        elif kind == "process_proposal":
            response.process_proposal.result = ACCEPT
        elif kind == "finalize_block":
            for tx in request.finalize_block.txs:
                response.finalize_block.tx_results.add()
                self._said.pop(tx, None)
            self._height = request.finalize_block.height
        elif kind == "commit":
            task = asyncio.ensure_future(self._say())
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        return response

    async def _all_there(self) -> None:
        """As a proposer of ours waits for what a phase expects."""
        with suppress(TimeoutError):
            async with asyncio.timeout(Ledger().proposal_wait):
                while len(self._said) < self._members:
                    self._more.clear()
                    await self._more.wait()

    async def _say(self) -> None:
        with suppress(RpcError):  # it is starting or ending
            await self._rpc.submit(f"{self._name}/{self._height}".encode())


def sockets(folder: Path, name: PeerId) -> Any:
    return CometBftHome(folder / name / HOME_DIRNAME).sockets()


def member(made: Members, name: PeerId, folder: Path) -> None:
    """One member's process, until it is told to end."""

    async def serve() -> None:
        over = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, over.set)
        engine = CometBftEngine(
            made.run,
            name,
            folder / name,
            identity=made.identity[name],
            voting=made.voting[name],
            notice=lambda line: None,
            application=f"unix://{sockets(folder, name).application}",
        )
        nothing = Nothing(name, len(made.identity), engine.rpc)
        server = AbciServer(nothing.answer, lambda error: print(error, file=sys.stderr))
        await server.open(engine.abci_socket)
        await engine.start()
        await over.wait()
        await engine.stop()
        await server.close()
        engine.remove_sockets()

    asyncio.run(serve())


async def blocks(rpcs: list[RpcClient], pids: list[int], count: int) -> dict[str, float]:
    async def in_step(rpc: RpcClient) -> bool:
        return bool(await rpc.connected()) and not await rpc.catching_up()

    for rpc in rpcs:
        await until(lambda rpc=rpc: in_step(rpc))
    for number, rpc in enumerate(rpcs):
        await rpc.submit(b"begin/%d" % number)
    await until(lambda: _has(rpcs[0], WARM_UP))
    first, began, before = await rpcs[0].height(), time.perf_counter(), _spent(pids)
    await until(lambda: _has(rpcs[0], first + count))
    made, span = await rpcs[0].height() - first, time.perf_counter() - began
    node, engine = (1e3 * (b - a) / made for a, b in zip(before, _spent(pids), strict=True))
    held = [await rpcs[0].block(Height(height)) for height in range(first + 1, first + made + 1)]
    return {
        "ms_per_block": 1e3 * span / made,
        "node_cpu_ms": node,
        "engine_cpu_ms": engine,
        "txs_per_block": statistics.mean(len(one["block"]["data"]["txs"] or ()) for one in held),
    }


async def _has(rpc: RpcClient, height: int) -> bool:
    return await rpc.height() >= height


def _spent(pids: list[int]) -> tuple[float, float]:
    """Seconds of processor time of an average member's own process, and of its engine."""
    engines = [child for pid in pids for child in children(pid)]
    return sum(map(cpu_of, pids)) / len(pids), sum(map(cpu_of, engines)) / len(pids)


def floor(peers: int, count: int) -> dict[str, float]:
    """The figures of one swarm of such members."""
    folder = Path(tempfile.mkdtemp(prefix="torchbft-floor-"))
    made = Members.make(peers)
    fork = get_context("fork")
    running = [fork.Process(target=member, args=(made, name, folder)) for name in made.identity]
    try:
        for process in running:
            process.start()
        rpcs = [RpcClient(sockets(folder, name).rpc) for name in made.identity]
        return asyncio.run(blocks(rpcs, [process.pid or 0 for process in running], count))
    finally:
        for process in running:
            process.terminate()
        for process in running:
            process.join()
        shutil.rmtree(folder, ignore_errors=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--peers", type=int, default=4)
    parser.add_argument("--blocks", type=int, default=40)
    parser.add_argument("--repeats", type=int, default=2)
    parser.add_argument("--json", action="store_true")
    given, host = parser.parse_args(), Host()
    ours, plain = [], []
    for _ in range(given.repeats):
        ours.append(floor(given.peers, given.blocks))
        plain.append(key_value(given.peers, None)["ms_per_block"])
    middle = {key: statistics.median(each[key] for each in ours) for key in ours[0]}
    report = {
        **host.report(),
        "peers": given.peers,
        **middle,
        "key_value_ms_per_block": statistics.median(plain),
        "ratio_to_kvstore": middle["ms_per_block"] / statistics.median(plain),
    }
    print(json.dumps(report, indent=2) if given.json else report)
    return 0


if __name__ == "__main__":
    sys.exit(main())
