"""Code blocks that follow a ``<!-- test: NAME -->`` line run as they are printed."""

import re
import subprocess
import tarfile
import tomllib
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from torchbft.bench import grid
from torchbft.primitives.runspec import dump_run
from torchbft.pytorch.links import connect
from torchbft.pytorch.solo import SoloNode, local_run
from torchbft.pytorch.task import load_task
from torchbft.pytorch.tasks.digits import Digits
from torchbft.verify.run import verify
from warm_python import shell_environment

ROOT = Path(__file__).resolve().parents[2]
ROUNDS = 2


def block(page, name):
    pattern = rf"<!-- test: {name} -->\n```\w+\n(.*?)```"
    (code,) = re.findall(pattern, (ROOT / page).read_text(), re.DOTALL)
    return code


def run_shell(script, directory, environment=None):
    command = ["bash", "-ec", script]
    return subprocess.check_output(command, cwd=directory, env=environment, timeout=300)


@pytest.fixture
def shell(tmp_path_factory):
    return shell_environment(tmp_path_factory.mktemp("bin")) | {"OMP_NUM_THREADS": "1"}


@pytest.fixture
def node(tmp_path, monkeypatch):
    """A working directory with a ``run.toml`` of one member, whose node runs in this process."""
    run = local_run(1, training={"rounds": ROUNDS, "inner_steps": 3}, data={"samples": 1352})
    (tmp_path / "run.toml").write_text(dump_run(run))
    (tmp_path / "peers" / "peer-00").mkdir(parents=True)
    (tmp_path / "peers" / "peer-00" / "identity.key").touch()
    solo = SoloNode(run)
    monkeypatch.setattr(connect, "check_member", lambda run, directory: None)
    monkeypatch.setattr(connect, "connect", lambda path, directory, listen: solo)
    monkeypatch.chdir(tmp_path)
    return solo


def test_the_loop_in_the_readme_trains(node):
    names = {
        "torch": torch,
        "build_model": lambda: torch.nn.Linear(64, 10),
        "train_set": Digits().train_set,
        "cross_entropy": torch.nn.functional.cross_entropy,
    }
    exec(block("README.md", "loop"), names)
    assert names["swarm"].over.status == "finished"
    assert len(node.swarm.payloads) == ROUNDS


def test_the_example_grid_parses():
    text = block("docs/guides/different-data.md", "grid")
    assert len(grid.parse(tomllib.loads(text)).settings) == 2 * 2 * 3 * 3


@pytest.mark.slow
@pytest.mark.integration
@pytest.mark.xdist_group("swarms")
def test_the_tutorial_trains_one_model_with_four_members(tmp_path, shell):
    page = "docs/tutorials/your-own-model.md"
    (tmp_path / "train.py").write_text(block(page, "script"))
    output = run_shell(block(page, "train"), tmp_path, shell)
    *_, command, unrehearsed = output.splitlines()
    assert command.endswith(b"--samples 2000 --rounds 5")
    assert unrehearsed.startswith(b"not rehearsed: CometBFT")
    assert b"warning" not in output
    logs = b"".join(path.read_bytes() for path in tmp_path.glob("runs/*/peers/*/trainer.log"))
    accuracies = re.findall(rb"accuracy (\d\.\d+)", logs)
    assert accuracies == re.findall(rb"accuracy (\d\.\d+)", output) * 4
    assert float(accuracies[0]) > 0.9


@pytest.mark.slow
@pytest.mark.integration
@pytest.mark.xdist_group("swarms")
def test_the_pretraining_tutorial_is_screened_and_withstands_its_attacker(tmp_path, shell):
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    output = run_shell(block("docs/tutorials/pretraining.md", "attack"), tmp_path, shell)
    assert b"warning" not in output
    (honest,) = (tmp_path / "runs").iterdir()
    assert verify(honest).summaries["screening"].screened == 4
    attacked = verify(honest / "attacked")
    assert max(each.weights.get("peer-4", 0) for each in attacked.rounds) < 0.25 / 2
    assert b"left out while peer-4 attacks: peer-4" in output


@pytest.mark.slow
@pytest.mark.integration
@pytest.mark.xdist_group("swarms")
def test_the_example_task_exports_a_trained_model(tmp_path, shell):
    page = "docs/guides/tasks.md"
    (tmp_path / "task.py").write_text(block(page, "task"))
    run_shell(block(page, "train"), tmp_path, shell)
    task = load_task(f"{tmp_path / 'task.py'}:Digits")
    model = task.build_model()
    model.load_state_dict(load_file(tmp_path / "runs/digits/export/model.safetensors"))
    _, accuracy = task.evaluate(model)
    assert accuracy > 0.85


def test_the_archive_for_a_verifier_holds_no_secrets(tmp_path):
    needed = {"blocks.log", "start.safetensors", "checkpoints/round-1.safetensors", "payloads/0/a"}
    secret = {"identity.key", "local-0.safetensors", "residual.safetensors"}
    (tmp_path / "run.toml").touch()
    for name in needed | secret:
        path = tmp_path / "peers/clinic-a" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    run_shell(block("docs/reference/member-directory.md", "share"), tmp_path)
    with tarfile.open(tmp_path / "run.tar.gz") as archive:
        files = {each.name.removeprefix("peers/clinic-a/") for each in archive if each.isfile()}
    assert files == needed | {"run.toml"}
