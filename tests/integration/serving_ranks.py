"""Run ``torchbft serve`` in processes that are forked with the libraries already imported."""

from __future__ import annotations

import faulthandler
import json
import multiprocessing
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

SECONDS = 300.0
"""Timeout of a wait, for a busy machine."""
PRELOADED = [
    "torchbft.cli.main",
    "torchbft.inference.scheduler",
    "torchbft.inference.http",
    "transformers.models.auto.tokenization_auto",
    "transformers.models.llama.modeling_llama",
]


def wait_for(condition: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + SECONDS
    while not (result := condition()):
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.1)
    return result


def _cheat_while(flag: Path) -> None:
    """Send incorrect partial sums and votes while the file ``flag`` exists."""
    from torchbft.attacks.parts import noise
    from torchbft.inference import serving

    peers, vote = serving.GroupPeers, serving.vote_among_ranks

    def tamper(kind: str, tensor: Any) -> Any:
        return noise(tensor) if kind == "partial" and flag.exists() else tensor

    def falsified(work: Any, *args: Any, **kwargs: Any) -> Any:
        return vote(lambda: work() // 2 if flag.exists() else work(), *args, **kwargs)

    serving.GroupPeers = lambda group, _: peers(group, {group.rank(): tamper})
    serving.vote_among_ranks = falsified


def _run(output: Path, arguments: list[str], flag: Path) -> None:
    from torchbft.cli.main import main

    faulthandler.register(signal.SIGUSR1)
    os.chdir(output.parent)
    os.dup2(os.open(output, os.O_WRONLY | os.O_CREAT | os.O_TRUNC), 1)
    _cheat_while(flag)
    sys.exit(main(["serve", *arguments, "--port", "0", "--json"]))


class Servers:
    """Processes by name. Their log is in ``directory``."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.processes = directory, dict[str, Any]()
        self._context = multiprocessing.get_context("forkserver")
        self._context.set_forkserver_preload(PRELOADED)

    def start(self, name: str, *arguments: object) -> Any:
        job = self.directory / f"{name}.json", [*map(str, arguments)], self.cheat_flag(name)
        self.processes[name] = process = self._context.Process(target=_run, args=job)
        process.start()
        return process

    def cheat_flag(self, name: str) -> Path:
        return self.directory / f"{name}.cheats"

    def printed(self, name: str) -> dict[str, Any]:
        def read() -> Any:
            assert self.processes[name].is_alive()
            with suppress(OSError, ValueError):
                return json.loads((self.directory / f"{name}.json").read_text())

        return wait_for(read)

    def events(self, event: str, rank: int) -> list[dict[str, Any]]:
        lines = (self.directory / "serving.jsonl").read_text().split("\n")[:-1]
        return [e for e in map(json.loads, lines) if (e["event"], e.get("rank")) == (event, rank)]


@contextmanager
def servers(directory: Path) -> Iterator[Servers]:
    started = Servers(directory)
    try:
        yield started
    finally:
        for process in started.processes.values():
            process.kill()
            process.join()
