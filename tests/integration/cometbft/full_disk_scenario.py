"""Fills the disk of one of four engines, then frees it again.

    unshare --mount python full_disk_scenario.py DIRECTORY

The victim's home is a tmpfs that exists only in the new mount namespace. Prints one JSON object.
"""

from __future__ import annotations

import asyncio
import errno
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from comet_swarm import Swarm, until, wait_for_signature

from torchbft.cometbft.home import HOME_DIRNAME

DISK_BYTES = 32 << 20
FULL = "no space left on device"
DEATHS = 2
"""The first crash, and another after restarting on the full disk."""


def fill(disk: Path) -> Path:
    """Write a file until the disk is full, and return its path."""
    ballast = disk / "ballast"
    with ballast.open("wb", buffering=0) as file:
        for size in (1 << 16, 1):
            try:
                while True:
                    file.write(bytes(size))
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise
    return ballast


async def scenario(directory: Path) -> dict[str, Any]:
    swarm = Swarm(directory)
    first, *_, last = swarm.names
    disk = directory / last / HOME_DIRNAME
    disk.mkdir(parents=True, mode=0o700)
    size = f"size={DISK_BYTES},mode=700"
    subprocess.run(["mount", "-t", "tmpfs", "-o", size, "none", str(disk)], check=True)
    try:
        await swarm.start()
        await swarm.order(b"a=1", first)
        ballast = fill(disk)

        async def dead_again() -> bool:
            await swarm.order(os.urandom(8).hex().encode() + b"=1", first)
            logged = any(FULL in line for line in swarm.notices[last])
            return logged and swarm.engines[last].process.restarts >= DEATHS

        await until(dead_again, "the engine survived a full disk", swarm.notices)
        without = {await swarm.order(b"b=%d" % number, first) for number in range(2)}
        ballast.unlink()
        await wait_for_signature(swarm, last)
        return {
            "blocks_of_the_others": len(without),
            "restarts": [swarm.engines[name].process.restarts for name in swarm.names],
        }
    finally:
        await swarm.stop()


if __name__ == "__main__":
    print(json.dumps(asyncio.run(scenario(Path(sys.argv[1])))), flush=True)
