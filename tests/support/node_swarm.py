"""Run the peers of one run on one event loop, with real sockets and disks and minimal trainers."""

from __future__ import annotations

import asyncio
import gc
import socket
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cache, lru_cache
from pathlib import Path
from typing import Any

import msgspec
import torch
from torch import nn

from torchbft.net.ports import free_ports
from torchbft.node import shutdown
from torchbft.node.driver import PeerHost
from torchbft.node.exits import EXIT_FINISHED
from torchbft.node.ipc import (
    CloseRound,
    EndRun,
    IpcEndpoint,
    OpenRound,
    SubmitUpdate,
    TrainerHello,
    endpoint_pair,
)
from torchbft.primitives import telemetry
from torchbft.primitives.errors import HaltError
from torchbft.primitives.formats import LATEST_VERSION
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import (
    Aggregation,
    Data,
    Ledger,
    Member,
    RunSpec,
    Task,
    Timing,
    Training,
    new_member,
)
from torchbft.protocols.peer import create_peer
from torchbft.storage.peer_keys import PeerKeys
from torchbft.tensors.compression import get_codec
from torchbft.tensors.state import AgreedState
from torchbft.tensors.update import Update

LIMIT = 90.0
"""Seconds after which a test fails. A run of a few rounds takes about one on an idle machine."""
PAUSE = 0.01
TIMING = Timing(commit_floor=1.0, open_floor=0.5, attest_floor=0.5, root_floor=2.0, first_round=6.0)
PATIENT = Timing(
    commit_floor=60.0, open_floor=60.0, attest_floor=60.0, root_floor=60.0, first_round=60.0
)
"""Timeouts for runs in which every peer takes part, long enough for a heavily loaded machine."""

EMBEDDED = Ledger(view_timeout=1.0)

Payload = Callable[[PeerId, int], bytes]


@cache
def initial_state(version: int = LATEST_VERSION) -> AgreedState:
    """Return the start state. Cached, because trainer threads share torch's random generator."""
    torch.manual_seed(5)
    return AgreedState.initial(nn.Linear(3, 2), version=version)


def update(value: float, size: int = 8) -> bytes:
    values_D = torch.full((size,), value)
    return get_codec("float32").encode(
        Update(values_D, torch.zeros(0), torch.zeros(0, dtype=torch.int64))
    )[0]


def honest(name: PeerId, round_: int) -> bytes:
    """Return a valid update that differs by peer and round."""
    return update(0.01 * (ord(name[-1]) - ord("a") + 1) + 0.1 * round_)


@dataclass
class Trainee:
    """A trainer thread that submits a payload for every round that it is assigned."""

    name: PeerId
    endpoint: IpcEndpoint
    payload: Payload
    initial: AgreedState = field(default_factory=initial_state)
    opened: list[int] = field(default_factory=list)
    closed: list[CloseRound] = field(default_factory=list)
    over: EndRun | None = None

    def start(self) -> None:
        threading.Thread(target=self._train, daemon=True, name=f"trainee-{self.name}").start()

    def _train(self) -> None:
        try:
            self.endpoint.send(TrainerHello(self.initial.root()), self.initial.encode())
            while (delivery := self.endpoint.receive()) is not None and self.over is None:
                self._on_message(delivery.message)
                for blob in delivery.blobs:
                    blob.close()
        except HaltError:
            pass
        self.endpoint.close()

    def _on_message(self, message: Any) -> None:
        if isinstance(message, OpenRound):
            self.opened.append(message.round)
            payload = self.payload(self.name, message.round)
            self.endpoint.send(SubmitUpdate(message.round, bytes(32), 0.0), payload)
        elif isinstance(message, CloseRound):
            self.closed.append(message)
        elif isinstance(message, EndRun):
            self.over = message


@lru_cache(maxsize=16)
def _parse_trace(path: Path, content: bytes) -> list[Any]:
    """Parse a trace again only if its content has changed, since ``until`` polls it."""
    return list(telemetry.read_trace(path))


