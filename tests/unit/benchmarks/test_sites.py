"""The benchmark of sites runs every method, and compares like with like."""

import json
import sys
from dataclasses import replace

import faults
import pytest
import sites
import torch
from parts.arena.runs import NO_ATTACK
from parts.sites import jobs, plan, references, runs, summary, tuning
from parts.sites.faults import play_fault
from parts.sites.job import NO_PRIOR, PRIOR, Job, PreparedJob, Site
from support.results import Results
from torch import nn

INPUTS = torch.randn(600, 8, generator=torch.Generator().manual_seed(0))
LABELS = INPUTS[:, :3].argmax(1)


def tiny_job(name="", seed=0, data=""):
    parts = torch.arange(430).split([400, 10, 10, 10])
    each = [Site(INPUTS[x], LABELS[x], LABELS[x], INPUTS[430:], LABELS[430:]) for x in parts]
    schedule = {"rounds": 2, "inner_steps": 3, "learning_rate": 0.1}
    return Job(lambda: nn.Linear(8, 3), each, lambda labels: (labels + 1) % 3, **schedule)


def test_the_fedavg_reference_equals_the_products_preset():
    workload = PreparedJob(tiny_job(), PRIOR).workload(range(4))
    weights = {f"peer-{index:02d}": len(data) for index, data in enumerate(workload.datasets)}
    preset = {
        "f": 0,
        "aggregation": {"rule": "mean", "member_weights": weights},
        "outer": {"learning_rate": 1.0, "momentum": 0.0, "nesterov": False},
    }
    plain = runs.METHODS["fedavg"](workload, 0, NO_ATTACK)[0].model.weight
    torchbft = runs.METHODS["torchbft"]
    torch.testing.assert_close(torchbft(workload, 0, NO_ATTACK, **preset)[0].model.weight, plain)
    assert not torch.allclose(torchbft(workload, 0, NO_ATTACK)[0].model.weight, plain, atol=1e-3)


def test_the_reference_with_server_momentum_equals_the_products_heavy_ball():
    workload = PreparedJob(tiny_job(), PRIOR).workload(range(4))
    weights = {f"peer-{index:02d}": len(data) for index, data in enumerate(workload.datasets)}
    preset = {
        "f": 0,
        "aggregation": {"rule": "mean", "member_weights": weights},
        "outer": {"learning_rate": 1.0, "momentum": 0.6, "nesterov": False},
    }
    ours = runs.METHODS["torchbft"](workload, 0, NO_ATTACK, **preset)[0].model.weight
    with_momentum, plain = (
        references.federated(workload, 0, NO_ATTACK, variant)[0].model.weight
        for variant in ("FedAvgM 0.6", references.FEDAVG)
    )
    torch.testing.assert_close(with_momentum, ours)
    assert not torch.allclose(plain, ours, atol=1e-3)


def test_tuning_takes_the_best_strategy_and_trains_past_one_flat_doubling(monkeypatch, tmp_path):
    known = {"0.5": 70.0, "1": 75.0, "2": 75.0, "4": 80.0, "8": 80.2, "16": 80.1, "FedAdam 0.03": 1}
    asked = set()

    def mean_quality(name, method, variant, seed, data):
        asked.add(variant)
        assert seed < plan.FIRST_SEED
        return known.get(variant, 0.0)

    monkeypatch.setattr(tuning, "mean_quality", mean_quality)
    found = tuning.tune(Results(tmp_path, 0), {"iid": ""})
    assert found == {"iid": {"flower": "FedAdam 0.03", "pooled": "8"}}
    assert "32" not in asked


def test_the_short_mode_reports_every_attack_and_resumes(monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(jobs, "load", tiny_job)
    options = ["--short", "--only", "sizes", "--jobs", "0", "--results", str(tmp_path)]
    monkeypatch.setattr(sys, "argv", ["sites.py", *options, "--json"])
    sites.main()
    found = json.loads(capsys.readouterr().out)["sizes"]["runs"]
    for attack in runs.ATTACKS:
        assert found[f"{PRIOR}/torchbft/{attack}"]["sites"][0] is None, "the attacker has no figure"
    assert found[f"{PRIOR}/fedavg/reverse"]["mean"] < found[f"{PRIOR}/fedavg/none"]["mean"]

    monkeypatch.setattr(jobs, "load", None)
    monkeypatch.setattr(sys, "argv", ["sites.py", *options])
    sites.main()
    assert f"{found[f'{NO_PRIOR}/torchbft/none']['mean']:.1f} / " in capsys.readouterr().out


def test_the_summary_gives_the_share_of_the_gap_and_the_loss_of_the_worst_hit_site():
    levels = {"alone": 60.0, "pooled": 80.0, "torchbft": 75.0}

    def qualities(case):
        found = [levels.get(case.method, 70.0)] * 4
        if case.attack != NO_ATTACK:
            found[2] -= 6
            found[case.seed % 4] = None
        return {case.method: found}

    cases = plan.cases("iid", is_short=False)
    found = summary.summarize("iid", {case: qualities(case) for case in cases})
    assert (found["gap_closed"], found["most_lost_to_wrong_labels"]) == (0.75, 6.0)


def test_a_site_counts_as_worse_than_alone_only_beyond_the_noise_of_the_seeds():
    def qualities(case):
        if case.method != "torchbft":
            return {case.method: [70.0] * 4}
        noise = 4.0 if case.seed % 2 else -4.0
        return {case.method: [60.0] * 4, summary.OWN_MODEL: [75, 69 + noise, 65 + noise, 70]}

    cases = plan.cases("iid", is_short=False)
    found = summary.summarize("iid", {case: qualities(case) for case in cases})["worse_than_alone"]
    assert found[f"{summary.OWN_MODEL}/none"] == {2: 5.0}
    assert [*found["torchbft/none"]] == [0, 1, 2, 3]


def test_the_hospitals_need_their_files(monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(sys, "argv", ["sites.py", "--data", str(tmp_path)])
    with pytest.raises(SystemExit):
        sites.main()
    assert "processed.cleveland.data" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in jobs.JOBS if name != "hospitals"])
def test_wrong_labels_harm_a_site_alone_in_every_job(name):
    job = replace(jobs.load(name, 0), rounds=3)

    def quality(played):
        prepared = PreparedJob(played, plan.usual_prior(name))
        (member,) = runs.METHODS["alone"](prepared.workload([0]), 0, NO_ATTACK)
        return prepared.quality(member.model, 0)

    assert quality(job.with_wrong_labels(0)) < quality(job)


def test_the_benchmark_of_faults_names_a_bug_and_nobody_without_one(monkeypatch):
    monkeypatch.setattr(jobs, "load", lambda *_: replace(tiny_job(), rounds=4))
    runs = {
        fault: {("iid", 0): play_fault("iid", fault, False, 0)} for fault in (NO_ATTACK, "low_rate")
    }
    found = {fault: faults.summarize(each, {("iid", 0): 100.0}) for fault, each in runs.items()}
    assert [(row["right_cause"], row["honest_named"]) for row in found.values()] == [(0, 0), (1, 0)]
    assert len([*faults.table(found)]) == 4
