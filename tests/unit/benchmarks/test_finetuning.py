"""The fine-tuning benchmark's attacker, its choice of settings, and its seconds to a target."""

from dataclasses import replace

import finetuning
import pytest
import torch
from parts.arena.workloads import Workload
from parts.finetuning import summary
from parts.finetuning.sites import ATTACKER, Case, Site, one_machine, until_converged
from torch import nn
from torch.utils.data import TensorDataset

INPUTS = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(INPUTS, INPUTS.argmax(1))
TINY = Workload(lambda: nn.Linear(4, 4), DATA, DATA[:][1], DATA[:], True, 2, 3, 8, 0.1)


@pytest.mark.parametrize(("index", "factor"), [(0, 1), (ATTACKER, -3)])
def test_only_the_attacker_reverses_its_update(index, factor):
    def update(is_attacked):
        site = Site(Case("tiny", 0.0, "FedAvg", 0, is_attacked), TINY, index)
        before = site.model.weight.detach().clone()
        site.train_round()
        return site.model.weight - before

    torch.testing.assert_close(update(True), factor * update(False))


def test_the_converged_reference_trains_on_until_it_stops_gaining():
    work = replace(TINY, learning_rate=0.03)
    short = one_machine(Case("tiny", 0.0, "pooled", 0), work)[-1]
    (best,) = until_converged(Case("tiny", 0.0, "converged", 0), work)
    assert best["quality"] > short["quality"] + 10
    assert best["steps"] > 2 * work.rounds * work.inner_steps


def curve(seconds, *scores):
    return [
        dict.fromkeys(summary.CPU_PARTS, number * seconds) | {"score": score}
        for number, score in enumerate(scores, 1)
    ]


def test_a_method_counts_its_seconds_up_to_the_pooled_quality():
    curves = {"pooled": curve(1, 1, 4, 5, 6), "costly": curve(3, 2, 5), "stuck": curve(1, 4, 4)}
    found = summary.summarize(curves)
    assert [found[name]["over_pooled"] for name in curves] == [1, 2, None]
    assert summary.time_ratio(curves["costly"], curves["stuck"]) == 6


@pytest.mark.parametrize(
    ("strategies", "best"),
    [(("FedAvg", "FedAvgM"), ("FedAvgM", 2.0, 0.6)), (("FedAvg",), ("FedAvg", 2.0, 0.0))],
)
def test_only_the_best_strategy_runs_on_further_seeds_and_with_its_best_settings(
    tmp_path, strategies, best
):
    def rows(case):
        assert case.seed == finetuning.TUNING_SEED
        assert case.method in ("pooled", *strategies)
        return curve(1, -case.rate if case.method == "pooled" else case.rate + case.momentum)

    runs = finetuning.StoredRuns(tmp_path / "results.jsonl", strategies)
    runs.rows = rows
    cases = [Case("tiny", 0.0, method, 2) for method in (*strategies, "torchbft")]
    found = [(each.method, each.rate, each.momentum) for each in runs.contenders(cases)]
    assert found == [best, ("torchbft", 0.5, 0.0)]
