"""The learning benchmark measures what it claims, and resumes after an interruption."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import learning
import pytest
import torch
from parts.learning import models as learning_models
from parts.learning import runs as learning_runs
from parts.learning.models import CONTEXT, Llama, Workload
from parts.learning.runs import Trial, train

ALONE = {400: 3.0, 800: 2.0, 3200: 1.5}


@pytest.fixture(autouse=True)
def tiny(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace the text with the alphabet, repeated, and shorten the one-machine runs."""
    windows_WT = (torch.arange(26)[:, None] + torch.arange(CONTEXT + 1)) % 26
    workload = Workload(lambda: Llama(26), windows_WT, windows_WT[:1])
    monkeypatch.setattr(learning_runs, "load_workload", lambda name: workload)
    monkeypatch.setattr(learning, "LENGTHS", (0.5, 1, 2))
    monkeypatch.setattr(torch, "set_num_threads", lambda count: None)


@pytest.mark.parametrize(
    ("loss", "steps", "kind"),
    [
        (2.0, 800, "interpolated"),
        (1.75, 1600, "interpolated"),
        (1.5, 3200, "interpolated"),
        (4.0, 200, "extrapolated"),
        (1.0, 3200, "lower bound"),
        (None, 0, "diverged"),
    ],
)
def test_equivalent_steps_are_interpolated_in_log_steps(
    loss: float | None, steps: int, kind: str
) -> None:
    assert learning.equivalent_steps(loss, ALONE) == (pytest.approx(steps), kind)


def test_one_machine_runs_that_do_not_improve_are_ignored() -> None:
    noisy = ALONE | {1000: 2.1, 2000: None, 6400: 1.6}
    for loss in (1.0, 1.75, 2.05):
        assert learning.equivalent_steps(loss, noisy) == learning.equivalent_steps(loss, ALONE)


def test_the_llama_does_not_see_later_characters() -> None:
    model, text_BT = Llama(2), torch.zeros(1, CONTEXT, dtype=torch.int64)
    before = model(text_BT)
    text_BT[0, 5] = 1
    changed = (model(text_BT) != before).any(dim=2)[0]
    assert changed.tolist() == [position >= 5 for position in range(CONTEXT)]


def test_one_member_with_a_plain_outer_step_trains_like_one_machine() -> None:
    alone = Trial("llama", 0.05, 6, seed=1)
    outer, training = {"learning_rate": 1.0, "momentum": 0.0}, {"inner_steps": 2, "rounds": 3}
    settings = {"outer": outer, "training": training, "aggregation": {"rule": "mean"}}
    expected = train(alone)["loss"]
    assert train(replace(alone, settings=settings))["loss"] == pytest.approx(expected, rel=1e-4)
    assert train(replace(alone, members=2))["loss"] != pytest.approx(expected, rel=1e-4)


def test_a_diverged_run_has_no_loss() -> None:
    alone = Trial("llama", 1e30, 4, seed=1)
    settings = {"training": {"inner_steps": 2, "rounds": 2}}
    assert train(alone)["loss"] is None
    assert train(replace(alone, members=4, settings=settings))["loss"] is None


@pytest.mark.slow
def test_overlap_changes_the_loss_only_slightly() -> None:
    settings = {"training": {"inner_steps": 4, "rounds": 3, "overlap": True}}
    waiting = Trial("llama", 0.01, 12, seed=0, members=4, settings=settings)
    trials = (
        waiting,
        replace(waiting, head_start=4),
        replace(waiting, head_start=4, merges_plainly=True),
    )
    losses = [train(trial)["loss"] for trial in trials]
    assert len(set(losses)) == 3
    assert losses == pytest.approx([losses[0]] * 3, rel=0.2)


@pytest.mark.slow
def test_every_cell_is_reported_and_only_changed_settings_are_trained_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    pytest.importorskip("matplotlib")
    monkeypatch.setitem(learning_models.LEARNING_RATES, "llama", (1e-3, 4e-2))
    sizes = "--models llama --steps 4 --members 4 --inner-steps 2 --jobs 1"
    arguments = [*sizes.split(), "--out", str(tmp_path)]
    assert learning.main([*arguments, "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    study = report["models"]["llama"]
    rows = {row["scheme"]: row for row in study["rows"]}
    assert study["learning_rate"] == 4e-2
    assert rows["alone"]["speedup"] == pytest.approx(1.0)
    assert rows["diloco"]["loss"] == min(rows["diloco"]["tried"].values())
    assert len({rows[scheme]["loss"] for scheme in learning.SCHEMES}) == len(learning.SCHEMES)
    assert rows["sparseloco"]["compression_ratio"] > 50
    assert all(Path(path).stat().st_size for path in report["plots"])

    trained: list[Trial] = []
    monkeypatch.setattr(learning, "train", lambda trial: trained.append(trial) or train(trial))
    monkeypatch.setattr(learning, "plot_model", lambda *given: "")
    assert learning.main(arguments) == 0
    assert f"{rows['mask']['loss']:.3f}" in capsys.readouterr().out
    assert not trained
    arguments += ["--schemes", "diloco", "dense"]
    for option in (["--outer", '{"momentum": 0.123}'], ["--retrain"]):
        assert learning.main([*arguments, *option]) == 0
    assert [trial.settings["outer"]["momentum"] == 0.123 for trial in trained] == [True, False]
