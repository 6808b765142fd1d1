"""The options for reinforcement learning."""

from pathlib import Path

import pytest
import torch

from checks import raises
from torchbft.local.attackers import demo_workers, suspects
from torchbft.local.swarm import SwarmPlan, create_local_run
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import load_run
from torchbft.pytorch.task import evaluate, load_task

TASK = """
import torch, torchbft
from torchbft.pytorch.tasks.rl import Characters

class Echo(torchbft.rl.Task):
    prompts, tokenizer, max_new_tokens = ["a", "b"], Characters("ab"), 2

    def build_model(self):
        return torch.nn.Embedding(3, 3)

    def reward(self, prompt, completion):
        return float(completion == prompt)
"""


def test_members_choose_their_roles_in_a_run_whose_task_adds_the_table(
    torchbft, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    Path("task.py").write_text(TASK)
    for command in (
        "init --name a --task task.py:Echo --role learner",
        "init --name w --behind-nat --role worker",
        "request --name w",
        "admit run.toml w.request.toml --name a",
    ):
        ran = torchbft(*command.split())
        assert ran.code == 0, ran.err
    spec = load_run(Path("run.toml"))
    learner, worker = spec.members
    assert (learner.contributor, learner.rollouts, spec.rl.max_staleness) == (True, False, 2)
    assert (worker.contributor, worker.validator, worker.is_behind_nat) == (False, False, True)


@pytest.mark.parametrize(
    ("code", "command"),
    [
        ("conflicting-options", "init --name a --samples 9 --role learner"),
        ("invalid-choice", "init --name a --samples 9 --role actor"),
        ("rl-needs-task", "init --name a --samples 9 --max-staleness 1"),
        ("unsupported-attack", "demo --attack wrong_model"),
    ],
)
def test_the_options_are_rejected_in_other_runs(torchbft, tmp_path, monkeypatch, code, command):
    monkeypatch.chdir(tmp_path)
    torchbft(*command.split()).assert_error(code)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("code", "fail"),
    [
        ("user-code", lambda task: task.reward(torch.ones(2), torch.ones(2))),
        ("user-code", lambda task: evaluate(task, torch.nn.Linear(5, 5))),
        ("internal-error", lambda task: evaluate(task, None)),
    ],
    ids=["its file", "its model", "our code"],
)
def test_an_exception_in_a_task_is_not_called_our_bug(torchbft, tmp_path, monkeypatch, code, fail):
    (tmp_path / "task.py").write_text(TASK)
    task = load_task(f"{tmp_path}/task.py:Echo")
    monkeypatch.setattr("torchbft.cli.main.check_platform", lambda: fail(task))
    assert code in torchbft("status").err


def test_a_local_run_needs_a_learner(tmp_path):
    with raises(ConfigError, "no-members"):
        create_local_run(SwarmPlan(tmp_path, task="rl", peers=2, workers=2))


def test_a_demo_puts_its_attackers_in_the_role_that_the_attack_needs():
    plan = SwarmPlan(Path(), task="rl", workers=demo_workers("rl", "truncated", 7, None))
    assert suspects(plan, "truncated", 2) == plan.names[4:]
    assert suspects(plan, "byzantine_learner", 1) == plan.names[:4]
    assert demo_workers("rl", "sign_flip", 7, None) == 0


@pytest.mark.slow
def test_calibration_prints_a_tolerance_above_every_honest_margin(torchbft, tmp_path):
    (task := tmp_path / "task.py").write_text(TASK)
    ran = torchbft("calibrate", "rollouts", "--task", f"{task}:Echo", "--samples", 2, "--json")
    assert ran.code == 0, ran.err
    assert all(one["tokens"] for one in ran.data["honest"].values())
    assert max(one["margin"] for one in ran.data["honest"].values()) < ran.data["tolerance"]
