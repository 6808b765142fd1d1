"""The two ordering engines side by side: time per block and round, processor time, coming back.

``python benchmarks/engines.py [--peers 4] [--rounds 20] [--repeats 2] [--delay-ms 50]``, in real
processes on loopback, interleaved: a swarm under the embedded ledger; the same under CometBFT;
and CometBFT with its own key-value application, which answers from inside the engine's process.
With ``--delay-ms`` all three run in a network whose packets take so long one way (``delayed.py``;
Linux, as root), and both swarms once more with one validator away.

``ms_per_block`` is from handing transactions in to the end of their block's commit, at a chain that
rests. In ours every member hands in its statement of a phase: a run's transactions are ordered once
more by nodes at which nobody trains (``replay.py``). In that of the key-value application one
member hands in one transaction, and the empty block that follows each change of its hash is waited
for before the next. ``ms_per_block_in_a_run`` is what a peer sees while the swarm trains: it holds
the wait for the slowest trainer and for payloads. ``cpu_ms_per_block``: processor time per
validator, of its node and its engine; without any other work on the machine the blocks of n
validators cannot come faster than n times that, divided by its cores.

``app_cpu_ms_per_block`` is the processor time of the application's calls for one block, measured by
giving the recorded blocks of the swarm to a fresh application: every transaction is checked,
proposed, judged and finalized. ``of_that_signatures`` is the part for signatures, which hangs on
the machine alone. ``return_seconds``: from SIGKILL of one engine until it has the others' height
again.
"""

from __future__ import annotations

import argparse
import asyncio
import base64
import json
import os
import shutil
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, get_args

import round as rounds
from delayed import Delayed, address, why_not
from host import Host
from replay import Blocks, blocks_of, cpu_of, replay

from torchbft.cli import local
from torchbft.cli.local import SwarmPlan, create_local_run, free_ports
from torchbft.cometbft.engine import CometBftEngine
from torchbft.cometbft.rpc.client import RpcError
from torchbft.node import launch
from torchbft.node.supervisor import EXIT_FINISHED
from torchbft.primitives.ids import Height, PeerId
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import Data, EngineName, Ledger, RunSpec, new_member
from torchbft.protocols.peer import create_application

MAX_BLOCK_BYTES = 1 << 20
LIMIT_SECONDS = 120.0
POLL_SECONDS = 0.02
BLOCKS = 40
"""Of the key-value application in one repeat."""


def hosts(peers: int, net: Delayed | None) -> list[str]:
    return [address(number) if net else "127.0.0.1" for number in range(peers)]


@dataclass(frozen=True)
class Placed:
    """Makes engines whose processes stand at a host of the network."""

    net: Delayed | None
    number: int

    def engine(self, *arguments: Any, **options: Any) -> CometBftEngine:
        made = CometBftEngine(*arguments, **options)
        if self.net is not None:
            prepare = made._process._prepare
            there = f"--net=/proc/{os.getpid()}/fd/{self.net.namespaces[self.number]}"

            async def prepared() -> list[str]:
                return ["/usr/bin/nsenter", there, *await prepare()]

            made._process._prepare = prepared
        return made


@contextmanager
def placed(
    net: Delayed | None, names: Sequence[PeerId], missing: Collection[PeerId]
) -> Iterator[None]:
    """Peers that are made and started here stand at the network's hosts; the missing ones end at
    once."""
    ports, run_node = local._ports, launch.run_node

    def with_hosts(plan: SwarmPlan) -> list[dict[str, Any]]:
        return [
            {**each, "host": host}
            for each, host in zip(ports(plan), hosts(plan.peers, net), strict=True)
        ]

    def there(run: RunSpec, me: PeerId, *arguments: Any, **options: Any) -> int:
        if me in missing:
            return EXIT_FINISHED
        if net is not None:
            net.enter(names.index(me))
        return run_node(run, me, *arguments, **options)

    local._ports, launch.run_node = with_hosts, there
    try:
        yield
    finally:
        local._ports, launch.run_node = ports, run_node


@dataclass(frozen=True)
class Members:
    """A run file for engines alone, and its members' keys."""

    run: RunSpec
    identity: dict[PeerId, SigningKey]
    voting: dict[PeerId, SigningKey]

    @classmethod
    def make(cls, peers: int, net: Delayed | None = None) -> Members:
        names = [PeerId(f"peer-{number}") for number in range(peers)]
        identity = {name: SigningKey.generate() for name in names}
        voting = {name: SigningKey.generate() for name in names}
        ports = iter(free_ports(2 * peers))
        members = tuple(
            new_member(
                n, identity[n], voting[n], port=next(ports), ledger_port=next(ports), host=host
            )
            for n, host in zip(names, hosts(peers, net), strict=True)
        )
        run = RunSpec(
            name="engines",
            seed="33" * 32,
            members=members,
            data=Data(samples=100),
            ledger=Ledger(kind="cometbft"),
        )
        return cls(run, identity, voting)


