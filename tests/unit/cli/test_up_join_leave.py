"""``join``, ``leave``, ``void`` and ``up``, with stand-ins for the peer processes."""

from __future__ import annotations

import hashlib
import os
import signal
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import torch
from safetensors.torch import save_file

from checks import raises
from torchbft.cli import join as join_command
from torchbft.cli import up as up_command
from torchbft.cli import void as void_command
from torchbft.local import swarm as local
from torchbft.local.swarm import SwarmPlan
from torchbft.net.ports import free_ports
from torchbft.node.admin import pop_void_request
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import Task, dump_run, load_run
from torchbft.primitives.telemetry import VOTED_OUT, Evaluated, Notice, RoundEnded, TraceWriter
from torchbft.pytorch.links.base import RunOver
from torchbft.pytorch.solo import SoloNode, local_run
from torchbft.pytorch.tasks import get_task
from torchbft.storage import lock as locks
from torchbft.storage.lock import DirectoryLock
from torchbft.storage.peer_keys import PeerKeys

Torchbft = Callable[..., Any]
Members = Callable[[int], list[Path]]

TASK = """
import torch
from torch import nn
from torch.utils.data import TensorDataset
from torchbft import Task

class Tiny(Task):
    classes = 2
    train_set = TensorDataset(torch.arange(48.0).reshape(24, 2) / 48, torch.arange(24) % 2)
    def build_model(self): return nn.Linear(2, 2)
    def build_optimizer(self, model): return torch.optim.SGD(model.parameters(), lr=0.1)
    def loss(self, model, batch, rng): return nn.functional.cross_entropy(model(batch[0]), batch[1])
    def evaluate(self, model): return 0.5, 0.75
"""


def assert_rejected(ran: Any, code: str, *values: object) -> None:
    """Assert a usage error that consists of exactly one error line and one hint."""
    ran.assert_error(code, *values)
    assert [line.split(":")[0] for line in ran.err.splitlines()] == ["error", "hint"], ran.err


@pytest.fixture
def task(tmp_path: Path) -> str:
    file = tmp_path / "task.py"
    file.write_text(TASK)
    return f"{file}:Tiny"


def free_port() -> int:
    """Return a free port, since tests that run in parallel cannot share the default one."""
    return free_ports(1)[0]


