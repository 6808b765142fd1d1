"""Processes that load a workload once, and fork for each run."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable
from dataclasses import asdict
from functools import cache, partial

from parts.arena.workloads import Workload
from parts.finetuning.sites import Case, Row, in_processes
from parts.finetuning.workloads import WORKLOADS

_ENVIRONMENT = {"OMP_NUM_THREADS": "1", "TOKENIZERS_PARALLELISM": "false"}


class Workers:
    """Starts workers as they are needed. They end with this process.

    Args:
        arguments: With which Python calls ``serve``.
    """

    def __init__(self, *arguments: str) -> None:
        self._arguments = arguments
        self._idle = defaultdict[tuple[str, str], list[subprocess.Popen[str]]](list)

    def run(self, python: str, case: Case) -> list[Row]:
        """Return a case's rows. Several threads may call this at once."""
        idle = self._idle[python, case.workload]
        try:
            worker = idle.pop()
        except IndexError:
            worker = self._start(python)
        print(json.dumps(asdict(case)), file=worker.stdin, flush=True)
        if not (line := worker.stdout.readline()):
            raise RuntimeError(f"{case} has failed; its error is above")
        idle.append(worker)
        return json.loads(line)

    def _start(self, python: str) -> subprocess.Popen[str]:
        return subprocess.Popen(
            [python, *self._arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=os.environ | _ENVIRONMENT,
        )


def serve(measure: Callable[[Case, Workload], list[Row]]) -> None:
    """Answer each case on stdin with its rows on stdout. Other output goes to stderr."""
    with os.fdopen(os.dup(sys.stdout.fileno()), "w") as answers:
        os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
        for line in sys.stdin:
            case = Case(**json.loads(line))
            (rows,) = in_processes([partial(measure, case, _loaded(case.workload))])
            print(json.dumps(rows), file=answers, flush=True)


@cache
def _loaded(name: str) -> Workload:
    work = WORKLOADS[name]()
    work.build_model()  # so that the forked sites share its imports
    return work
