"""The command that ``up`` prints creates the rehearsed run, except for what it lists."""

import shlex
from dataclasses import replace
from importlib import import_module
from pathlib import Path

import pytest

from torchbft.cli import up_script
from torchbft.cli.main import main
from torchbft.cli.planning import JobOptions
from torchbft.cli.up_real_run import RealRun
from torchbft.local.scripts.timing import StepCost
from torchbft.local.swarm import SwarmPlan, create_script_run
from torchbft.primitives.runspec import Data, load_run
from torchbft.runfile.planner.codecs import FIFTHS
from torchbft.runfile.planner.optimizers import MUON
from torchbft.signing.changes import changed_settings

JOB = "--parameters 1M --step-time 0.01 --link 20"


def rehearse(monkeypatch, options, samples=0):
    """Return the settings that ``up`` lists as not rehearsed, and those that really differ."""
    found = {}

    def propose(context, _, plan, job):
        real = RealRun(plan) if job is None else up_script._with_plan(job, plan)
        real = replace(real, samples=samples)
        found["run"] = create_script_run(up_script._shortened(real), Data(mode="private")).run
        found["command"] = real.command(context)
        found["listed"] = real.unrehearsed(context, found["run"])
        return 0

    monkeypatch.setattr(import_module("torchbft.cli.up"), "up_script", propose)
    assert main(["up", "train.py", "--ledger", "embedded", *options.split()]) == 0
    assert main(shlex.split(found["command"].replace("NAME", "a"))[1:]) == 0
    keys = {change.key for change in changed_settings(found["run"], load_run(Path("run.toml")))}
    listed = {text.removeprefix("no ").partition(" = ")[0] for text in found["listed"]}
    return listed, {key for key in keys - {"name", "seed"} if not key.startswith("members.")}


@pytest.mark.parametrize(
    ("options", "samples", "expected"),
    [
        ("--rounds 12 --local head.* --share-metrics", 0, None),
        ("--preset fedavg", 0, None),
        (f"--steps 600 {JOB} --peers 7", 0, None),
        (f"--steps 50000 {JOB} --no-overlap", 0, "training.rounds"),
        ("--peers 2", 0, "aggregation.rule"),
        ("--peers 16", 0, "aggregation.rule"),
        ("", 1000, "data.mode"),
    ],
)
def test_exactly_the_listed_settings_differ(tmp_path, monkeypatch, options, samples, expected):
    monkeypatch.chdir(tmp_path)
    listed, different = rehearse(monkeypatch, options, samples)
    assert listed == different
    assert expected in listed if expected else not listed


def test_a_job_of_stated_size_is_planned_and_rehearsed_for_the_scripts_optimizer(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(up_script.probe, "measure_script", lambda *_: StepCost(10, 1e-3, MUON))
    job = JobOptions(20_000, 124_000_000, 0.3, link=10, has_link=True, explicit=[])
    real = up_script._planned(job, SwarmPlan(out=tmp_path), None, Data(mode="private"))
    assert (real.plan.optimizer, real.plan.parameters) == ("muon", job.parameters)
    assert real.plan.codec == FIFTHS.name
    assert up_script._shortened(real).rounds == FIFTHS.least_rounds


def test_a_warning_is_printed_again_only_if_it_is_new(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    weights = [f"--member-weight={name}=1" for name in "bcd"]
    assert main(["init", "--name", "a", "--private", "--member-weight=a=99", *weights]) == 0
    assert "weights are capped" in capsys.readouterr().err
    path = Path("run.toml")
    for old, new, is_new in (("rounds = 40", "rounds = 9", False), ("a = 99", "a = 50", True)):
        path.write_text(path.read_text().replace(old, new))
        assert main(["admit", "run.toml"]) == 0
        assert ("weights are capped" in capsys.readouterr().err) == is_new
