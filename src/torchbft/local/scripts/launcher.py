"""Start a script once for each member, log its output, and stop all of them if one fails."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from torchbft.local.fit import Footprint, fit_lines
from torchbft.local.scripts.member import (
    DIFFERENCE_ERRORS,
    FOOTPRINT_FILE,
    POSITION_FILE,
    ScriptOrder,
    ScriptResult,
    load_result,
    output_directory,
    read_published,
)
from torchbft.local.swarm import POLL_SECONDS, LocalRun, read_peer_phase, recipe_of
from torchbft.primitives.console import print_status, report_if_slow
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.machine import usable_cores
from torchbft.storage.lock import LOCK_NAME, MARKER_NAME, stop_lock_holder, visible_holder

STOP_SECONDS = 10.0
"""Time for an interrupted script to leave the run, before it is killed."""
DESERTED_SECONDS = 60.0
"""Time that the other scripts get once too many have left an unfinished run."""
DATASET_SECONDS = 1.0
"""Time that a script gets between joining and passing its dataset, after another has failed."""
MAX_LINE_BYTES = 64 * 1024
TAIL_LINES = 10
"""Of a hidden member that exits without a traceback, so many lines are printed."""
PROGRESS_SECONDS = 15.0


@dataclass(frozen=True)
class Script:
    """The user's command.

    Attributes:
        arguments: They may contain ``{name}``, ``{index}``, ``{run}``, ``{out}`` and ``{each}``.
        each: The value of ``{each}`` for every member.
        parts: Into how many parts the dataset is split, or 0.
        uses_stdout: Whether the members' output may go to stdout. Otherwise it goes to stderr.
        is_shown: Whether the first member's output is printed. Otherwise only its progress is.
        first_index: The ``{index}`` of the run's first member. A later one may run alone.
        measures_sites: Whether each member tunes its model afterwards, and gives ``SiteFacts``.
        stops_at_data: As in ``Rehearsal``.
    """

    path: Path
    arguments: Sequence[str] = ()
    each: Sequence[str] = ()
    parts: int = 0
    uses_stdout: bool = True
    is_shown: bool = True
    first_index: int = 0
    measures_sites: bool = False
    stops_at_data: bool = False

    @property
    def has_own_data(self) -> bool:
        """Whether the members' data may differ, judging by the command line."""
        marks = ("{each}", "{index}", "{name}")
        return bool(self.parts) or any(mark in word for word in self.arguments for mark in marks)

    def arguments_of(self, index: int, name: str, run_file: Path) -> list[str]:
        """Return one member's arguments. Other braces, as in JSON, stay as they are."""
        values = {"{name}": name, "{index}": str(index), "{run}": str(run_file)}
        values["{out}"] = str(output_directory(run_file, name))
        if self.each:
            values["{each}"] = self.each[index]
        pattern = "|".join(map(re.escape, values))
        return [re.sub(pattern, lambda found: values[found[0]], word) for word in self.arguments]


