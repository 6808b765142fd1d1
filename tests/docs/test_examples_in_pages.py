"""Code blocks that follow a ``<!-- test: NAME -->`` line run as they are printed."""

import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
import torch

from torchbft.bench import grid
from torchbft.cli.main import main
from torchbft.primitives.runspec import dump_run
from torchbft.pytorch.links import connect
from torchbft.pytorch.solo import SoloNode, local_run
from torchbft.pytorch.tasks.digits import Digits

ROOT = Path(__file__).resolve().parents[2]
ROUNDS = 2


def block(page, name):
    pattern = rf"<!-- test: {name} -->\n```\w+\n(.*?)```"
    (code,) = re.findall(pattern, (ROOT / page).read_text(), re.DOTALL)
    return code


@pytest.fixture
def node(tmp_path, monkeypatch):
    """A working directory with a ``run.toml`` of one member, whose node runs in this process."""
    run = local_run(1, training={"rounds": ROUNDS, "inner_steps": 3}, data={"samples": 1352})
    (tmp_path / "run.toml").write_text(dump_run(run))
    (tmp_path / "peers" / "peer-00").mkdir(parents=True)
    (tmp_path / "peers" / "peer-00" / "identity.key").touch()
    solo = SoloNode(run)
    monkeypatch.setattr(connect, "check_member", lambda run, directory: None)
    monkeypatch.setattr(connect, "connect", lambda path, directory: solo)
    monkeypatch.chdir(tmp_path)
    return solo


def test_the_loop_in_the_readme_trains(node):
    model = torch.nn.Linear(64, 10)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    names = {
        "model": model,
        "optimizer": optimizer,
        "train_set": Digits().train_set,
        "cross_entropy": torch.nn.functional.cross_entropy,
    }
    exec(block("README.md", "loop"), names)
    assert names["swarm"].over.status == "finished"
    assert len(node.swarm.payloads) == ROUNDS


def test_the_example_grid_parses():
    text = block("docs/guides/choosing-a-rule.md", "grid")
    assert len(grid.parse(tomllib.loads(text)).settings) == 2 * 2 * 3 * 3


@pytest.mark.slow
@pytest.mark.integration
@pytest.mark.xdist_group("swarms")
def test_the_tutorial_trains_one_model_with_four_members(tmp_path):
    page = "docs/tutorials/your-own-model.md"
    (tmp_path / "train.py").write_text(block(page, "script"))
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    command = ["bash", "-ec", block(page, "members") + block(page, "train")]
    try:
        output = subprocess.check_output(command, cwd=tmp_path, env=environment, timeout=300)
    finally:
        for index in range(4):
            main(["leave", str(tmp_path / "run.toml"), "--name", f"m{index}"])
    accuracies = re.findall(rb"accuracy (\d\.\d+)", output)
    assert accuracies == accuracies[:1] * 4
    assert float(accuracies[0]) > 0.9
