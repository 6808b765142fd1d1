"""Four engines in network namespaces of their own: cut 2/2, cut 3/1, and packets lost.

    unshare --net --mount python partition_story.py FOLDER SECONDS

Both cuts last as long as given, and at least until the engines have noticed them: a connection that
outlives a cut is what heals late (``node/ordering/tcp.py``).
Everything is made inside the two namespaces that ``unshare`` gives it, and is gone with them.
Prints one JSON object; ``heal_seconds`` is from the end of the cut to the next block at all
members, ``return_seconds`` the same for the one that was alone. ``under_loss`` is null where the
kernel can drop no packets by chance.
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
"""Of all packets that reach a member."""
RANDOM_NUMBER = 0xFFFFF000 + 56
"""Where a classic BPF program reads 32 random bits (``SKF_AD_OFF + SKF_AD_RANDOM``, Linux's
``include/uapi/linux/filter.h``)."""
BLOCKS_UNDER_LOSS = 8
TIMED_OUT = "connection timed out"
"""ETIMEDOUT in the engine's words. Its own pings, which take up to 105 s, have others."""
DEAD_SECONDS = 3.0
"""So long nothing is finalized in a cut: several time-outs of a proposal and its votes."""


def ip(words: str) -> None:
    subprocess.run(["ip", *words.split()], check=True)


class Net:
    """A namespace per member on one of two bridges; moving members to the other one cuts them off
    without a word, as a broken cable does."""

    def __init__(self, names: list[PeerId]) -> None:
        Path("/run/netns").mkdir(exist_ok=True)
        subprocess.run(["mount", "-t", "tmpfs", "none", "/run/netns"], check=True)
        ip("link set lo up")
        for bridge in ("one", "two"):
            ip(f"link add {bridge} type bridge")
            ip(f"link set {bridge} up")
        ip(f"addr add {NETWORK}.1/24 dev one")
        self._cut: set[PeerId] = set()
        self.names = names
        for number, name in enumerate(names):
            ip(f"netns add {name}")
            ip(f"link add v{number} type veth peer name eth0 netns {name}")
            ip(f"link set v{number} master one up")
            ip(f"-n {name} link set lo up")
            ip(f"-n {name} addr add {NETWORK}.{10 + number}/24 dev eth0")
            ip(f"-n {name} link set eth0 up")

    def cut(self, *names: PeerId) -> None:
        """These on one side, the others on the other; nobody heals."""
        self._cut = set(names)
        for number, name in enumerate(self.names):
            ip(f"link set v{number} master {'two' if name in names else 'one'}")

    def lose(self, share: float) -> bool:
        """Drop a share of the packets that reach each member; whether this kernel can. A classifier
        of four instructions does it, also where there is no ``netem``."""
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
        """How many packets were dropped."""
        show = ["-j", "-s", "qdisc", "show", "dev", "eth0"]
        told = [subprocess.check_output(["tc", "-n", name, *show]) for name in self.names]
        return sum(qdisc["drops"] for each in told for qdisc in json.loads(each))

    def reached_by(self, me: PeerId) -> Collection[str]:
        """Whom this member's control channel would reach."""
        return [name for name in self.names if (name in self._cut) == (me in self._cut)]


class Namespaced(CometBftEngine):
    """An engine in its member's namespace; its unix sockets are reached from everywhere."""

    async def _prepare(self) -> list[str]:
        return ["/usr/bin/env", "ip", "netns", "exec", self._me, *await super()._prepare()]


