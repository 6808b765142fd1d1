"""The benchmarks of pretraining and of the planner compare fairly, and resume."""

import math
import shutil
from dataclasses import replace

import pretraining
import pytest
import torch
from parts.learning import one_machine
from parts.learning import runs as learning_runs
from parts.learning.models import CONTEXT, Llama, Workload
from parts.learning.muon import Muon
from parts.learning.runs import Learner, Trial
from parts.planner import check, fit, studies
from parts.pretraining import members, own_work, references, report, scale
from parts.pretraining.references import OneMachine
from parts.wan.network import support_error
from support.results import Results

from torchbft.runfile.planner.codecs import COMPACT, FIFTHS, TWO_BITS
from torchbft.runfile.planner.learning import LearningLaw
from torchbft.runfile.planner.plan import best_plan

TRIAL = Trial("llama", 0.01, 100, seed=1)


@pytest.fixture(autouse=True)
def _tiny(monkeypatch):
    windows_WT = (torch.arange(26)[:, None] + torch.arange(CONTEXT + 1)) % 26
    workload = Workload(lambda: Llama(26), windows_WT, windows_WT[:1])
    monkeypatch.setattr(learning_runs, "load_workload", lambda name: workload)
    monkeypatch.setattr(torch, "set_num_threads", lambda count: None)


def test_a_result_is_computed_once_until_it_is_forgotten(tmp_path):
    calls = []

    def square(x):
        calls.append(x)
        return x * x

    assert Results(tmp_path, 0).map(square, [(2,), (3,), (2,)]) == [4, 9, 4]
    assert Results(tmp_path, 0).map(square, [(3,), (4,)]) == [9, 16]
    Results(tmp_path, 0).forget(square)
    Results(tmp_path, 0).map(square, [(2,)])
    assert calls == [2, 3, 4, 2]


@pytest.mark.parametrize("best", [0.0025, 0.01, 0.08])
def test_tuning_walks_to_the_best_rate(tmp_path, monkeypatch, best):
    def train(trial):
        return {"loss": abs(math.log(trial.learning_rate / best))}

    monkeypatch.setattr(one_machine, "train", train)
    assert one_machine.tuned(Results(tmp_path, 0), TRIAL).learning_rate == pytest.approx(best)


def test_one_machine_takes_the_better_of_more_steps_and_a_larger_batch():
    steps = {1: 3.0, 2: 2.0, 3: 1.9, 4: 1.8, 5: 1.7}
    batch = {1: 3.0, 2: 2.5, 3: 1.5, 4: 1.4, 5: 1.3}
    alone = OneMachine(TRIAL, steps, batch)
    about = {"method": "torchbft", "link": "fast", "seconds": 20.0}
    rows = [pretraining.compared(about | {"loss": loss}, alone) for loss in (2.0, 1.5, 1.0)]
    assert [row["speedup"] for row in rows] == pytest.approx([1.0, 1.5, 2.5])
    assert "| 1.25 (1.00 to 1.50) |" in report.describe({"rows": rows[:2], "machines": []})
    assert "| ≥ 2.50 |" in report.describe({"rows": rows[2:], "machines": []})


@pytest.mark.parametrize("helps", [False, True])
def test_one_machine_gets_an_outer_momentum_only_if_that_helps(helps, tmp_path, monkeypatch):
    def train(trial):
        return {
            "loss": abs(math.log(trial.learning_rate / 8e-3)) + abs(helps - trial.slow_momentum)
        }

    monkeypatch.setattr(one_machine, "train", train)
    recipes = references.tune(Results(tmp_path, 0), 100, 0, uses_muon=True)
    assert (recipes.more_steps.learning_rate, recipes.member.slow_momentum) == (8e-3, 0)
    assert (
        bool(recipes.more_steps.slow_momentum) == bool(recipes.larger_batch.slow_momentum) == helps
    )


@pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="this torch has no Muon")
def test_the_benchmarks_muon_steps_like_torchs():
    start, *gradients = torch.randn(4, 24, 8, generator=torch.Generator().manual_seed(0))

    def change(make):
        weight = torch.nn.Parameter(start.clone())
        optimizer = make([weight])
        for weight.grad in map(torch.clone, gradients):
            optimizer.step()
        return weight.detach() - start

    expected = change(lambda x: torch.optim.Muon(x, adjust_lr_fn="match_rms_adamw"))
    assert (change(lambda x: Muon(x, 0.1)) - expected).norm() < 0.05 * expected.norm()


