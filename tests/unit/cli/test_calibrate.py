"""``torchbft calibrate``: a small model, measured with several threads, batches and precisions."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from torchbft.bench import calibration
from torchbft.tensors.verification.tolerance import Tolerance


def test_the_command_measures_a_model_and_writes_the_file(
    torchbft: Callable[..., Any], tmp_path: Path
) -> None:
    path = tmp_path / "run" / "distance.json"
    options = ("--samples", "6", "--steps", "20", "--distance", "relative_l2", "--out", str(path))
    ran = torchbft("calibrate", "distance", *options, "--json")
    assert ran.code == 0, ran.err
    rows = {row["distance"]: row for row in json.loads(ran.out)["distances"]}
    kept = Tolerance.load(path)
    assert kept.distance == "relative_l2"
    assert 0 < rows["relative_l2"]["honest"] < kept.epsilon < min(kept.measured["lies"].values())
    assert kept.measured["task"] == "digits"
    assert torchbft("calibrate", "speed").code == 2
    assert torchbft("calibrate", "distance", "--dtypes", "float8").code == 2


def test_a_process_that_dies_without_a_word_is_told(
    torchbft: Callable[..., Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    dying = tmp_path / "dying.py"
    dying.write_text("import os\nos.kill(os.getpid(), 4)\n")  # as on an unknown instruction
    monkeypatch.setattr(calibration, "__name__", "dying")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    ran = torchbft("calibrate", "distance", "--samples", "2", "--steps", "1")
    assert ran.code != 0
    assert "does not run with vectors 'default': exit code -4" in ran.err
