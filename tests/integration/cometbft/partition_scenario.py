"""Runs four engines in separate network namespaces through partitions and packet loss.

    unshare --net --mount python partition_scenario.py DIRECTORY SECONDS

The network is split 2/2 and then 3/1. Each partition lasts SECONDS, and at least until the engines
detect it, because a connection that outlives a partition heals late (see
``cometbft/tcp_user_timeout.py``). Everything is created inside the new namespaces.

Prints one JSON object. ``heal_seconds`` and ``return_seconds`` run from the end of each partition
until all members have a new block. ``under_loss`` is null if the kernel cannot drop packets at
random.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import subprocess
import sys
import time
from collections.abc import Collection
from pathlib import Path
from typing import Any

import msgspec
from comet_swarm import PAUSE, Swarm, until

from torchbft.cometbft.engine import CometBftEngine
from torchbft.cometbft.rpc.client import RpcError
from torchbft.primitives.ids import PeerId

NETWORK = "10.77.0"
LOSS = 0.05
"""The share of each member's incoming packets that is dropped."""
RANDOM_NUMBER = 0xFFFFF000 + 56
"""Where a classic BPF program reads 32 random bits (``SKF_AD_OFF + SKF_AD_RANDOM``, Linux's
``include/uapi/linux/filter.h``)."""
BLOCKS_UNDER_LOSS = 8
TIMED_OUT = "connection timed out"
"""CometBFT's text for ETIMEDOUT. A timeout of its own pings is logged differently."""
DEAD_SECONDS = 3.0
"""The minimum length of a partition: several propose and vote timeouts."""


def ip(words: str) -> None:
    subprocess.run(["ip", *words.split()], check=True)


class Net:
    """One namespace per member, attached to one of two bridges. Partitions are silent."""

    def __init__(self, names: list[PeerId]) -> None:
        Path("/run/netns").mkdir(exist_ok=True)
        subprocess.run(["mount", "-t", "tmpfs", "none", "/run/netns"], check=True)
        ip("link set lo up")
        for bridge in ("one", "two"):
            ip(f"link add {bridge} type bridge")
            ip(f"link set {bridge} up")
        ip(f"addr add {NETWORK}.1/24 dev one")
        self._isolated: set[PeerId] = set()
        self.names = names
        for number, name in enumerate(names):
            ip(f"netns add {name}")
            ip(f"link add v{number} type veth peer name eth0 netns {name}")
            ip(f"link set v{number} master one up")
            ip(f"-n {name} link set lo up")
            ip(f"-n {name} addr add {NETWORK}.{10 + number}/24 dev eth0")
            ip(f"-n {name} link set eth0 up")

    def partition(self, *names: PeerId) -> None:
        """Separate these members from the others. With no arguments, heal the network."""
        self._isolated = set(names)
        for number, name in enumerate(self.names):
            ip(f"link set v{number} master {'two' if name in names else 'one'}")

    def lose(self, share: float) -> bool:
        """Drop a share of incoming packets with a BPF filter. Return whether that is supported."""
        drop = f"4,32 0 0 {RANDOM_NUMBER},53 1 0 {int(share * 2**32)},6 0 0 2,6 0 0 0"
        commands = (
            ["qdisc", "add", "dev", "eth0", "clsact"],
            ["filter", "add", "dev", "eth0", "ingress", "bpf", "da", "bytecode", drop],
        )
        return all(
            subprocess.run(["tc", "-n", name, *words], check=False).returncode == 0
            for name in self.names
            for words in commands
        )

    def lost(self) -> int:
        """Return the number of dropped packets."""
        show = ["-j", "-s", "qdisc", "show", "dev", "eth0"]
        lines = [subprocess.check_output(["tc", "-n", name, *show]) for name in self.names]
        return sum(qdisc["drops"] for each in lines for qdisc in json.loads(each))

    def reached_by(self, me: PeerId) -> Collection[str]:
        """Return the members that this member's control channel would reach."""
        return [name for name in self.names if (name in self._isolated) == (me in self._isolated)]


class Namespaced(CometBftEngine):
    """An engine in its member's network namespace. Its Unix sockets stay reachable."""

    async def _prepare(self) -> list[str]:
        return ["/usr/bin/env", "ip", "netns", "exec", self._me, *await super()._prepare()]