@pytest.fixture
def solo(torchbft: Torchbft, task: str, tmp_path: Path) -> Callable[..., Path]:
    """``solo()`` creates a run of the task with the single member lab-0, and returns its file."""

    def make(*options: object) -> Path:
        file = tmp_path / "solo" / "run.toml"
        ran = torchbft(
            "init", file, "--name", "lab-0", "--task", task, "--rounds", 2, "--inner-steps", 2,
            "--port", free_port(), *options,
        )  # fmt: skip
        assert ran.code == 0
        return file

    return make


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Give ``join`` an in-process node. Returns the arguments of each connection."""
    calls: list[Any] = []

    def connect(run_file: Path, directory: Path, listen: str, head: str, metrics: int) -> SoloNode:
        calls.append((run_file, directory, listen))
        return SoloNode(load_run(run_file))

    monkeypatch.setattr("torchbft.pytorch.links.connect.connect", connect)
    return calls


# join


def test_join_trains_to_the_end_and_prints_the_root(
    torchbft: Torchbft, solo: Callable[..., Path], task: str, node: list[Any]
) -> None:
    file = solo()
    address = f"[::]:{free_port()}"
    ran = torchbft("join", file, "--task", task, "--listen", address, "--json")
    assert ran.code == 0
    assert node == [(file, file.parent / "peers" / "lab-0", address)]
    assert (ran.data["name"], ran.data["status"], ran.data["reason"]) == ("lab-0", "finished", "")
    assert len(bytes.fromhex(ran.data["root"])) == 32
    assert ran.data["root"] != load_run(file).task.start_root, "it trained"
    assert "joining run as lab-0" in ran.err
    again = torchbft("join", file, "--task", task)
    assert again.out == f"finished; model root {ran.data['root'][:16]}…\n", "the same model again"


@pytest.mark.parametrize(
    ("status", "reason", "cause", "code"),
    [
        ("halted", "no quorum", "", 3),
        ("halted", "the disk is full", "storage", 4),
        ("stopped", "the node has exited", "node-exited", 1),
        ("stopped", "received SIGTERM", "", 130),
        ("stopped", VOTED_OUT, "", 3),
    ],
)
def test_join_prints_its_result_and_fails_if_the_run_does_not_finish(
    status: Any,
    reason: str,
    cause: str,
    code: int,
    torchbft: Torchbft,
    solo: Callable[..., Path],
    task: str,
    node: list[Any],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    file = solo()
    monkeypatch.setattr(
        SoloNode,
        "next_round",
        lambda link: RunOver(status, reason, link.swarm._rounds.state, cause),
    )
    ran = torchbft("join", file, "--task", task, "--json")
    assert ran.code == code
    root = load_run(file).task.start_root
    assert ran.data == {"name": "lab-0", "status": status, "reason": reason, "root": root}


def test_join_rejects_a_non_member(
    torchbft: Torchbft, solo: Callable[..., Path], task: str, node: list[Any]
) -> None:
    ran = torchbft("join", solo(), "--task", task, "--name", "eve")
    assert_rejected(ran, "unknown-member", "'eve'", "torchbft request")
    assert node == []


@pytest.mark.parametrize("key", ["identity", "voting"])
def test_join_starts_nothing_if_a_key_is_missing(
    torchbft: Torchbft, solo: Callable[..., Path], task: str, node: list[Any], key: str
) -> None:
    file = solo()
    (file.parent / "peers" / "lab-0" / f"{key}.key").unlink()
    ran = torchbft("join", file, "--task", task, "--name", "lab-0")
    assert_rejected(ran, "key-unreadable", f"{key}.key", "torchbft init")
    assert node == []


def test_join_needs_exactly_one_members_keys(torchbft: Torchbft, solo: Callable[..., Path]) -> None:
    file = solo()
    torchbft("init", file, "--name", "lab-1")
    assert_rejected(torchbft("join", file), "ambiguous-member", "lab-0, lab-1", "--name")
    elsewhere = file.parent.parent / "copy" / "run.toml"
    elsewhere.parent.mkdir()
    elsewhere.write_bytes(file.read_bytes())
    assert_rejected(torchbft("join", elsewhere), "no-keys", "torchbft init")


def test_a_modified_task_is_rejected_before_it_is_executed(
    torchbft: Torchbft, solo: Callable[..., Path], node: list[Any], tmp_path: Path
) -> None:
    other, marker = tmp_path / "other.py", tmp_path / "it-ran"
    other.write_text(f"open({str(marker)!r}, 'w')\n{TASK}")
    assert_rejected(
        torchbft("join", solo(), "--task", f"{other}:Tiny"), "task-digest-mismatch", other
    )
    assert node == []
    assert not marker.exists()


def set_task(file: Path, name: str, digest: str) -> None:
    """Set the task in a run file and sign it again."""
    run = load_run(file)
    run = msgspec.structs.replace(run, task=Task(name=name, digest=digest))
    keys = PeerKeys.load(file.parent / "peers" / "lab-0")
    file.write_text(dump_run(run.signed("lab-0", keys.identity)))


@pytest.mark.parametrize("with_digest", [False, True])
def test_a_run_file_does_not_choose_which_local_file_is_run(
    torchbft: Torchbft, solo: Callable[..., Path], node: list[Any], tmp_path: Path,
    with_digest: bool,
) -> None:  # fmt: skip
    file, marker = solo(), tmp_path / "it-ran"
    found = tmp_path / "found.py"
    found.write_text(f"open({str(marker)!r}, 'w')\n{TASK}")
    digest = hashlib.sha256(found.read_bytes()).hexdigest() if with_digest else ""
    set_task(file, f"{found}:Tiny", digest)
    assert_rejected(torchbft("join", file), "task-required", found, "--task file.py:Tiny")
    assert not marker.exists()
    set_task(file, "Tiny", digest)
    assert_rejected(
        torchbft("join", file), "task-required", "'Tiny'", f"{digest[:16]}", "--task file.py:Tiny"
    )
    set_task(file, "", "")
    assert_rejected(torchbft("join", file), "task-required", "torchbft.join")
    assert node == []
    set_task(file, "", digest)
    assert torchbft("join", file, "--task", f"{found}:Tiny").code == 0
    assert marker.exists(), "a file that the user names is executed"


def test_a_missing_task_class_is_reported_with_the_available_ones(
    torchbft: Torchbft, solo: Callable[..., Path], task: str, node: list[Any]
) -> None:
    ran = torchbft("join", solo(), "--task", task.replace("Tiny", "Tyni"))
    assert_rejected(ran, "unknown-task", "'Tyni'", "Tiny")
    assert node == []


def test_a_busy_port_or_directory_is_reported_before_the_task_loads(
    torchbft: Torchbft, solo: Callable[..., Path], node: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    file = solo()

    def load(*given: object) -> None:
        raise AssertionError("the task was loaded first")

    monkeypatch.setattr("torchbft.pytorch.task.load_task", load)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        ran = torchbft("join", file, "--task", "x.py:X", "--listen", f"127.0.0.1:{port}")
        assert_rejected(ran, "port-in-use", f"127.0.0.1:{port}", "--listen")
    with DirectoryLock(file.parent / "peers" / "lab-0"):
        ran = torchbft("join", file, "--task", "x.py:X")
    ran.assert_error("directory-locked", os.getpid(), exit_code=4)
    assert node == []


def test_an_edited_or_missing_run_file_is_rejected(
    torchbft: Torchbft, solo: Callable[..., Path], task: str, node: list[Any], tmp_path: Path
) -> None:
    file = solo()
    file.write_text(file.read_text().replace("rounds = 2", "rounds = 3"))
    assert_rejected(torchbft("join", file, "--task", task), "not-signed", "torchbft admit")
    assert_rejected(
        torchbft("join", tmp_path / "none.toml"), "run-file-unreadable", "pass its path"
    )
    assert node == []


def test_a_missing_task_file_is_rejected(
    torchbft: Torchbft, solo: Callable[..., Path], node: list[Any]
) -> None:
    ran = torchbft("join", solo(), "--task", "nowhere.py:Tiny")
    ran.assert_error("bad-task-file", "nowhere.py")
    assert node == []


@pytest.fixture
def shard(tmp_path: Path) -> Path:
    path = tmp_path / "mine.safetensors"
    save_file({"x": torch.ones(8, 2), "y": torch.arange(8) % 2}, path)
    return path


def test_data_is_rejected_in_a_run_with_shared_data(
    torchbft: Torchbft, solo: Callable[..., Path], task: str, node: list[Any], shard: Path
) -> None:
    ran = torchbft("join", solo(), "--task", task, "--data", shard)
    assert_rejected(ran, "data-mode-mismatch", "--data", "'assigned'")
    assert node == []


def test_private_data_must_be_given_and_is_trained_on(
    torchbft: Torchbft, solo: Callable[..., Path], task: str, node: list[Any], shard: Path
) -> None:
    file = solo("--private")
    assert_rejected(
        torchbft("join", file, "--task", task), "data-mode-mismatch", "--data", "'private'"
    )
    assert node == []
    ran = torchbft("join", file, "--task", task, "--data", shard, "--json")
    assert (ran.code, ran.data["status"]) == (0, "finished")


def test_a_shard_holds_the_samples_as_they_were_saved(shard: Path) -> None:
    samples = join_command._load_shard(shard)
    assert len(samples) == 8
    x, y = samples[3]
    assert torch.equal(x, torch.ones(2))
    assert int(y) == 1


@pytest.mark.parametrize(
    "tensors",
    [None, {"x": torch.ones(3)}, {"x": torch.ones(3), "y": torch.ones(2)}, b"", b"\xff" * 40],
    ids=["no file", "no labels", "not as many labels", "empty", "garbage"],
)
def test_an_invalid_shard_file_is_rejected(tmp_path: Path, tensors: Any) -> None:
    path = tmp_path / "bad.safetensors"
    if isinstance(tensors, bytes):
        path.write_bytes(tensors)
    elif tensors is not None:
        save_file(tensors, path)
    with raises(ConfigError, "invalid-shard") as error:
        join_command._load_shard(path)
    assert "x and y" in error.value.hint
    assert error.value.where == str(path)


def test_join_shows_only_progress_since_it_started(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    directory = tmp_path / "peers" / "lab-0"
    directory.mkdir(parents=True)
    writer = TraceWriter(directory / "trace.jsonl")
    before, waits = Notice(at=1.0, text="from last time"), Notice(at=2.0, text="waiting for lab-1")

    def ended(number: int) -> RoundEnded:
        return RoundEnded(at=2.0, round=number, void=False, accepted=("lab-0",), root="aa" * 32)

    for record in (before, ended(0)):
        writer.write(record)
    with join_command._live_progress(tmp_path, local_run(training={"rounds": 9}), "lab-0"):
        for record in (waits, ended(1), Evaluated(at=3.0, round=1, loss=0.5), waits):
            writer.write(record)
    printed = capsys.readouterr().err.splitlines()
    assert printed[0] == "waiting for lab-1"
    assert [line[:20] for line in printed if "round" in line] == ["round 1 (2/9)  count"]
    assert "loss 0.5000" in printed[-1]
    assert "from last time" not in printed


# leave


@pytest.fixture
def lock(solo: Callable[..., Path]) -> Iterator[DirectoryLock]:
    """Hold lab-0's directory lock in this process, as its running node would."""
    held = DirectoryLock(solo().parent / "peers" / "lab-0")
    yield held
    held.release()


