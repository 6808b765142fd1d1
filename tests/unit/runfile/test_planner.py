"""The planner's forecast, its search, and its advice."""

import random
from dataclasses import replace

import pytest

from checks import raises
from torchbft.primitives.errors import ConfigError, PreconditionError
from torchbft.pytorch.solo import local_run
from torchbft.runfile.continuation import with_settings
from torchbft.runfile.planner import advice, timing
from torchbft.runfile.planner.codecs import (
    COMPACT,
    FIFTHS,
    FLOAT32,
    MASK,
    PLANNED,
    TWO_BITS,
    profile_of,
)
from torchbft.runfile.planner.optimizers import OPTIMIZERS
from torchbft.runfile.planner.plan import Choices, Plan, best_plan, job_of, plan_of
from torchbft.runfile.planner.summary import PlanSummary, SpeedForecast
from torchbft.runfile.planner.timing import Job, Schedule
from torchbft.tensors.compression import get_codec
from torchbft.tensors.layout import StateLayout, TensorSpec
from torchbft.tensors.pipeline import UpdatePipeline

JOB = Job(steps=20_000, parameters=124_000_000, step_seconds=0.3, link=100)


def random_job(seed):
    draw = random.Random(seed)
    return Job(
        steps=int(10 ** draw.uniform(0, 7)),
        parameters=int(10 ** draw.uniform(0, 11)),
        step_seconds=10 ** draw.uniform(-4, 2),
        link=10 ** draw.uniform(-2, 5),
        members=draw.choice([1, 2, 4, 10, 256]),
        is_screened=draw.random() < 0.8,
    )


@pytest.mark.parametrize("seed", range(60))
def test_any_job_gets_nearly_all_its_steps_and_a_possible_speedup(seed):
    job = random_job(seed)
    plan = best_plan(job)
    assert job.steps - max(0.005 * job.steps, 7) <= plan.schedule.steps <= job.steps
    low, high = plan.speedup_range
    assert 0 < low <= plan.speedup <= high <= job.members


@pytest.mark.parametrize(("steps", "is_promised"), [(800, False), (20_000, True)])
def test_a_small_forecast_gain_is_not_promised(steps, is_promised):
    plan = best_plan(Job(steps=steps, link=1000))
    assert plan.speedup > 1.2
    assert ("may not save time" not in SpeedForecast.of(plan).describe()) == is_promised


