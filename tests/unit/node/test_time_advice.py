"""A member that spends much of its time outside training learns which settings would help."""

import random

import pytest

from torchbft.node.telemetry.recorder import CONSENSUS_PHASES
from torchbft.node.telemetry.time_advice import time_use
from torchbft.pytorch.solo import local_run
from torchbft.runfile.planner.codecs import TWO_BITS


def use_of(phases, *, left=1000, timed=10, trained=None, **training):
    tables = {"aggregation": {"codec": "compact"}, "screening": {}}
    run = local_run(4, training={"rounds": 2000, "inner_steps": 20, **training}, **tables)
    trained = trained or phases["train"]
    return time_use(run, phases, trained=trained, timed=timed, left=left, parameters=10**7)


def test_slow_transfers_get_a_smaller_codec_and_keep_many_rounds():
    found = use_of({"train": 100, "commit": 1, "decide": 2000})
    assert found.settings["aggregation.codec"].startswith("mask:")
    assert found.settings["training.overlap"] == "true"
    assert found.rounds >= 40
    assert found.rounds * int(found.settings["training.inner_steps"]) == 20_000
    assert f"torchbft continue --rounds {found.rounds} --set " in found.describe()


def test_slow_votes_get_longer_rounds_and_no_compression():
    found = use_of({"train": 100, "commit": 100, "reveal": 100, "decide": 100, "fetch": 100})
    assert int(found.settings["training.inner_steps"]) > 20
    assert "aggregation.codec" not in found.settings


def test_slower_members_get_fewer_steps():
    assert use_of({"train": 100, "wait": 100}).settings["training.adaptive_steps"] == "true"
    assert "training.adaptive_steps" not in use_of({"train": 100, "decide": 100}).settings


def test_the_last_rounds_are_left_as_they_are():
    found = use_of({"train": 100, "decide": 9000}, left=5)
    assert not found.settings
    assert "torchbft continue" not in found.describe()


@pytest.mark.parametrize(("train", "lost", "timed"), [(400, 99, 10), (1, 20, 10), (1, 99, 2)])
def test_a_small_or_early_loss_gets_no_advice(train, lost, timed):
    assert use_of({"train": train, "decide": lost}, timed=timed) is None


def test_with_overlap_only_the_exchange_that_outlasts_the_steps_is_lost():
    assert use_of({"train": 10, "decide": 90}, trained=100, overlap=True) is None
    found = use_of({"train": 0, "decide": 400}, trained=100, overlap=True)
    assert (found.seconds["training"], found.seconds["transfers and votes"]) == (10, 30)
    assert "training.overlap" not in found.settings


@pytest.mark.parametrize("seed", range(40))
def test_any_run_and_any_times_get_an_answer(seed):
    """An exception here would halt the run."""
    draw = random.Random(seed)
    codec = draw.choice(["float32", "compact", "mask", "sparseloco", "topk:64:4", TWO_BITS.name])
    tables = {"aggregation": {"codec": codec}, "screening": {}}
    tables |= draw.choice([{}, {"outer": {}}, {"audit": {"rate": 0.1}}])
    training = {"rounds": 5000, "inner_steps": draw.choice([1, 500]), "overlap": seed % 3 == 0}
    run = local_run((1, 2, 4, 7)[seed % 4], training=training, **tables)
    phases = {name: draw.choice([0.0, 1e-3, 500.0]) for name in ("wait", *CONSENSUS_PHASES)}
    phases |= {"train": 10.0, "decide": 100.0}
    left = draw.choice([0, 8, 4000])
    found = time_use(
        run, phases, trained=10.0, timed=9, left=left, parameters=draw.choice([0, 1, 10**9])
    )
    assert found.rounds * int(found.settings.get("training.inner_steps", 1)) <= 500 * left
    assert run.outer.adaptive or "training.overlap" not in found.settings


def test_every_phase_is_in_one_part():
    phases = dict.fromkeys(("train", "wait", *CONSENSUS_PHASES), 10.0)
    assert sum(use_of(phases).seconds.values()) == len(phases)
