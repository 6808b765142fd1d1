"""Members that type a page's commands, each in a directory of its own."""

import os
import re
import shlex
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from torchbft.storage.lock import lock_holder
from warm_python import GPU_SAFE_MODULES, WITH_FRAMEWORKS, warm_python

ROOT = Path(__file__).resolve().parents[2]
SECONDS = 300.0


def blocks(page, language="console"):
    """Return the page's code blocks, with continued lines joined."""
    text = (ROOT / page).read_text("utf-8").replace("\\\n", "")
    return re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)


class Command:
    """A running command, whose prompts are answered with yes."""

    def __init__(self, line, folder, log, env, python):
        programs = {"torchbft": [*python, "-m", "torchbft.cli.main"], "python": python}
        program, *words = shlex.split(line, comments=True)
        self.line, self._log = line, log
        with log.open("w") as out:
            self.process = subprocess.Popen(
                [*programs.get(program, [program]), *words],
                cwd=folder, env=env, stdin=subprocess.PIPE, stdout=out, stderr=out, text=True,
            )  # fmt: skip
        with suppress(BrokenPipeError), self.process.stdin:  # it may have ended already
            self.process.stdin.write("y\n")

    @property
    def output(self):
        return self._log.read_text()

    def wait_for(self, pattern, count=1):
        """Wait until the output has so many matches, and return them."""
        end = time.monotonic() + SECONDS
        while True:
            has_ended = self.process.poll() is not None
            if len(found := re.findall(pattern, self.output)) >= count:
                return found
            assert not has_ended, f"{self.line}\n{self.output}"
            assert time.monotonic() < end, f"{self.line}\n{self.output}"
            time.sleep(0.2)

    def tokens(self, count):
        return self.wait_for(r"(?m)^(tbft1\w+)\n", count)

    def finish(self):
        """Wait for the command to succeed, and return its output."""
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(SECONDS)
        assert self.process.returncode == 0, f"{self.line}\n{self.output}"
        return self.output


class Hosts:
    """The members' machines. With ``network``, each is in its own network namespace.

    ``gpu`` is the value of the ``stand_in`` fixture.
    """

    def __init__(self, root, names, network=None, gpu=None):
        self.root, self.names, self._network = root, list(names), network
        self.env = {**os.environ, "PYTHONUNBUFFERED": "1", **(gpu or {})}
        self._python = warm_python(GPU_SAFE_MODULES, gpu) if gpu else warm_python(WITH_FRAMEWORKS)
        self.own_env = {}
        self._commands = []
        for name in names:
            (root / name).mkdir()

    def __enter__(self):
        return self

    def __exit__(self, *exception):
        for command in self._commands:
            command.process.kill()
            command.process.wait()
        for home in self.root.glob("*/peers/*"):
            if (pid := lock_holder(home)) is not None:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)

    def start(self, name, line):
        def start():
            if self._network is not None:
                self._network.enter(self.names.index(name))
            log = self.root / f"{len(self._commands):02}-{name}.out"
            env = self.env | self.own_env.get(name, {})
            return Command(line, self.root / name, log, env, self._python)

        with ThreadPoolExecutor(1) as thread:  # only this thread enters the namespace
            self._commands.append(thread.submit(start).result())
        return self._commands[-1]

    def run(self, name, block):
        """Run a block's commands one after another, and return their outputs."""
        return [self.start(name, line).finish() for line in block.splitlines()]
