"""Ranks as ``torchrun`` starts them, but forked from one process that has imported torch."""

from __future__ import annotations

import json
import os
import runpy
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import IO, Any

from torchbft.net.ports import free_ports

SECONDS = 600.0
"""Bound of one job on a busy machine; on an idle one it takes a few."""
MOST = 1 << 16
"""Bytes that describe a job."""


class Ranks:
    """Runs one job after the other. ``close`` ends the process that they are forked from."""

    def __init__(self) -> None:
        self._socket, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            self._parent = subprocess.Popen(
                [sys.executable, __file__, str(theirs.fileno())], pass_fds=[theirs.fileno()]
            )
        self._socket.settimeout(SECONDS)

    def close(self) -> None:
        self._socket.close()
        self._parent.wait()

    @contextmanager
    def started(self, *commands: list[object]) -> Iterator[IO[str]]:
        """One rank for each command (a script and its arguments). Gives what they say; their input
        ends with the context, and every rank has to end well then."""
        (port,) = free_ports(1)
        common = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "OMP_NUM_THREADS": "1"}
        common["WORLD_SIZE"] = str(len(commands))
        job = {"common": common, "commands": [list(map(str, command)) for command in commands]}
        with ExitStack() as stack:
            (asked, ask), (told, tell) = os.pipe(), os.pipe()
            socket.send_fds(self._socket, [json.dumps(job).encode()], [asked, tell])
            os.close(asked)
            os.close(tell)
            output = stack.enter_context(open(told))
            with open(ask, "w"):
                yield output
            output.read()
        statuses = json.loads(self._socket.recv(MOST))
        assert statuses == [0] * len(commands)

    def printed(self, ranks: int, *command: object, last: Path | None = None) -> str:
        """What the ranks of one script say; ``last`` wraps the script of the last one."""
        wrapped = [last, *command] if last else [*command]
        with self.started(*[[*command]] * (ranks - 1), wrapped) as output:
            return output.read()


def _become(rank: int, job: dict[str, Any], files: list[int]) -> None:
    for place, file in enumerate([*files, files[-1]]):
        os.dup2(file, place)
    os.environ |= {**job["common"], "RANK": str(rank), "LOCAL_RANK": str(rank)}
    sys.argv = job["commands"][rank]
    runpy.run_path(sys.argv[0], run_name="__main__")


def _watched(processes: list[int]) -> list[int]:
    """How each ended; as soon as one fails the others are killed."""
    statuses: dict[int, int] = {}
    while len(statuses) < len(processes):
        process, status = os.wait()
        statuses[process] = status
        if status:
            for other in set(processes) - set(statuses):
                os.kill(other, signal.SIGKILL)
    return [statuses[process] for process in processes]


def main() -> None:
    import sklearn.datasets  # noqa: F401
    import torch._dynamo

    import torchbft.distributed.process_group
    import torchbft.inference.serving  # noqa: F401

    torch.set_num_threads(1)
    jobs = socket.socket(fileno=int(sys.argv[1]))
    while True:
        data, files, _, _ = socket.recv_fds(jobs, MOST, 2)
        if not data:
            return
        job, processes = json.loads(data), []
        for rank in range(len(job["commands"])):
            process = os.fork()
            if process == 0:
                jobs.close()
                return _become(rank, job, files)
            processes.append(process)
        for file in files:
            os.close(file)
        jobs.send(json.dumps(_watched(processes)).encode())


if __name__ == "__main__":
    main()