class LocalSwarm:
    """The directory of a run and those of its peers that are running."""

    def __init__(
        self,
        folder: Path,
        count: int = 4,
        rounds: int = 3,
        ledger: Ledger = EMBEDDED,
        limit: float = LIMIT,
        timing: Timing = TIMING,
        version: int = LATEST_VERSION,
    ) -> None:
        self.limit = limit
        names = [PeerId(f"peer-{letter}") for letter in "abcdefg"[:count]]
        self.folder = folder
        self.keys = {name: PeerKeys.create(folder / name) for name in names}
        ports = free_ports(2 * count)
        members = tuple(
            new_member(
                name,
                self.keys[name].identity,
                self.keys[name].voting,
                port=port,
                ledger_port=ledger_port,
            )
            for name, port, ledger_port in zip(names, ports[::2], ports[1::2], strict=True)
        )
        self.run = RunSpec(
            name="swarm",
            version=version,
            seed="33" * 32,
            members=members,
            training=Training(rounds=rounds, inner_steps=1),
            aggregation=Aggregation(rule="trimmed_mean" if count > 3 else "mean"),
            data=Data(mode="private"),
            task=Task(start_root=initial_state(version).root().hex()),
            timing=timing,
            ledger=ledger,
        )
        for name in names:
            self.run = self.run.signed(name, self.keys[name].identity)
        self.names = names
        self.entries: dict[PeerId, Member] = {}
        """The entries of members that are admitted during the run."""
        self.hosts: dict[PeerId, PeerHost] = {}
        self.trainees: dict[PeerId, Trainee] = {}
        self.tasks: dict[PeerId, asyncio.Task[int]] = {}

    def up(
        self,
        name: PeerId,
        payload: Payload = honest,
        build: Any = create_peer,
        engine: Any = None,
        metrics_port: int = 0,
        initial: AgreedState | None = None,
        **changes: Any,
    ) -> PeerHost:
        """Start or restart a peer with its own trainer."""
        ours, theirs = endpoint_pair()
        keys = self.keys[name]
        member = self.entries.get(name) or self.run.member(name)
        host = PeerHost(
            msgspec.structs.replace(self.run, **changes),
            name,
            self.folder / name,
            identity=keys.identity,
            voting=keys.voting,
            secret=keys.secret.seed(),
            link=ours,
            build=build,
            engine=engine,
            listen=("127.0.0.1", member.port),
            metrics_port=metrics_port,
        )
        self.hosts[name] = host
        self.trainees[name] = Trainee(
            name, theirs, payload, initial or initial_state(self.run.version)
        )
        self.tasks[name] = asyncio.get_running_loop().create_task(self._run(host, ours))
        self.trainees[name].start()
        return host

    async def _run(self, host: PeerHost, link: IpcEndpoint) -> int:
        try:
            return await host.run()
        finally:
            link.socket.shutdown(socket.SHUT_RDWR)  # as process exit would

    async def down(self, name: PeerId) -> None:
        """Stop a peer and keep its directory."""
        task = self.tasks.pop(name)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    async def close(self) -> None:
        for name in list(self.tasks):
            await self.down(name)

    async def until(self, reached: Callable[[], bool]) -> None:
        """Run until ``reached()`` is true. A peer that fails fails the test, unless it has been
        removed from ``tasks``.
        """
        try:
            async with asyncio.timeout(self.limit):
                while not reached():
                    for name, task in self.tasks.items():
                        assert not task.done() or task.result() == EXIT_FINISHED, f"{name} failed"
                    await asyncio.sleep(PAUSE)
        except TimeoutError:
            progress = {name: (self.phase(name), len(self.rounds(name))) for name in self.names}
            raise AssertionError(
                f"not reached in {self.limit} s; phase and rounds ended: {progress}"
            ) from None

    async def finished(self, *names: PeerId) -> None:
        await self.until(
            lambda: all(self.phase(name) == "finished" for name in names or self.names)
        )

    # --- what the peers wrote ---------------------------------------------------------------------

    def status(self, name: PeerId) -> Mapping[str, Any]:
        path = self.folder / name / "status.json"
        return msgspec.json.decode(path.read_bytes()) if path.exists() else {}

    def phase(self, name: PeerId) -> str:
        return str(self.status(name).get("phase", ""))

    def root(self, name: PeerId) -> str:
        return str(self.status(name).get("root", ""))

    def records(self, name: PeerId, kind: type[Any]) -> list[Any]:
        path = self.folder / name / "trace.jsonl"
        found = _parse_trace(path, path.read_bytes() if path.exists() else b"")
        return [record for record in found if isinstance(record, kind)]

    def rounds(self, name: PeerId) -> dict[int, telemetry.RoundEnded]:
        return {r.round: r for r in self.records(name, telemetry.RoundEnded)}

    def notices(self, name: PeerId) -> str:
        return "\n".join(r.text for r in self.records(name, telemetry.Notice))


def run_swarm(swarm: LocalSwarm, story: Callable[[LocalSwarm], Any]) -> None:
    """Run a scenario, stop all peers, and fail on any exception that asyncio would only log."""
    faults: list[dict[str, Any]] = []

    async def main() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, fault: faults.append(fault))
        try:
            await story(swarm)
        finally:
            await swarm.close()
            gc.collect()  # asyncio reports unretrieved exceptions on collection

    shutdown.LINGER_SECONDS = 0.2
    asyncio.run(main())
    assert not faults, faults