class CutSwarm(Swarm):
    """Members at addresses of their namespaces."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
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
            self.folder / name,
            identity=self.identity[name],
            voting=self.voting[name],
            notice=self.told[name].append,
            reachable=lambda: self.net.reached_by(name),
            application="kvstore",
        )
        self.engines[name] = made
        return made

    async def heights(self) -> list[int]:
        return [await self.height(name) for name in self.names]

    async def try_at(self, tx: bytes, *names: PeerId) -> None:
        for name in names:
            with contextlib.suppress(RpcError):  # it was started again just now
                await self.engines[name].rpc.submit(tx)

    async def apart(self) -> bool:
        """Whether no engine counts a member as connected from which it is cut off."""
        ids = {member.name: member.ledger_id for member in self.run.members}
        for name in self.names:
            there = {ids[PeerId(each)] for each in self.net.reached_by(name)}
            if not await self.engines[name].rpc.connected() <= there:
                return False
        return True

    def given_up(self) -> int:
        """How many engines were told by the kernel that a connection is dead."""
        return sum(any(TIMED_OUT in line for line in told) for told in self.told.values())

    async def whole(self) -> bool:
        """Whether each engine is connected with all others."""
        found = [await self.engines[name].rpc.connected() for name in self.names]
        return all(len(each) == len(self.names) - 1 for each in found)

    async def healed(self, key: bytes) -> float:
        """Seconds until all members have a block that was made from now on."""
        started, goal = time.monotonic(), max(await self.heights()) + 2

        async def there() -> bool:
            await self.try_at(key + b"%d=1" % time.monotonic_ns(), *self.names)
            return min(await self.heights()) >= goal

        await until(there, "not healed", self.told)
        return time.monotonic() - started


async def under_loss(swarm: CutSwarm) -> dict[str, float]:
    """Members hand in transactions in turn, each once the one before is in a block at all."""
    began = time.monotonic()
    for key in range(BLOCKS_UNDER_LOSS):
        goal = await swarm.order(b"f%d=1" % key, swarm.names[key % len(swarm.names)])
        await swarm.reached(goal)
    seconds = time.monotonic() - began
    return {
        "seconds_per_block": round(seconds / BLOCKS_UNDER_LOSS, 2),
        "packets_lost": swarm.net.lost(),
    }


async def story(folder: Path, seconds: float) -> dict[str, Any]:
    swarm = CutSwarm(folder)
    first, _, third, last = swarm.names
    found: dict[str, Any] = {}
    try:
        await swarm.start()
        height = await swarm.order(b"a=1", first)
        await swarm.reached(height + 1)  # the block that proves it: nothing is under way now
        await until(swarm.whole, "not all are connected", swarm.told)

        swarm.net.cut(third, last)
        began = time.monotonic()
        await asyncio.sleep(PAUSE)
        before = await swarm.heights()
        await swarm.try_at(b"b=1", first, third)
        await until(swarm.apart, "the cut is not noticed", swarm.told)
        found["noticed_seconds"] = round(time.monotonic() - began, 1)
        found["given_up_by_kernel"] = swarm.given_up()
        await asyncio.sleep(max(DEAD_SECONDS, began + seconds - time.monotonic()))
        found["finalized_in_two_halves"] = [
            after - height for after, height in zip(await swarm.heights(), before, strict=True)
        ]
        swarm.net.cut()
        found["heal_seconds"] = round(await swarm.healed(b"c"), 1)

        swarm.net.cut(last)
        began = time.monotonic()
        for key in range(4):
            await swarm.order(b"d%d=1" % key, first)
        await until(swarm.apart, "the one alone is not noticed", swarm.told)
        await asyncio.sleep(max(0.0, began + seconds - time.monotonic()))
        behind = await swarm.height(first) - await swarm.height(last)
        found["blocks_of_three"] = behind
        swarm.net.cut()
        found["return_seconds"] = round(await swarm.healed(b"e"), 1)

        found["under_loss"] = await under_loss(swarm) if swarm.net.lose(LOSS) else None
        found["restarts"] = [swarm.engines[name].process.restarts for name in swarm.names]
    finally:
        await swarm.stop()
    return found


if __name__ == "__main__":
    print(json.dumps(asyncio.run(story(Path(sys.argv[1]), float(sys.argv[2])))), flush=True)
