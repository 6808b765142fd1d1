"""Start ranks as ``torchrun`` does, but quickly, by forking a process that has torch loaded."""

from __future__ import annotations

import gc
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import IO, Any

from torchbft.net.ports import free_ports

sys.path.append(str(Path(__file__).parents[1] / "support"))  # it also runs as a script

from warm_python import LIBRARIES, interpret, preload

MODULES = (
    *LIBRARIES,
    "torch._inductor.compile_fx",
    "sklearn.datasets",
    "transformers.trainer",
    "lightning",
    "torchbft.distributed.process_group",
    "torchbft.inference.serving",
)
SECONDS = 600.0
"""Timeout of one job, for a busy machine. An idle one needs a few seconds."""
MAX_JOB_BYTES = 1 << 16
"""Size limit of a job's description."""


class Ranks:
    """Runs one job at a time. ``close`` ends the process that the ranks are forked from."""

    def __init__(self) -> None:
        self._socket, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with child_end:
            self._parent = subprocess.Popen(
                [sys.executable, __file__, str(child_end.fileno())], pass_fds=[child_end.fileno()]
            )
        self._socket.settimeout(SECONDS)

    def close(self) -> None:
        self._socket.close()
        self._parent.wait()

    @contextmanager
    def started(self, *commands: list[object], tear_down: Sequence[int] = ()) -> Iterator[IO[str]]:
        """Start one rank per command (a script and its arguments), and yield their joint output.

        On exit their standard input is closed, and every rank must then exit with status 0.
        Only the ranks in ``tear_down`` shut their interpreter down, since that takes seconds.
        """
        (port,) = free_ports(1)
        common = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "OMP_NUM_THREADS": "1"}
        common["WORLD_SIZE"] = str(len(commands))
        lines = [list(map(str, command)) for command in commands]
        job = {"common": common, "commands": lines, "tear_down": tear_down}
        with ExitStack() as stack:
            (stdin_read, stdin_write), (stdout_read, stdout_write) = os.pipe(), os.pipe()
            socket.send_fds(self._socket, [json.dumps(job).encode()], [stdin_read, stdout_write])
            os.close(stdin_read)
            os.close(stdout_write)
            output = stack.enter_context(open(stdout_read))
            with open(stdin_write, "w"):
                yield output
            output.read()
        statuses = json.loads(self._socket.recv(MAX_JOB_BYTES))
        assert statuses == [0] * len(commands)

    def printed(self, ranks: int, *command: object, last: Path | None = None) -> str:
        """Run a script on all ranks and return the output. ``last`` wraps the last rank's."""
        wrapped = [last, *command] if last else [*command]
        with self.started(*[[*command]] * (ranks - 1), wrapped) as output:
            return output.read()


def _run_rank(rank: int, job: dict[str, Any], files: list[int]) -> None:
    for descriptor, file in enumerate([*files, files[-1]]):
        os.dup2(file, descriptor)
    os.environ |= {**job["common"], "RANK": str(rank), "LOCAL_RANK": str(rank)}
    sys.argv = job["commands"][rank]
    status = interpret()
    if rank not in job["tear_down"]:
        os._exit(status)
    gc.unfreeze()  # or libraries warn about objects that were never collected
    sys.exit(status)


def _wait_for_all(processes: list[int]) -> list[int]:
    """Return the exit statuses. As soon as one process fails, the others are killed."""
    statuses: dict[int, int] = {}
    while len(statuses) < len(processes):
        process, status = os.wait()
        statuses[process] = status
        if status:
            for other in set(processes) - set(statuses):
                os.kill(other, signal.SIGKILL)
    return [statuses[process] for process in processes]


def main() -> None:
    preload(MODULES)
    import torch

    torch.set_num_threads(1)
    jobs = socket.socket(fileno=int(sys.argv[1]))
    while True:
        data, files, _, _ = socket.recv_fds(jobs, MAX_JOB_BYTES, 2)
        if not data:
            return
        job, processes = json.loads(data), []
        for rank in range(len(job["commands"])):
            process = os.fork()
            if process == 0:
                jobs.close()
                return _run_rank(rank, job, files)
            processes.append(process)
        for file in files:
            os.close(file)
        jobs.send(json.dumps(_wait_for_all(processes)).encode())


if __name__ == "__main__":
    main()