@pytest.mark.parametrize(("link", "steps"), [("fast", 12), ("slow", 120), ("home", 1190)])
def test_the_model_crosses_an_emulated_link_in_as_many_steps_as_the_real_one(link, steps):
    bits = 32 * sum(each.numel() for each in scale.PaddedLearner(TRIAL, 0, link).model.parameters())
    seconds = bits / scale.emulated_link(link).bits_per_second
    assert seconds / scale.STEP_SECONDS == pytest.approx(steps, rel=0.01)


def test_ballast_changes_but_leaves_the_learning_as_it_is(monkeypatch):
    monkeypatch.setattr(scale.time, "sleep", lambda _: None)
    plain, padded = Learner(TRIAL, [0]), scale.PaddedLearner(TRIAL, 0)
    for learner in (plain, padded, plain, padded):
        learner.step()
    weights = padded.model.state_dict()
    assert 0 < weights.pop("ballast").abs().max() < 1e-10
    assert all(torch.equal(x, weights[name]) for name, x in plain.model.state_dict().items())


@pytest.mark.slow
@pytest.mark.parametrize("codec", [COMPACT.name, TWO_BITS.name])
def test_every_charged_stage_is_measured(monkeypatch, codec):
    monkeypatch.setattr(own_work, "LARGE_MODEL", "llama1")
    found = own_work.measure(codec)
    assert found.keys() == own_work.CHARGED_CALLS.keys()
    assert all(found.values())


@pytest.mark.slow
@pytest.mark.xdist_group("swarms")
@pytest.mark.skipif(bool(support_error(nat=False)), reason="needs network namespaces")
@pytest.mark.skipif(shutil.which("bible") is None, reason="bible-kjv is missing")
def test_real_members_pretrain_to_one_verified_model(tmp_path):
    """It runs in a process of its own, so with the real workload."""
    plan = best_plan(scale.real_job(40, "fast"))
    trial = Trial(scale.MODEL, 2e-3, plan.schedule.steps, seed=1)
    work = dict.fromkeys(own_work.CHARGED_CALLS, 0.1)
    scenario = members.Scenario(trial, "fast", plan.settings(), work)
    (found,) = Results(tmp_path, 1).map(members.train, [(scenario,)])
    assert found["screening"]["screened"] == found["last_member_accepted"] == plan.schedule.rounds
    assert found["loss"] < 3.5, "the untrained model has over 4"
    seconds, losses = zip(*found["curve"], strict=True)
    assert [*seconds] == sorted(seconds)
    assert losses[0] > losses[-1] == found["loss"]


def test_the_fit_recovers_the_law_that_made_its_data(monkeypatch):
    law, worth = (
        LearningLaw(1.2, 14.0, 0.8, 9.0),
        {COMPACT.name: 1, TWO_BITS.name: 0.6, FIFTHS.name: 0.3},
    )

    class Oracle:
        def __init__(self, *_):
            pass

        def members(self, schedule, stale):
            stale *= 0.4 if schedule.codec is FIFTHS else 1
            return law.speedup(
                4, schedule.rounds * worth[schedule.codec.name], stale, schedule.inner_steps
            )

        def step_speedups(self, trials):
            return trials

    monkeypatch.setattr(fit, "Baseline", Oracle)
    found = fit.measure(None, studies.FITTED, [0])
    assert found["laws"]["muon"] == pytest.approx(vars(law), rel=1e-3)
    assert found["stale_weight"] == pytest.approx({FIFTHS.name: 0.4}, rel=1e-3)
    assert found["round_worth"][TWO_BITS.name] == pytest.approx(0.6, rel=1e-3)


def test_a_check_takes_the_clock_from_the_members():
    class Stored:
        jobs = 1

        def map(self, function, calls, at_once=0):
            if function is members.train:
                seconds = (50.0 if each.settings["overlap"] else 100.0 for (each,) in calls)
                return [{"loss": 2.0, "seconds": each} for each in seconds]
            return [{"loss": 2.0 * 1000 / getattr(trial, "steps", 1)} for (trial,) in calls]

    study = replace(studies.RANGED["llama96"], steps=1000)
    (row,) = check.measure(Stored(), {"tiny": study}, [0])["rows"]
    speedups = {"no overlap" in cell["settings"]: cell["speedup"] for cell in row["cells"]}
    assert speedups == pytest.approx({False: 2.0, True: 1.0})
    assert "forecast" in "".join(check.lines({"rows": [row]}))
