"""A failed ``join`` raises an error with a hint and leaves no node running."""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import torchbft
from torchbft.cli.main import main
from torchbft.net.ports import free_ports
from torchbft.node import launch
from torchbft.primitives.errors import TorchbftError
from torchbft.primitives.runspec import load_run
from torchbft.pytorch.links.ipc import ProcessLink
from torchbft.pytorch.round.local_round import LocalRound
from torchbft.pytorch.session import Swarm

pytestmark = [
    pytest.mark.integration,
    pytest.mark.xdist_group("swarms"),
    pytest.mark.usefixtures("warm_children"),
]

Nodes = list[subprocess.Popen[bytes]]


@pytest.fixture
def run_file(tmp_path: Path) -> Path:
    file = tmp_path / "run.toml"
    options = ["--name", "m0", "--port", free_ports(1)[0], "--private", "--rounds", 1]
    assert main(["init", str(file), *map(str, options)]) == 0
    return file


@pytest.fixture
def nodes(monkeypatch: pytest.MonkeyPatch) -> Iterator[Nodes]:
    """The node processes that the test spawns."""
    spawned: Nodes = []
    spawn = launch.spawn

    def recording(*arguments: Any) -> Any:
        endpoint, process = spawn(*arguments)
        spawned.append(process)
        return endpoint, process

    monkeypatch.setattr(launch, "spawn", recording)
    yield spawned
    for process in spawned:
        launch.terminate(process)


def join(run_file: Path, model: nn.Module | None = None, **options: Any) -> Swarm:
    model = model or nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    return torchbft.join(run_file, model, optimizer, **{"private": True, **options})


def assert_rejected(run_file: Path, **options: Any) -> None:
    with pytest.raises(TorchbftError) as caught:
        join(run_file, **options)
    assert caught.value.hint


def test_bad_input_is_rejected_before_a_node_is_spawned(run_file: Path, nodes: Nodes) -> None:
    assert_rejected(run_file, model=nn.LazyLinear(2))
    assert_rejected(run_file, name="nobody")
    assert_rejected(run_file, private=False)
    assert_rejected(run_file, metrics=3)
    run_file.write_text(run_file.read_text().replace("rounds = 1\n", "rounds = 2\n"))
    assert_rejected(run_file)
    assert nodes == []


@pytest.mark.slow
def test_a_busy_port_or_directory_fails_only_that_join(run_file: Path, nodes: Nodes) -> None:
    with socket.create_server(("127.0.0.1", load_run(run_file).members[0].port)):
        assert_rejected(run_file)
    assert nodes[0].poll() is not None
    with join(run_file) as swarm, ThreadPoolExecutor(1) as other_thread:
        other_thread.submit(assert_rejected, run_file).result()
        assert [node.poll() is None for node in nodes] == [False, True, False]
        while swarm.begin() and swarm.step():
            pass
    assert swarm.over is not None
    assert swarm.over.status == "finished"


@pytest.mark.slow
@pytest.mark.parametrize(("owner", "method"), [(ProcessLink, "start"), (LocalRound, "resume")])
def test_an_interrupted_join_stops_its_node(
    run_file: Path, nodes: Nodes, monkeypatch: pytest.MonkeyPatch, owner: type, method: str
) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(owner, method, interrupt)
    with pytest.raises(KeyboardInterrupt):
        join(run_file)
    assert [node.poll() is None for node in nodes] == [False]
