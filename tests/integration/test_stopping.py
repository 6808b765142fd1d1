"""How a real member ends when it is stopped while starting, or when its disk is full."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from checks import wait_until
from torchbft.cli.main import main
from torchbft.cli.output import ExitCode
from torchbft.net.ports import free_ports
from torchbft.node import ipc, launch
from torchbft.storage.lock import MARKER_NAME, lock_holder

pytestmark = [pytest.mark.slow, pytest.mark.integration, pytest.mark.xdist_group("swarms")]

SECONDS = 300.0
# Under `python -m`, an interrupt during an import ends with SIGINT even if it is caught.
JOIN = [str(Path(sys.executable).with_name("torchbft")), "join"]
TASK = """
import os, time
import torch
from torch import nn
from torch.utils.data import TensorDataset
from torchbft import Task

while "HOLD" in os.environ:
    time.sleep(0.1)

class Tiny(Task):
    train_set = TensorDataset(torch.arange(48.0).reshape(24, 2) / 48, torch.arange(24) % 2)
    def build_model(self): return nn.Linear(2, 2)
    def build_optimizer(self, model): return torch.optim.SGD(model.parameters(), lr=0.1)
    def loss(self, model, batch, rng): return nn.functional.cross_entropy(model(batch[0]), batch[1])
    def evaluate(self, model): return 0.5, 0.75
"""
SMALL_DISK = (
    'cp -r peers keys && mount -t tmpfs -o size=256k none peers && cp -r keys/* peers && "$@"'
)


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The directory of the only member of a long run, whose files are in the current directory."""
    monkeypatch.chdir(tmp_path)
    Path("task.py").write_text(TASK)
    options = ["--task", "task.py:Tiny", "--rounds", "100000", "--port", str(free_ports(1)[0])]
    assert main(["init", "--name", "a", "--inner-steps", "1", *options]) == 0
    return tmp_path / "peers" / "a"


def test_leave_stops_a_join_that_is_loading_its_task(folder: Path) -> None:
    command = [*JOIN, "--task", "task.py:Tiny"]
    with subprocess.Popen(command, env=os.environ | {"HOLD": "1"}) as process:
        try:
            wait_until(lambda: lock_holder(folder, MARKER_NAME))
            assert main(["leave"]) == ExitCode.OK
            assert process.wait(SECONDS) == ExitCode.INTERRUPTED
        finally:
            process.kill()
    assert main(["leave"]) == ExitCode.USAGE, "nothing is left to stop"


def test_leave_stops_a_node_from_the_moment_that_it_is_spawned(folder: Path) -> None:
    endpoint, process = launch.spawn(Path("run.toml"), folder)
    try:
        assert main(["leave"]) == ExitCode.OK
        process.wait(SECONDS)
    finally:
        launch.terminate(process)
        endpoint.close()
    assert lock_holder(folder) is None


def test_a_trainer_learns_that_its_node_was_stopped_before_it_answered(folder: Path) -> None:
    endpoint, process = launch.spawn(Path("run.toml"), folder)
    try:
        wait_until(lambda: lock_holder(folder))
        assert main(["leave"]) == ExitCode.OK
        delivery = endpoint.receive()
        assert delivery is not None
        assert delivery.message == ipc.startup_failure(ipc.stopped_while_starting())
        assert process.wait(SECONDS) == 0
    finally:
        launch.terminate(process)
        endpoint.close()


def test_join_exits_with_the_storage_code_when_the_disk_fills(folder: Path) -> None:
    isolated = ["unshare", "--mount", "sh", "-c"]
    probe = ["sh", "-c", "unshare --mount mount -t tmpfs none peers"]
    if subprocess.run(probe, capture_output=True).returncode:
        pytest.skip("needs root to mount a small disk")
    command = [*isolated, SMALL_DISK, "sh", *JOIN, "--task", "task.py:Tiny"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=SECONDS)
    assert done.returncode == ExitCode.STORAGE, done.stderr[-2000:]
    assert "round 0" in done.stderr, "it failed during the run"