class PartitionedSwarm(Swarm):
    """A swarm whose members use the addresses of their namespaces."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.net = Net(self.names)
        members = tuple(
            msgspec.structs.replace(member, host=f"{NETWORK}.{10 + number}")
            for number, member in enumerate(self.run.members)
        )
        self.run = msgspec.structs.replace(self.run, members=members)

    def engine(self, name: PeerId, **options: Any) -> CometBftEngine:
        made = Namespaced(
            self.run,
            name,
            self.directory / name,
            identity=self.identity[name],
            voting=self.voting[name],
            notice=self.notices[name].append,
            reachable=lambda: self.net.reached_by(name),
            application="kvstore",
        )
        self.engines[name] = made
        return made

    async def heights(self) -> list[int]:
        return [await self.height(name) for name in self.names]

    async def try_at(self, tx: bytes, *names: PeerId) -> None:
        for name in names:
            with contextlib.suppress(RpcError):  # it has just been restarted
                await self.engines[name].rpc.submit(tx)

    async def has_detected_partition(self) -> bool:
        """Whether no engine is still connected across the partition."""
        ids = {member.name: member.ledger_id for member in self.run.members}
        for name in self.names:
            there = {ids[PeerId(each)] for each in self.net.reached_by(name)}
            if not await self.engines[name].rpc.connected() <= there:
                return False
        return True

    def given_up(self) -> int:
        """Return how many engines had a connection timed out by the kernel."""
        return sum(any(TIMED_OUT in line for line in lines) for lines in self.notices.values())

    async def is_fully_connected(self) -> bool:
        """Whether each engine is connected to all others."""
        found = [await self.engines[name].rpc.connected() for name in self.names]
        return all(len(each) == len(self.names) - 1 for each in found)

    async def healed(self, key: bytes) -> float:
        """Return the seconds until all members have a block made after this call."""
        started, goal = time.monotonic(), max(await self.heights()) + 2

        async def there() -> bool:
            await self.try_at(key + b"%d=1" % time.monotonic_ns(), *self.names)
            return min(await self.heights()) >= goal

        await until(there, "not healed", self.notices)
        return time.monotonic() - started


async def under_loss(swarm: PartitionedSwarm) -> dict[str, float]:
    """Have the members submit transactions in turn, and measure the time per block."""
    began = time.monotonic()
    for key in range(BLOCKS_UNDER_LOSS):
        goal = await swarm.order(b"f%d=1" % key, swarm.names[key % len(swarm.names)])
        await swarm.reached(goal)
    seconds = time.monotonic() - began
    return {
        "seconds_per_block": round(seconds / BLOCKS_UNDER_LOSS, 2),
        "packets_lost": swarm.net.lost(),
    }


async def scenario(directory: Path, seconds: float) -> dict[str, Any]:
    swarm = PartitionedSwarm(directory)
    first, _, third, last = swarm.names
    found: dict[str, Any] = {}
    try:
        await swarm.start()
        height = await swarm.order(b"a=1", first)
        await swarm.reached(height + 1)  # the block that confirms it; the chain is now idle
        await until(swarm.is_fully_connected, "not all are connected", swarm.notices)

        swarm.net.partition(third, last)
        began = time.monotonic()
        await asyncio.sleep(PAUSE)
        before = await swarm.heights()
        await swarm.try_at(b"b=1", first, third)
        await until(swarm.has_detected_partition, "the partition is not detected", swarm.notices)
        found["noticed_seconds"] = round(time.monotonic() - began, 1)
        found["given_up_by_kernel"] = swarm.given_up()
        await asyncio.sleep(max(DEAD_SECONDS, began + seconds - time.monotonic()))
        found["finalized_in_two_halves"] = [
            after - height for after, height in zip(await swarm.heights(), before, strict=True)
        ]
        swarm.net.partition()
        found["heal_seconds"] = round(await swarm.healed(b"c"), 1)

        swarm.net.partition(last)
        began = time.monotonic()
        for key in range(4):
            await swarm.order(b"d%d=1" % key, first)
        await until(
            swarm.has_detected_partition, "the isolated member is not detected", swarm.notices
        )
        await asyncio.sleep(max(0.0, began + seconds - time.monotonic()))
        behind = await swarm.height(first) - await swarm.height(last)
        found["blocks_of_three"] = behind
        swarm.net.partition()
        found["return_seconds"] = round(await swarm.healed(b"e"), 1)

        found["under_loss"] = await under_loss(swarm) if swarm.net.lose(LOSS) else None
        found["restarts"] = [swarm.engines[name].process.restarts for name in swarm.names]
    finally:
        await swarm.stop()
    return found


if __name__ == "__main__":
    print(json.dumps(asyncio.run(scenario(Path(sys.argv[1]), float(sys.argv[2])))), flush=True)