def member_environment(index: int, members: int, gpus: int) -> dict[str, str]:
    """Return an environment with a member's share of the cores, and one of the GPUs."""
    threads = max(usable_cores() // members, 1)
    environment = {"OMP_NUM_THREADS": str(threads), **os.environ, "PYTHONUNBUFFERED": "1"}
    environment.pop("TORCHBFT_LISTEN", None)
    if gpus:
        listed = environment.get("CUDA_VISIBLE_DEVICES")
        devices = listed.split(",") if listed else [str(number) for number in range(gpus)]
        environment["CUDA_VISIBLE_DEVICES"] = devices[index % gpus]
    return environment


class _RunningScript:
    """One member's process. It has its own session, so Ctrl-C reaches only the launcher."""

    def __init__(self, local: LocalRun, script: Script, name: PeerId, gpus: int) -> None:
        index = local.names.index(name)
        self.name = name
        self.folder = local.peer_directory(name)
        self.is_shown = script.is_shown and not index
        self._is_muted = not self.is_shown
        self.printed_at = time.monotonic()
        self.last_lines: deque[str] = deque(maxlen=TAIL_LINES)
        self._output = sys.stdout if script.uses_stdout else sys.stderr
        site = script.first_index + index
        part = (site, script.parts) if script.parts else None
        order = ScriptOrder(
            recipe_of(local), name, part, script.measures_sites, script.stops_at_data
        )
        python = [sys.executable, "-P", "-m", "torchbft.local.scripts.member"]
        run_file = local.plan.out / "run.toml"
        arguments = script.arguments_of(site, name, run_file)
        if any("{out}" in word for word in script.arguments):
            output_directory(run_file, name).mkdir(parents=True, exist_ok=True)
        self.process = subprocess.Popen(
            [*python, msgspec.json.encode(order), script.path.absolute(), *arguments],
            env=member_environment(index, len(local.names), gpus),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        self._reader = threading.Thread(target=self._copy_output, daemon=True)
        self._reader.start()

    def _copy_output(self) -> None:
        assert self.process.stdout is not None, "it is a pipe"
        with self.process.stdout as pipe, (self.folder / "trainer.log").open("ab", 0) as log:
            while line := pipe.readline(MAX_LINE_BYTES):
                with suppress(OSError):  # the script would block if nobody read on
                    log.write(line)
                    # A progress bar redraws its line, of which only the last state is shown.
                    text = line.decode(errors="replace").rstrip().rpartition("\r")[2]
                    text = text.replace("\x1b[A", "")
                    if text:
                        self.last_lines.append(text)
                    if text and not self._is_muted:
                        self._output.write(f"[{self.name}] {text}\n")
                        self._output.flush()
                        self.printed_at = time.monotonic()

    def result(self) -> ScriptResult:
        return load_result(self.folder)

    def interrupt(self) -> None:
        if self.process.poll() is None:
            self._is_muted = True
            self.process.send_signal(signal.SIGINT)

    def close(self, deadline: float) -> None:
        """End the script, its DataLoader's workers and its node."""
        with suppress(subprocess.TimeoutExpired, KeyboardInterrupt):
            self.process.wait(max(deadline - time.monotonic(), 0))
        with suppress(OSError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
        self._reader.join(STOP_SECONDS)
        for lock in (LOCK_NAME, MARKER_NAME):
            if pid := visible_holder(self.folder, lock):
                stop_lock_holder(self.folder, pid, lock)


def run_script(local: LocalRun, script: Script) -> list[ScriptResult]:
    """Run the script as every member, until all have exited.

    Raises:
        ConfigError: A script has failed, or never joined. Its traceback has been printed.
    """
    import torch

    members: list[_RunningScript] = []
    gpus = torch.cuda.device_count()
    try:
        for name in local.names:
            started = _RunningScript(local, script, name, gpus)
            members.append(started)
        failed = _wait(local, members, gpus)
        if failed and (error := failed.result().option_error) and error.code in DIFFERENCE_ERRORS:
            _wait_until_described(members)
    finally:
        for member in members:
            member.interrupt()
        deadline = time.monotonic() + STOP_SECONDS
        for member in members:
            member.close(deadline)
    if failed is not None:
        raise _failure(failed, script)
    return [member.result() for member in members]


def _wait(local: LocalRun, members: Sequence[_RunningScript], gpus: int) -> _RunningScript | None:
    """Return the first member that fails, or None once the scripts are done."""
    deadline = float("inf")
    first = members[0]
    is_forecast = not first.is_shown
    while time.monotonic() < deadline:
        if not is_forecast and (model := read_published(first.folder / FOOTPRINT_FILE, Footprint)):
            is_forecast = True
            for line in fit_lines(local.run, model, local.plan.out, gpus):
                print_status(line)
        if time.monotonic() > first.printed_at + PROGRESS_SECONDS:
            first.printed_at = time.monotonic()
            print_status(_progress(first.folder))
        ended = [member for member in members if member.process.poll() is not None]
        for member in ended:
            if member.process.returncode or not member.result().has_joined:
                return member
        if len(ended) == len(members):
            break
        deserters = sum(read_peer_phase(local, member.name) != "finished" for member in ended)
        if deserters > local.run.contributor_faults.f:
            deadline = min(deadline, time.monotonic() + DESERTED_SECONDS)
        time.sleep(POLL_SECONDS)
    return None


def _wait_until_described(members: Sequence[_RunningScript]) -> None:
    """Let every script join and pass its dataset, so that all differences can be shown."""
    deadline = time.monotonic() + DESERTED_SECONDS
    with report_if_slow("waiting for the other members to join"):
        for member in members:
            while member.process.poll() is None and time.monotonic() < deadline:
                if (member.folder / "status.json").exists():
                    break
                time.sleep(POLL_SECONDS)
    time.sleep(DATASET_SECONDS)


def _progress(directory: Path) -> str:
    if position := read_published(directory / POSITION_FILE, str):
        return f"still running: {position}"
    return f"waiting for the script to join; its output is in {directory / 'trainer.log'}"


def _failure(member: _RunningScript, script: Script) -> ConfigError:
    result = member.result()
    if (error := result.option_error) is not None:
        return ConfigError(error.what, code=error.code, where=error.where, hint=error.hint)
    code = member.process.returncode
    where = str(script.path)
    if not code:
        hint = "see docs/tutorials/your-own-model.md for the lines to add"
        what = "it ended without torchbft.join or a SwarmCallback"
        return ConfigError(what, code="script-failed", where=where, hint=hint)
    for line in result.crash.splitlines() or (() if member.is_shown else member.last_lines):
        print_status(f"[{member.name}] {line}")
    how = f"exited with code {code}" if code > 0 else f"died of signal {-code}"
    hint = f"its earlier output is in {member.folder / 'trainer.log'}"
    if code == -signal.SIGKILL:
        hint = "the machine may have too little memory for all members; try a smaller model"
    what = f"{member.name} {how}, so all members were stopped"
    return ConfigError(what, code="script-failed", where=where, hint=hint)
