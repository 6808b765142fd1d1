"""The answer of ``up --alone``."""

import pytest

from torchbft.cli.main import main
from torchbft.local.scripts import verdict
from torchbft.local.scripts.noise import HeldOutSet
from torchbft.local.scripts.timing import RehearsalTiming, StepCost
from torchbft.primitives.metric_names import quality_metric
from torchbft.primitives.runspec import load_run
from torchbft.pytorch.solo import local_run
from torchbft.report.rehearsal import RehearsalSummary, TimedRun
from torchbft.runfile.planner.plan import best_plan
from torchbft.runfile.planner.summary import PlanSummary
from torchbft.runfile.planner.timing import Job

STEP = StepCost(10_000, 0.002)


def timing_of(rounds=10, link=100.0, real=None, step=STEP):
    run = local_run(4, training={"rounds": rounds, "inner_steps": 20})
    return RehearsalTiming.of(run, step, link, real)


def falling(end, rounds):
    return [(n, end + 0.5**n) for n in range(rounds)]


def answer(timing, *, metric="loss", time_share=1.0, sign=1, **ends):
    rounds = timing.steps // 20
    curves = {
        label: [(n, sign * x) for n, x in (falling(end, rounds) if type(end) is float else end)]
        for label, end in ends.items()
    }
    times = dict.fromkeys(ends, TimedRun(timing.affordable_steps, time_share * timing.seconds))
    times["together"] = TimedRun(timing.steps, timing.seconds)
    times["alone"] = TimedRun(timing.steps, timing.seconds_alone(timing.steps))
    return verdict.race_verdict(verdict.Race(metric, curves, times, timing, HeldOutSet()), rounds)


@pytest.mark.parametrize(("metric", "sign"), [("loss", 1), ("reward", -1)])
@pytest.mark.parametrize(
    ("alone", "same_time", "expected"),
    [
        (3.0, 2.0, verdict.JOIN),
        (3.0, 0.5, verdict.STAY),
        (0.5, 3.0, verdict.STAY),
        (3.0, 1.005, verdict.STAY),
    ],
)
def test_the_members_must_beat_the_best_that_one_reaches_in_their_time(
    metric, sign, alone, same_time, expected
):
    ends = {"together": 1.0, "alone": alone, "alone_same_time": same_time}
    assert answer(timing_of(), metric=metric, sign=sign, **ends).answer == expected


@pytest.mark.parametrize("metric", ["accuracy", "auroc", "val/f1", "dice"])
def test_a_gain_near_1_is_measured_against_what_is_left(metric):
    def rising(top):
        return [(n, top - 0.2 * 0.3**n) for n in range(10)]

    ends = {"together": rising(0.99), "alone": rising(0.981), "alone_same_time": rising(0.981)}
    assert answer(timing_of(), metric=metric, **ends).answer == verdict.JOIN


def test_planned_settings_are_advised_if_one_machine_would_then_lose(tmp_path, monkeypatch):
    slow = [(n, 0.9 + (39 - n) / 10) for n in range(40)]
    found = answer(timing_of(40), together=1.0, alone=9.0, alone_same_time=slow)
    assert found.answer == verdict.JOIN_WITH
    monkeypatch.chdir(tmp_path)
    assert main(["init", "--name", "a", "--private", *found.settings.split()]) == 0
    training = load_run(tmp_path / "run.toml").training
    assert f"{training.rounds} rounds of {training.inner_steps} steps" in found.reason


def test_pooling_is_advised_only_if_it_is_as_good():
    ends = {"together": 1.0, "alone": 3.0, "alone_same_time": 2.0}
    assert "all the data" in answer(timing_of(), pooled=0.5, **ends).reason
    assert "all the data" not in answer(timing_of(), pooled=1.5, **ends).reason


def test_weak_evidence_gives_no_answer():
    ends = {"together": 1.0, "alone": 3.0, "alone_same_time": 2.0}
    noisy = [(n, 1.0 + 2 * (n % 2)) for n in range(10)]
    assert answer(timing_of(3), **ends).answer == verdict.TOO_SHORT
    assert answer(timing_of(), **ends | {"together": noisy}).answer == verdict.TOO_SHORT
    assert answer(timing_of(), time_share=0.5, **ends).answer == verdict.UNKNOWN
    assert quality_metric(["training loss"]) is None
    assert verdict.unraced_verdict(has_metric=False).answer == verdict.UNKNOWN


@pytest.mark.parametrize(
    ("link", "same_time", "expected"),
    [(1000, 2.0, verdict.JOIN), (1000, 0.5, verdict.TOO_SHORT), (0.01, 0.5, verdict.STAY)],
)
def test_the_beginning_of_a_long_job_rules_out_joining_only_with_the_planner(
    link, same_time, expected
):
    job = PlanSummary.of(best_plan(Job(steps=20_000, link=link)))
    timing = timing_of(link=link, real=job)
    assert answer(timing, together=1.0, alone=3.0, alone_same_time=same_time).answer == expected


def test_a_gain_is_not_shown_beside_a_forecast_that_joining_is_slower():
    ends = {"together": 1.0, "alone": 3.0, "alone_same_time": 2.0}
    for link, has_forecast in ((0.01, False), (1000, True)):
        job = PlanSummary.of(best_plan(Job(steps=20_000, link=link)))
        found = answer(timing_of(link=link, real=job), **ends)
        screen = [*RehearsalSummary({}, None, [], "", job, verdict=found).lines(), found.reason]
        assert found.answer == verdict.JOIN
        assert any("times the speed" in line for line in screen) == has_forecast


def test_a_slower_link_gives_one_machine_more_steps_up_to_a_limit():
    step = StepCost(10**6, 0.01)
    fast, slow, crawling = (timing_of(link=link, step=step) for link in (1000, 10, 0.01))
    assert fast.steps < fast.affordable_steps < slow.affordable_steps
    assert slow.seconds_alone(slow.affordable_steps) == pytest.approx(slow.seconds, rel=0.01)
    assert crawling.seconds_alone(crawling.affordable_steps) < crawling.seconds / 10