@pytest.mark.parametrize("link", [1, 100, 10_000])
def test_no_other_schedule_is_forecast_to_be_much_faster(link):
    job = replace(JOB, steps=6000, link=link)
    others = [
        Plan(job, Schedule(rounds, job.steps // rounds, codec, overlap)).speedup
        for rounds in range(8, 1201)
        for codec in PLANNED
        for overlap in (False, True)
    ]
    assert max(others) < 1.03 * best_plan(job).speedup


def test_a_slower_link_gets_fewer_bits_and_a_smaller_speedup():
    plans = [best_plan(replace(JOB, step_seconds=1, link=link)) for link in (10_000, 7, 0.5)]
    assert [plan.schedule.codec for plan in plans] == [COMPACT, TWO_BITS, FIFTHS]
    assert plans[0].speedup > plans[1].speedup > plans[2].speedup


@pytest.mark.parametrize("optimizer", OPTIMIZERS.values(), ids=OPTIMIZERS)
def test_a_home_link_gets_a_robust_codec_that_compresses_146_times(optimizer):
    codec = best_plan(Job(steps=6000, link=10, optimizer=optimizer)).schedule.codec
    layout = StateLayout((TensorSpec("weight", (1 << 22,), "float32", "parameter"),))
    assert get_codec(codec.name).robust_compatible
    assert 4 * (1 << 22) / get_codec(codec.name).payload_bytes(layout) >= 146


def test_a_codec_with_parts_is_forecast_to_lose_in_a_few_rounds():
    forced = best_plan(Job(steps=2000, link=10), Choices(rounds=10, codecs=[FIFTHS]))
    assert forced.step_speedup < 0.5
    assert forced.speedup_range[0] < forced.speedup < forced.speedup_range[1]


def test_a_codec_with_parts_is_not_chosen_for_too_few_rounds():
    assert best_plan(Job(steps=60, link=10)).schedule.codec is TWO_BITS


def test_a_named_mask_is_forecast_by_its_parts():
    assert profile_of("mask:parts=5,keep=0.8,decay=0.8") is FIFTHS
    choices = Choices(rounds=30, codecs=[profile_of("mask:parts=64")])
    plan = best_plan(Job(steps=30_000, link=10), choices)
    assert plan.speedup_range[1] < 1
    assert "learns little in under 384 rounds" in [*PlanSummary.of(plan).plan_lines()][-1]


def test_a_short_job_on_a_home_link_gets_many_rounds_without_overlap_too():
    schedule = best_plan(Job(steps=2000, link=10), Choices(overlaps=[False])).schedule
    assert schedule.codec is FIFTHS
    assert schedule.rounds >= 30


def test_a_long_job_keeps_many_rounds_even_on_a_slow_link():
    assert best_plan(JOB).schedule.rounds >= 50


def timeline(one, rounds, *, overlap):
    """Play the rounds. A trainer needs each model by the end of the following round's steps."""
    now = arrival = 0.0
    for _ in range(rounds):
        now = max(now + one.training, arrival) if overlap else arrival + one.training
        now += one.interruptions
        arrival = now + one.exchange
    return arrival


@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("inner_steps", [5, 500])
def test_the_time_is_that_of_the_rounds_played_in_turn(inner_steps, overlap):
    schedule = Schedule(30, inner_steps, COMPACT, overlap)
    expected = timeline(timing.round_time(JOB, schedule), 30, overlap=overlap)
    assert Plan(JOB, schedule).seconds == pytest.approx(expected)


@pytest.mark.parametrize("codec", [FLOAT32, MASK, *PLANNED], ids=lambda codec: codec.name)
def test_a_profile_has_the_size_of_the_real_payload(codec):
    run = local_run(4, aggregation={"codec": codec.name})
    layout = StateLayout((TensorSpec("weight", (1 << 22,), "float32", "parameter"),))
    bits = 8 * get_codec(run.aggregation.codec).payload_bytes(layout) / (1 << 22)
    assert codec.bits == pytest.approx(bits, rel=0.02)
    assert profile_of(run.aggregation.codec).round_worth == codec.round_worth


def test_another_codec_is_sized_and_an_unknown_one_rejected():
    assert profile_of("bfloat16").bits == pytest.approx(16, rel=0.01)
    assert profile_of("mask:bits=2,parts=1,decay=0,keep=0") is TWO_BITS
    with raises(PreconditionError, "unknown-codec"):
        profile_of("zip")


def test_given_counts_are_kept_or_rejected():
    assert best_plan(JOB, Choices(rounds=7)).schedule.inner_steps == 2857
    assert best_plan(JOB, Choices(inner_steps=3)).schedule.rounds == 6666
    for choices in (Choices(10, 10), Choices(rounds=20_001), Choices(inner_steps=20_001)):
        with raises(ConfigError, "conflicting-options"):
            best_plan(JOB, choices)


def test_a_long_head_start_gets_less_momentum():
    short, long = (Plan(JOB, Schedule(10, steps, COMPACT, True)) for steps in (2000, 20))
    assert short.stale_share < 0.1 < long.stale_share == 1
    assert short.outer.momentum > long.outer.momentum


@pytest.mark.parametrize(
    ("changes", "verdict"),
    [({}, "speed: expect"), ({"link": 0.1}, "will not save"), ({"members": 1}, "will not save")],
)
def test_the_summary_says_whether_joining_saves_time(changes, verdict):
    assert verdict in "\n".join(PlanSummary.of(best_plan(replace(JOB, **changes))).lines())


def run_with(**training):
    tables = {"aggregation": {"codec": "compact"}, "screening": {}}
    return local_run(4, training=training, **tables)


def test_measured_times_give_back_the_job():
    run = run_with(rounds=1000, inner_steps=20)
    job = replace(job_of(run, 10**7, 0.05, 37.0), block_seconds=0.02, work_factor=3.0)
    one = timing.round_time(job, plan_of(run, job).schedule)
    work = one.encoding + one.judging + one.aggregating
    measured = advice.MeasuredRound(one.training, 0.02, one.transfer, work)
    found = advice.measured_job(run, 10**7, job.steps, measured)
    assert vars(found) == pytest.approx(vars(job))


@pytest.mark.parametrize("link", [0.5, 50, 10_000])
def test_following_the_advice_gives_a_run_that_needs_none(link):
    run = run_with(rounds=1000, inner_steps=20)
    job = replace(JOB, link=link)
    plan = advice.better_plan(run, job)
    changes = advice.changed_keys(run, plan) | {"training.rounds": plan.schedule.rounds}
    run = with_settings(run, [f"{key}={value}" for key, value in changes.items()])
    run.check()
    UpdatePipeline.from_run(run)
    assert plan_of(run, job).speedup == pytest.approx(plan.speedup, rel=0.02)
    assert advice.better_plan(run, job) is None


def test_advice_that_lengthens_the_head_start_lowers_the_momentum():
    outer = {"learning_rate": 1.0, "momentum": 0.9, "adaptive": True}
    run = local_run(4, aggregation={"codec": "compact"}, outer=outer)
    changes = advice.changed_keys(run, Plan(JOB, Schedule(1000, 20, COMPACT, overlap=True)))
    assert changes == {"training.overlap": "true", "outer.momentum": "0.8"}
