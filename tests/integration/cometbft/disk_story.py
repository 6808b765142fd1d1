"""The disk of one of four engines fills up, and has room again.

    unshare --mount python disk_story.py FOLDER

The victim's engine has a disk of its own, made inside the namespace that ``unshare`` gives and gone
with it. Prints one JSON object.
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

from comet_swarm import Swarm, signs_again, until

from torchbft.cometbft.home import HOME_DIRNAME

DISK_BYTES = 32 << 20
FULL = "no space left on device"
DEATHS = 2
"""The first, and that of an engine which was started again on the full disk."""


def fill(disk: Path) -> Path:
    """Write until nothing more goes onto a disk."""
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


async def story(folder: Path) -> dict[str, Any]:
    swarm = Swarm(folder)
    first, *_, last = swarm.names
    disk = folder / last / HOME_DIRNAME
    disk.mkdir(parents=True, mode=0o700)
    size = f"size={DISK_BYTES},mode=700"
    subprocess.run(["mount", "-t", "tmpfs", "-o", size, "none", str(disk)], check=True)
    try:
        await swarm.start()
        await swarm.order(b"a=1", first)
        ballast = fill(disk)

        async def dead_again() -> bool:
            await swarm.order(os.urandom(8).hex().encode() + b"=1", first)
            told = any(FULL in line for line in swarm.told[last])
            return told and swarm.engines[last].process.restarts >= DEATHS

        await until(dead_again, "a full disk ends nothing", swarm.told)
        without = {await swarm.order(b"b=%d" % number, first) for number in range(2)}
        ballast.unlink()
        await signs_again(swarm, last)
        return {
            "blocks_of_the_others": len(without),
            "restarts": [swarm.engines[name].process.restarts for name in swarm.names],
        }
    finally:
        await swarm.stop()


if __name__ == "__main__":
    print(json.dumps(asyncio.run(story(Path(sys.argv[1])))), flush=True)
