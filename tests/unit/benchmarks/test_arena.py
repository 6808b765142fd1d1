"""The arena's attacks run, hurt the rule alone, and are summarized by the worst."""

from dataclasses import replace
from functools import cache

import arena
import pytest
import torch
from parts.arena import runs, workloads
from parts.arena.attackers import ATTACKS
from torch import nn
from torch.utils.data import TensorDataset

from torchbft.runfile.planner.codecs import planned_codecs

INPUTS = torch.randn(600, 16, generator=torch.Generator().manual_seed(0))
LABELS = INPUTS[:, :10].argmax(1)
TINY = workloads.Workload(
    lambda: nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 10)),
    TensorDataset(INPUTS[:500], LABELS[:500]),
    LABELS[:500],
    (INPUTS[500:], LABELS[500:]),
    is_accuracy=False,
    rounds=3,
    inner_steps=5,
    batch_size=16,
    learning_rate=1e-2,
)
SETTING = runs.Setting("mlp", 4, "dense", None)


@pytest.fixture(autouse=True)
def _tiny_workload(monkeypatch):
    monkeypatch.setattr(workloads, "load", lambda name: TINY)


@cache
def final_under(attack):
    return runs.play(runs.Match(SETTING, 0, attack, screened=False))["final"]


@pytest.mark.parametrize("attack", ATTACKS)
def test_every_attack_changes_the_run_or_its_judges(attack):
    assert (final_under(attack) == final_under(runs.NO_ATTACK)) == (attack == "false_judges")


@pytest.mark.parametrize("codec", ["dense", "compact", "twobit", "mask", "public-twobit"])
def test_planned_settings_change_the_run(codec):
    def final(option):
        setting = arena.parse_setting(f"mlp/4/{codec}/iid{option}")
        assert str(setting).endswith(f"iid{option}")
        return runs.play(runs.Match(setting, 0, runs.NO_ATTACK, screened=False))["final"]

    assert len({final(""), final("/planned=40"), final("/planned=100")}) == 3


def test_the_arena_has_every_codec_of_the_planner():
    codecs = {table.get("codec", "float32") for table in runs.AGGREGATION.values()}
    planned = (*planned_codecs(is_audited=False), *planned_codecs(is_audited=True))
    assert {codec.name for codec in planned} <= codecs


def test_screening_drops_updates_that_get_past_the_rule():
    match = runs.Match(SETTING, 0, "flat_top", screened=True)
    screened = runs.play(match)
    assert screened["dropped"]["attackers"] > screened["dropped"]["honest"]
    assert screened["final"] < runs.play(replace(match, screened=False))["final"]


def test_searching_harms_the_rule_alone_more_than_a_fixed_turn():
    searching, turned = (
        runs.play(runs.Match(SETTING, 0, attack, screened=False))["final"]
        for attack in ("searching", "turned")
    )
    assert searching > turned


@pytest.mark.parametrize(("is_accuracy", "worst"), [(True, "turned"), (False, "by_sign")])
def test_the_summary_names_the_worst_attack(is_accuracy, worst):
    counts = {"dropped": {"honest": 0}, "judging_share": 0.0}
    counts |= dict.fromkeys(("honest_updates", "honest_exclusions", "trials"), 1)
    results = [
        vars(match) | counts | dict.fromkeys(("quality", "final"), len(match.attack))
        for match in arena.matches(SETTING, 0, ["turned", "by_sign"])
    ]
    summary = arena.summarize(results, is_accuracy=is_accuracy)
    assert summary["worst"]["attack"] == summary["worst_screened"]["attack"] == worst


@pytest.mark.slow
def test_a_setting_can_give_each_member_its_steps():
    unequal = arena.parse_setting("mlp/4/dense/iid/1:5:5:5")
    equal = replace(unequal, steps=(5, 5, 5, 5))
    plain, same, slower = (
        runs.play(runs.Match(setting, 0, runs.NO_ATTACK, screened=True))["final"]
        for setting in (SETTING, equal, unequal)
    )
    assert plain == same != slower
    assert str(unequal) == "mlp/4/dense/iid/1:5:5:5"
    with pytest.raises(SystemExit, match="for each member"):
        arena.parse_setting("mlp/4/dense/iid/1:5")


def test_a_setting_can_set_the_rounds_and_make_a_member_late():
    setting = arena.parse_setting("mlp/4/dense/iid/4/late")
    assert str(setting) == "mlp/4/dense/iid/4/late"
    assert runs.play(runs.Match(setting, 0, "descending", screened=True))["honest_updates"] == 10


@pytest.mark.parametrize("attack", [runs.NO_ATTACK, "erasing"])
def test_a_setting_can_have_the_defaults_for_private_data(attack):
    def final(text):
        setting = arena.parse_setting(text)
        assert str(setting) == text
        return runs.play(runs.Match(setting, 0, attack, screened=False))["final"]

    assert final("mlp/4/dense/0.5") != final("mlp/4/dense/0.5/private")