@pytest.fixture
def run_file(tmp_path: Path) -> Path:
    return tmp_path / "solo" / "run.toml"


@pytest.fixture
def signals(monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, int]]:
    """Record signals instead of sending them."""
    sent: list[tuple[int, int]] = []
    monkeypatch.setattr(os, "kill", lambda pid, number: sent.append((pid, number)))
    return sent


class VirtualClock:
    """A clock that advances only in ``sleep``, and calls ``then`` from time ``at`` on."""

    def __init__(self, at: float = 0.0, then: Callable[[], object] = lambda: None) -> None:
        self.now, self._at, self._then = 0.0, at, then

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds
        if self.now >= self._at:
            self._then()


def test_leave_fails_if_no_node_is_running(
    torchbft: Torchbft, solo: Callable[..., Path], signals: list[tuple[int, int]]
) -> None:
    assert_rejected(torchbft("leave", solo()), "node-not-running", "lab-0", "torchbft status")
    assert signals == []


def test_the_pid_of_a_dead_node_is_never_signalled(
    torchbft: Torchbft, solo: Callable[..., Path], signals: list[tuple[int, int]]
) -> None:
    file = solo()
    (file.parent / "peers" / "lab-0" / "lock").write_text("1\n")
    assert_rejected(torchbft("leave", file), "node-not-running", "lab-0")
    assert signals == []


