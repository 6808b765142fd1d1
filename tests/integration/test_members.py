"""Members that run ``torchbft join`` themselves: starting late, leaving and rejoining."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from checks import wait_until
from torchbft.cli.main import main
from torchbft.net.ports import free_ports
from torchbft.primitives import telemetry
from torchbft.primitives.runspec import load_run
from torchbft.storage.lock import MARKER_NAME, lock_holder
from torchbft.verify.run import verify
from warm_python import warm_python

SECONDS = 180.0
"""Time limit of any wait. On an idle machine, none takes more than ten seconds."""
NAMES = ("bank-a", "bank-b", "clinic-c", "clinic-d")
ROUNDS = 14
PROGRAM = "import sys; from torchbft.cli.main import main; sys.exit(main())"

pytestmark = [pytest.mark.slow, pytest.mark.integration, pytest.mark.xdist_group("swarms")]


def torchbft(*arguments: object) -> int:
    return int(main([str(argument) for argument in arguments]))


class Members:
    """One directory per member, as on separate machines. ``close`` kills their processes."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.processes: list[subprocess.Popen[str]] = []

    def run_file(self, name: str) -> Path:
        return self.directory / name / "run.toml"

    def peer(self, name: str) -> Path:
        return self.directory / name / "peers" / name

    def admit_all(self) -> None:
        """Create a run file that lists all members and that all have signed."""
        first = self.run_file(NAMES[0])
        for name, port in zip(NAMES, free_ports(len(NAMES)), strict=True):
            own = self.run_file(name)
            own.parent.mkdir()
            options: list[object] = ["--name", name, "--port", port]
            if own == first:
                options += ["--task", "digits", "--rounds", ROUNDS, "--inner-steps", 5]
            else:
                own.write_bytes(first.read_bytes())
            assert torchbft("init", own, *options) == 0
            if own != first:
                request = own.parent / "me.request.toml"
                assert torchbft("request", own, "--out", request) == 0
                assert torchbft("admit", first, request) == 0
        copies = []
        for name in NAMES[1:]:
            self.run_file(name).write_bytes(first.read_bytes())
            assert torchbft("admit", self.run_file(name)) == 0
            copies.append(self.run_file(name))
        assert torchbft("admit", first, *copies) == 0
        for copy in copies:
            copy.write_bytes(first.read_bytes())
        load_run(first).check_signed()

    def join(self, name: str) -> subprocess.Popen[str]:
        stderr = (self.directory / f"{name}.stderr").open("a")
        process = subprocess.Popen(
            [*warm_python(), "-c", PROGRAM, "join", str(self.run_file(name)), "--json"],
            stdout=subprocess.PIPE,
            stderr=stderr,
            text=True,
        )
        stderr.close()
        self.processes.append(process)
        return process

    def stderr(self, name: str) -> str:
        """Return what a member's ``join`` has written to stderr."""
        path = self.directory / f"{name}.stderr"
        return path.read_text() if path.exists() else ""

    def rounds(self, name: str) -> int:
        records = telemetry.read_trace(self.peer(name) / "trace.jsonl")
        return len({r.round for r in records if isinstance(r, telemetry.RoundEnded)})

    def close(self) -> None:
        for process in self.processes:
            process.kill()
            process.communicate()
        for name in NAMES:
            pid = lock_holder(self.peer(name))
            if pid is not None:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)


@pytest.fixture
def members(tmp_path: Path) -> Iterator[Members]:
    members = Members(tmp_path)
    members.admit_all()
    yield members
    members.close()


def wait_for_result(process: subprocess.Popen[str]) -> tuple[int, dict[str, Any]]:
    out, _ = process.communicate(timeout=SECONDS)
    return process.returncode, dict(json.loads(out))


def test_a_quorum_trains_and_a_member_rejoins_with_the_same_model(
    members: Members, capsys: pytest.CaptureFixture[str]
) -> None:
    first = members.join("bank-a")
    alone = "waiting for 2 more of quorum 3: bank-b, clinic-c, clinic-d"
    wait_until(
        lambda: alone in members.stderr("bank-a"), "the first member does not report who is missing"
    )
    second = members.join("bank-b")
    two = "waiting for 1 more of quorum 3: clinic-c, clinic-d"
    wait_until(lambda: two in members.stderr("bank-b"), "the second does not report who is missing")
    third = members.join("clinic-c")  # completes the quorum; clinic-d never joins
    wait_until(lambda: members.rounds("clinic-c") >= 1, "no round with three of four")

    capsys.readouterr()
    assert torchbft("leave", members.run_file("clinic-c"), "--json") == 0
    assert json.loads(capsys.readouterr().out) == {
        "name": "clinic-c",
        "stopped": True,
        "gave_up_seat": False,
    }
    code, left = wait_for_result(third)
    assert (code, left["status"]) == (130, "stopped"), members.stderr("clinic-c")
    peer = members.peer("clinic-c")
    wait_until(lambda: lock_holder(peer, MARKER_NAME) is None, "the stopped node does not exit")
    assert torchbft("leave", members.run_file("clinic-c")) == 2, "it has left already"
    assert "[node-not-running]" in capsys.readouterr().err

    rejoined = members.join("clinic-c")
    results = [wait_for_result(process) for process in (first, second, rejoined)]
    stderr = [members.stderr(name) for name in NAMES[:3]]
    assert [(code, result["status"]) for code, result in results] == [(0, "finished")] * 3, stderr
    assert len({result["root"] for _, result in results}) == 1
    for name in NAMES[:3]:
        verdict = verify(members.directory / name)
        assert verdict.ok, verdict.problems
        assert verdict.convicted == ()
        assert len(verdict.rounds) == ROUNDS
    errors = [line for text in stderr for line in text.splitlines() if "error" in line]
    assert [line.split()[-1] for line in errors] == ["[node-stopped]"]


def test_one_member_moves_and_the_other_is_replaced(tmp_path: Path) -> None:
    """The commands, with real processes. ``move_and_replace`` has four members in one process."""
    members, (a, lost) = Members(tmp_path), NAMES[:2]
    run_file, ports = members.run_file(a), free_ports(4)
    options = "--task", "digits", "--rounds", 2, "--inner-steps", 2, "--no-screening"
    assert torchbft("init", run_file, "--name", a, "--port", ports[0], *options) == 0
    run_file.write_text(run_file.read_text().replace("first_round = 60.0", "first_round = 5.0"))
    assert torchbft("init", run_file, "--name", lost, "--port", ports[1], "--no-vote") == 0
    assert torchbft("request", run_file, "--name", lost) == 0
    assert torchbft("admit", run_file, run_file.with_name(f"{lost}.request.toml"), "--name", a) == 0
    assert torchbft("admit", run_file, "--name", lost) == 0
    shutil.rmtree(run_file.parent / "peers" / lost)

    successor = members.run_file(lost)
    successor.parent.mkdir()
    shutil.copy(run_file, successor)
    assert torchbft("members", run_file, "move", a, "--port", ports[2]) == 0
    assert torchbft("members", successor, "replace", lost, "--port", ports[3]) == 0
    assert (
        torchbft("members", run_file, "replace", successor.with_name(f"{lost}.request.toml")) == 0
    )
    try:
        results = [wait_for_result(process) for process in [members.join(a), members.join(lost)]]
    finally:
        members.close()
    assert [(code, result["status"]) for code, result in results] == [(0, "finished")] * 2
    assert f"{a} is now at 127.0.0.1:{ports[2]}" in (members.peer(lost) / "node.log").read_text()
    verdict = verify(successor.parent)
    assert verdict.ok, verdict.problems