class KeyValue:
    """CometBFT of each member with the application inside it."""

    def __init__(self, folder: Path, peers: int, net: Delayed | None = None) -> None:
        made = Members.make(peers, net)
        self.engines = [
            Placed(net, number).engine(
                made.run,
                name,
                folder / name,
                identity=made.identity[name],
                voting=made.voting[name],
                notice=lambda line: print(line, file=sys.stderr),
                application="kvstore",
            )
            for number, name in enumerate(made.identity)
        ]

    async def measure(self, blocks: int) -> dict[str, float]:
        """Milliseconds per block, those of an engine's processor time, and seconds until a killed
        engine is back."""
        try:
            for engine in self.engines:
                await engine.start()
            for engine in self.engines:
                await until(lambda engine=engine: _in_step(engine))
            height, spent = await self.engines[0].rpc.height(), self._spent()
            spans = [await self._block(f"key-{number}") for number in range(blocks)]
            more = await self.engines[0].rpc.height() - height
            return {
                "ms_per_block": statistics.median(spans),
                "engine_cpu_ms": 1e3 * (self._spent() - spent) / more,
                "return_seconds": await self._back(),
            }
        finally:
            for engine in self.engines:
                await engine.stop()

    def _spent(self) -> float:
        """Seconds of processor time of an average engine."""
        return statistics.mean(cpu_of(engine.process.pid or 0) for engine in self.engines)

    async def _block(self, key: str) -> float:
        began = time.perf_counter()
        answer = await self.engines[0].rpc.call("broadcast_tx_commit", tx=base64_of(f"{key}=1"))
        span, height = 1e3 * (time.perf_counter() - began), int(answer["height"])
        if height < 1:
            raise RuntimeError(f"not in a block: {answer}")
        for engine in self.engines:  # the empty block that proves the new application hash
            await until(lambda engine=engine: _has(engine, height + 1))
        return span

    async def _back(self) -> float:
        victim = self.engines[-1]
        before = victim.process.pid
        if before is None:
            raise RuntimeError("the engine to kill does not run")
        os.kill(before, signal.SIGKILL)
        began = time.monotonic()
        for number in range(3):
            await self._block(f"while-away-{number}")
        height = await self.engines[0].rpc.height()
        await until(lambda: _has(victim, height))
        return time.monotonic() - began