def test_leave_signals_the_node_and_waits_for_it(
    torchbft: Torchbft,
    lock: DirectoryLock,
    run_file: Path,
    signals: list[tuple[int, int]],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = VirtualClock(3.0, lock.release)
    monkeypatch.setattr(locks, "time", clock)
    ran = torchbft("leave", run_file, "--json")
    assert ran.code == 0
    assert ran.data == {"name": "lab-0", "stopped": True, "gave_up_seat": False}
    assert signals == [(os.getpid(), signal.SIGTERM)]
    assert f"process {os.getpid()}" in ran.err
    assert clock.now == pytest.approx(3.0, abs=0.2)


def test_leave_fails_if_the_node_does_not_stop(
    torchbft: Torchbft,
    lock: DirectoryLock,
    run_file: Path,
    signals: list[tuple[int, int]],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = VirtualClock()
    monkeypatch.setattr(locks, "time", clock)
    ran = torchbft("leave", run_file)
    assert (ran.code, ran.out) == (1, "still running\n")
    assert clock.now == pytest.approx(locks.LEAVE_SECONDS, abs=0.2)
    assert len(signals) == 1


def test_leave_succeeds_if_the_node_exits_just_before_the_signal(
    torchbft: Torchbft, lock: DirectoryLock, run_file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def kill(pid: int, number: int) -> None:
        lock.release()
        raise ProcessLookupError

    monkeypatch.setattr(os, "kill", kill)
    ran = torchbft("leave", run_file)
    assert (ran.code, ran.out) == (0, "stopped\n")


# void


def test_void_signals_the_node_and_reports_whether_it_responded(
    torchbft: Torchbft, lock: DirectoryLock, run_file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory, expected = run_file.parent / "peers" / "lab-0", []

    def looks(pid, number):
        expected.append((pid, number, pop_void_request(directory)))

    monkeypatch.setattr("os.kill", looks)
    ran = torchbft("void", run_file, "--reason", "two versions", "--json")
    assert (ran.code, ran.data) == (0, {"name": "lab-0", "asked": True})
    assert expected == [(os.getpid(), signal.SIGURG, "two versions")]
    monkeypatch.setattr("os.kill", lambda *given: None)
    monkeypatch.setattr(void_command, "time", VirtualClock())
    ran = torchbft("void", run_file)
    assert ran.code == 1
    assert ran.out.startswith("no response")
    assert pop_void_request(directory) is None, "the request is withdrawn"


def test_void_fails_if_no_node_is_running(torchbft: Torchbft, solo: Callable[..., Path]) -> None:
    assert_rejected(torchbft("void", solo()), "node-not-running", "lab-0", "torchbft status")


# up

RESULT = {
    "status": "finished",
    "rounds_counted": 5,
    "honest_roots_equal": True,
    "ledger_verified": True,
    "finalized_wrong": False,
    "accuracy": 91.5,
}


class FakeSupervisor:
    """Records calls to ``start`` and ``stop``."""

    def __init__(self) -> None:
        self.did: list[str] = []

    def start(self) -> None:
        self.did.append("start")

    def stop(self) -> None:
        self.did.append("stop")


@pytest.fixture
def staged(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> SimpleNamespace:
    """Run ``up`` without processes. ``ends`` replaces the wait, and ``result`` the assessment."""
    stage = SimpleNamespace(
        plans=[], running=FakeSupervisor(), ends=lambda: "finished", result=RESULT
    )
    stage.judged = []

    def create(plan: SwarmPlan) -> Any:
        stage.plans.append(plan)
        plan.out.mkdir(parents=True, exist_ok=True)
        return SimpleNamespace(
            names=plan.names, plan=plan, run=local_run(1), task=get_task("digits")
        )

    def assess_run(
        local: Any, facts: Any, attackers: Any, status: str, references: Any, verdict: Any
    ) -> Any:
        assert not verdict.ok, "the directory has no run"
        stage.judged.append((attackers, status, references))
        return {**facts, **stage.result, "status": status}

    monkeypatch.setattr(up_command, "create_local_run", create)
    monkeypatch.setattr(local, "build_supervisor", lambda local: stage.running)
    monkeypatch.setattr(local, "wait_for_peers", lambda *args, **options: stage.ends())
    monkeypatch.setattr(up_command, "assess_run", assess_run)
    return stage


def test_up_runs_and_assesses_the_plan_from_its_options(
    torchbft: Torchbft, staged: SimpleNamespace, tmp_path: Path
) -> None:
    ran = torchbft(
        "up", "--task", "kjv", "--peers", 5, "--rounds", 3, "--inner-steps", 2, "--seed", 4,
        "--rule", "median", "--codec", "int8", "--voters", 4, "--out", tmp_path / "x", "--json",
    )  # fmt: skip
    assert ran.code == 0
    assert staged.plans == [
        SwarmPlan(out=tmp_path / "x", task="kjv", peers=5, seed=4, rounds=3, inner_steps=2,
             rule="median", codec="int8", voters=4)
    ]  # fmt: skip
    assert staged.running.did == ["start", "stop"]
    assert staged.judged == [((), "finished", None)]
    assert (ran.data["status"], ran.data["peers"], ran.data["seed"]) == ("finished", 5, 4)


def test_up_prints_the_outcome_and_the_next_step(
    torchbft: Torchbft, staged: SimpleNamespace, tmp_path: Path
) -> None:
    printed = torchbft("up", "--out", tmp_path / "x").out
    assert printed == (
        "finished: 5 rounds, same model on all members: yes, accuracy 91.5 %\n"
        f"next: torchbft report {tmp_path / 'x'}\n"
    )
    staged.result = {**RESULT, "accuracy": None, "honest_roots_equal": False}
    ran = torchbft("up", "--out", tmp_path / "x")
    assert "on all members: NO\n" in ran.out
    assert ran.code == 1


@pytest.mark.parametrize("status", ["halted", "timed out"])
def test_up_exits_with_3_if_the_run_halts_or_times_out(
    torchbft: Torchbft, staged: SimpleNamespace, tmp_path: Path, status: str
) -> None:
    staged.ends = lambda: status
    assert torchbft("up", "--out", tmp_path / "x").code == 3


def test_up_prints_the_last_trainer_log_line_after_a_halt(
    torchbft: Torchbft, staged: SimpleNamespace, tmp_path: Path
) -> None:
    for name, text in (("peer-1", ""), ("peer-2", "Traceback\nValueError: no\x1b such row\n")):
        (tmp_path / "x" / "peers" / name).mkdir(parents=True)
        (tmp_path / "x" / "peers" / name / "trainer.log").write_text(text)
    expected = "peer-2/trainer.log ends with: ValueError: no\ufffd such row\n"
    assert expected not in torchbft("up", "--out", tmp_path / "x").err
    staged.ends = lambda: "halted"
    assert torchbft("up", "--out", tmp_path / "x").err.endswith(expected)


def test_ctrl_c_stops_the_peers_and_prints_the_outcome(
    torchbft: Torchbft, staged: SimpleNamespace, tmp_path: Path
) -> None:
    def interrupted() -> str:
        raise KeyboardInterrupt

    staged.ends = interrupted
    ran = torchbft("up", "--out", tmp_path / "x")
    assert staged.running.did == ["start", "stop"]
    assert "stopping the members" in ran.err
    assert ran.out.startswith("stopped: 5 rounds")
    assert ran.code == 3


def test_an_internal_error_stops_the_peers(
    torchbft: Torchbft, staged: SimpleNamespace, tmp_path: Path
) -> None:
    def fails() -> str:
        raise ZeroDivisionError

    staged.ends = fails
    assert torchbft("up", "--out", tmp_path / "x").code == 70
    assert staged.running.did == ["start", "stop"]


@pytest.mark.parametrize(
    ("arguments", "code", "value"),
    [
        (("--peers", 0), "usage", "--peers"),
        (("--peers", 65), "usage", "--peers"),
        (("--rounds", 0), "usage", "--rounds"),
        (("--inner-steps", 0), "usage", "--inner-steps"),
        (("--seed", -1), "usage", "--seed"),
        (("--peers", "four"), "usage", "--peers"),
        (("--bogus",), "usage", "--bogus"),
        (("--task", "no-such-task"), "unknown-task", "no-such-task"),
        (("--rule", "average"), "unknown-rule", "average"),
        (("--codec", "float8"), "unknown-codec", "float8"),
        (("--voters", 9), "too-many-voters", "9"),
        (("--rule", "mean"), "rule-precondition", "mean"),
    ],
)
def test_up_rejects_invalid_options_and_writes_nothing(
    torchbft: Torchbft,
    task: str,
    tmp_path: Path,
    arguments: tuple[object, ...],
    code: str,
    value: str,
) -> None:
    directory = tmp_path / "x"
    given = ("--task", task, "--out", directory, *arguments)
    assert_rejected(torchbft("up", *given), code, value)
    assert not directory.exists()


def test_join_rejects_a_busy_metrics_port(
    torchbft: Torchbft, solo: Callable[..., Path], task: str, node: list[Any]
) -> None:
    file = solo()
    with socket.create_server(("127.0.0.1", free_port())) as taken:
        port = taken.getsockname()[1]
        assert_rejected(
            torchbft("join", file, "--task", task, "--metrics", port), "port-in-use", port
        )
    assert node == []


@pytest.mark.parametrize(
    ("right", "wrong", "code", "expected"),
    [
        (
            "def build_model(self):",
            "def build_model(self)",
            "user-code",
            "task.py:10: SyntaxError: expected",
        ),
        (
            "import torch\n",
            "import torch, pandass\n",
            "user-code",
            "task.py:2: ModuleNotFoundError: No module",
        ),
        ("def evaluate", "def evalute", "incomplete-task", "lacks evaluate"),
        (
            "train_set =",
            "trainset =",
            "user-code",
            "task.py: AttributeError: 'Tiny' object has no attribute",
        ),
        (
            "nn.Linear(2, 2)",
            "nn.Linaer(2, 2)",
            "user-code",
            "task.py:10: AttributeError: module 'torch.nn'",
        ),
        ("nn.Linear(2, 2)", "nn.Linear(3, 2)", "user-code", "task.py:12: RuntimeError: "),
        ("return nn.functional.cross_entropy", "return max", "user-code", "task.py:12: "),
        (
            "model(batch[0]), batch[1])",
            "model(batch[0]), batch[1]).item()",
            "bad-task-result",
            "Tiny.loss",
        ),
        ("return 0.5, 0.75", "return 0.5", "bad-task-result", "Tiny.evaluate"),
    ],
)
def test_a_bug_in_a_task_file_is_reported_with_its_line(
    torchbft: Torchbft, task: str, tmp_path: Path, right: str, wrong: str, code: str, expected: str
) -> None:
    assert right in TASK
    (tmp_path / "task.py").write_text(TASK.replace(right, wrong, 1))
    assert_rejected(torchbft("up", "--task", task, "--out", tmp_path / "x"), code, expected)
    assert not (tmp_path / "x").exists()


def test_up_rejects_a_directory_that_has_a_run(torchbft: Torchbft, tmp_path: Path) -> None:
    (tmp_path / "run.toml").write_text("")
    assert_rejected(torchbft("up", "--out", tmp_path), "run-exists", "--out")


def test_join_rejects_a_run_file_with_too_few_signatures(
    torchbft: Torchbft, members: Members, task: str
) -> None:
    file = members(4)[0]
    unsigned = msgspec.structs.replace(load_run(file), signatures=load_run(file).signatures[:2])
    file.write_text(dump_run(unsigned))
    assert_rejected(torchbft("join", file, "--task", task), "not-signed", "2 of the 3")
