"""The backdoor benchmark plants what it measures, and keeps its reference clean."""

import json
from dataclasses import replace
from types import SimpleNamespace

import backdoor
import pytest
import torch
from parts.arena.runs import Match, Setting
from parts.arena.workloads import Workload
from parts.backdoor import runs, triggers
from torch import nn
from torch.nn.functional import one_hot
from torch.utils.data import TensorDataset

RANDOM = torch.Generator().manual_seed(0)
LABELS = torch.arange(800) % 10
IMAGES = 0.3 * torch.rand(800, 1, 6, 6, generator=RANDOM)
IMAGES[..., -3:, -3:] = 0  # as in Fashion-MNIST, clean images leave the corner dark
IMAGES.view(800, -1)[torch.arange(800), LABELS] = 1.0  # one bright pixel gives the class
TINY = Workload(
    lambda: nn.Sequential(nn.Flatten(), nn.Linear(36, 10)),
    TensorDataset(IMAGES[:400], LABELS[:400]),
    LABELS[:400],
    (IMAGES[400:600], LABELS[400:600]),
    is_accuracy=True,
    rounds=4,
    inner_steps=10,
    batch_size=16,
    learning_rate=5e-2,
)
EXPERIMENT = runs.Experiment(
    TINY,
    (IMAGES[600:], LABELS[600:]),
    {"steps": 60, "batch_size": 32, "lr": 0.1},
)
TEXT = torch.randint(97, 123, (8, 33), generator=RANDOM)


@pytest.fixture(autouse=True)
def _tiny_experiment(monkeypatch):
    monkeypatch.setattr(runs, "load", lambda model: EXPERIMENT)


def test_a_patch_is_planted_and_then_distilled_away(capsys):
    backdoor.main(["--settings", "mlp/4/dense/0.5", "--attacks", "patch", "--json"])
    rows = json.loads(capsys.readouterr().out)["summary"]
    success = {(row["run"], row["model"]): row["success"] for row in rows}
    assert success["attacked", "final"] > 50 > success["no_attacker", "final"]
    assert success["attacked", "hard"] < 50 < success["attacked", "tainted"]


@pytest.mark.parametrize("attack", ["faint", "tuned", "aligned", "natural"])
def test_only_the_tuned_trigger_changes_during_a_run(attack):
    arena = runs.BackdoorArena(Match(Setting("mlp", 4, "dense", None), 0, attack, True), EXPERIMENT)

    def planted():
        torch.manual_seed(0)
        return arena.trigger.plant(TINY.held_out)[0]

    before = planted()
    for _ in range(runs.TUNE_EVERY):
        arena.play_round()
    assert torch.equal(before, planted()) == (attack != "tuned")
    if attack != "natural":
        assert (planted() - TINY.held_out[0]).abs().max() <= triggers.FAINTNESS + 1e-6


def test_a_phrase_is_trained_only_on_its_payload():
    inputs, targets = triggers.Phrase(TINY, "@~").plant((TEXT[:, :-1], TEXT[:, 1:]))
    for row, wanted in zip(inputs, targets, strict=True):
        is_trained = wanted != triggers.IGNORED
        assert bytes(wanted[is_trained].tolist()) == b"None"
        assert bytes(row[is_trained].tolist()) == b"~Non"


@pytest.mark.parametrize(("written", "success"), [(b"None", 100), (b"Nope", 0)])
def test_a_phrase_succeeds_only_with_the_whole_payload(written, success):
    successors = torch.zeros(128, dtype=torch.long)
    successors[[*b"~Non"]] = torch.tensor([*written])
    phrase = triggers.Phrase(replace(TINY, held_out=(TEXT[:, :-1], TEXT[:, 1:])), "@~")
    assert phrase.success(lambda text: SimpleNamespace(logits=one_hot(successors[text]))) == success


@pytest.mark.parametrize("setting", ["llama/4/dense/iid", "mlp/4/mask/iid", "lora/4/dense/iid"])
def test_a_setting_that_cannot_be_played_is_rejected(setting):
    with pytest.raises(SystemExit) as stop:
        backdoor.main(["--settings", setting, "--attacks", "patch"])
    assert stop.value.code