def base64_of(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


async def _in_step(engine: CometBftEngine) -> bool:
    return bool(await engine.rpc.connected()) and not await engine.rpc.catching_up()


async def _has(engine: CometBftEngine, height: int) -> bool:
    return await engine.rpc.height() >= height


async def until(reached: Any) -> None:
    async with asyncio.timeout(LIMIT_SECONDS):
        while True:
            try:
                if await reached():
                    return
            except RpcError:
                pass  # not up yet
            await asyncio.sleep(POLL_SECONDS)


def key_value(peers: int, net: Delayed | None) -> dict[str, float]:
    folder = Path(tempfile.mkdtemp(prefix="torchbft-kv-"))
    try:

        async def run() -> dict[str, float]:
            return await KeyValue(folder, peers, net).measure(BLOCKS)

        return asyncio.run(run())
    finally:
        shutil.rmtree(folder, ignore_errors=True)


@dataclass(frozen=True)
class Swarm:
    """One swarm's figures, and what its members ordered."""

    figures: dict[str, float]
    run: RunSpec
    blocks: Blocks


def swarm(
    kind: EngineName, peers: int, count: int, net: Delayed | None = None, away: int = 0
) -> Swarm:
    """Trains (``round.py``), then orders the same again; the last ``away`` peers never start."""
    folder = Path(tempfile.mkdtemp(prefix="torchbft-engines-"))
    plan = SwarmPlan(
        out=folder / "run", task=rounds.TASK, peers=peers, rounds=count, inner_steps=1, kind=kind
    )
    missing = plan.names[peers - away :]
    try:
        with placed(net, plan.names, missing):
            made = create_local_run(plan)
            found = rounds.follow(made, missing)
            if found["status"] != "finished":
                raise RuntimeError(f"the swarm under {kind} {found['status']}")
            blocks = blocks_of(made)
            again = {} if away else asdict(replay(made, blocks, folder / "again"))
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    figures = {
        **again,
        "ms_per_block_in_a_run": found["block_ms_median"],
        "blocks_per_round": found["blocks_per_round"],
        "agreement_ms": found["agreement_ms_median"],
    }
    return Swarm(figures, made.run, blocks)


def application_cpu(run: RunSpec, blocks: Blocks) -> tuple[float, float]:
    """Milliseconds of processor time per block of an application that gets a run's blocks, and how
    many of them go into signatures: what it takes less when it sees the same once more."""
    first, again = _application_cpu(run, blocks), _application_cpu(run, blocks)
    return first, first - again


def _application_cpu(run: RunSpec, blocks: Blocks) -> float:
    application = create_application(run)
    began = time.process_time()
    for height, txs in enumerate(blocks, start=1):
        for tx in txs:
            application.check_tx(tx)
        chosen = application.prepare_proposal(Height(height), txs, MAX_BLOCK_BYTES)
        if not application.process_proposal(Height(height), chosen):
            raise RuntimeError(f"block {height} is refused")
        application.finalize_block(Height(height), txs)
        application.commit()
    return 1e3 * (time.process_time() - began) / len(blocks)


def compare(peers: int, count: int, repeats: int, net: Delayed | None) -> dict[str, Any]:
    """Medians over the repeats; in each, all take turns."""
    found: dict[str, list[dict[str, float]]] = {"embedded": [], "cometbft": [], "kvstore": []}
    down: dict[str, list[dict[str, float]]] = {"embedded": [], "cometbft": []}
    cpu = []
    for _ in range(repeats):
        for kind in get_args(EngineName):
            made = swarm(kind, peers, count, net)
            found[kind].append(made.figures)
            cpu.append(application_cpu(made.run, made.blocks))
            if net is not None:
                down[kind].append(swarm(kind, peers, count, net, away=1).figures)
        found["kvstore"].append(key_value(peers, net))
    middle = {name: _medians(series) for name, series in found.items()}
    ours, plain = middle["cometbft"], middle["embedded"]
    more = one_down({n: _medians(s) for n, s in down.items()}, plain) if net is not None else {}

    def of(figure: str) -> dict[str, float]:
        return {name: each[figure] for name, each in middle.items() if figure in each}

    return {
        **more,
        "ms_per_block": of("ms_per_block"),
        "ratio_to_kvstore": ours["ms_per_block"] / middle["kvstore"]["ms_per_block"],
        "ms_per_block_in_a_run": of("ms_per_block_in_a_run"),
        "cpu_ms_per_block": {"node": of("node_cpu_ms"), "engine": of("engine_cpu_ms")},
        "app_cpu_ms_per_block": statistics.median(whole for whole, _ in cpu),
        "of_that_signatures": statistics.median(signatures for _, signatures in cpu),
        "blocks_per_round": of("blocks_per_round"),
        "agreement_ms": of("agreement_ms"),
        "round_ratio_to_embedded": ours["agreement_ms"] / plain["agreement_ms"],
        "return_seconds": middle["kvstore"]["return_seconds"],
    }


def one_down(middle: dict[str, dict[str, float]], whole: dict[str, float]) -> dict[str, Any]:
    """With one validator away: against the embedded ledger with all, and with one away as well."""
    away = {name: each["agreement_ms"] for name, each in middle.items()}
    return {
        "one_down_agreement_ms": away,
        "one_down_round_ratio_to_embedded": away["cometbft"] / whole["agreement_ms"],
        "one_down_round_ratio_to_embedded_one_down": away["cometbft"] / away["embedded"],
    }


def _medians(series: list[dict[str, float]]) -> dict[str, float]:
    return {key: statistics.median(each[key] for each in series) for key in series[0]}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--peers", type=int, default=4)
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--repeats", type=int, default=2)
    parser.add_argument("--delay-ms", type=float, default=0.0)
    parser.add_argument("--json", action="store_true")
    given = parser.parse_args()
    reason = why_not() if given.delay_ms else ""
    if reason:
        parser.error(f"--delay-ms: {reason}")
    net = Delayed(given.peers + 1, given.delay_ms / 1e3) if given.delay_ms else None
    try:
        if net is not None:
            net.enter(given.peers)  # where engines of the key-value application are measured from
        report = _report(given, net)
    finally:
        if net is not None:
            net.close()
    print(json.dumps(report, indent=2) if given.json else report)
    return 0


def _report(given: argparse.Namespace, net: Delayed | None) -> dict[str, Any]:
    host = Host()
    return {
        "peers": given.peers,
        "seed": 0,
        "delay_ms": given.delay_ms,
        **compare(given.peers, given.rounds, given.repeats, net),
        **host.report(),
    }


if __name__ == "__main__":
    sys.exit(main())
