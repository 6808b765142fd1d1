"""``torchbft calibrate`` on a small model."""

import json
import signal
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from torchbft.calibration import vote as calibration
from torchbft.cli.output import ExitCode
from torchbft.features.audit import calibration as audit
from torchbft.inference.verification.tolerance import Tolerance


@pytest.mark.slow
def test_the_tolerance_separates_honest_workers_from_cheats(
    torchbft: Callable[..., Any], tmp_path: Path
) -> None:
    path = tmp_path / "run" / "distance.json"
    options = ("--samples", "6", "--steps", "20", "--distance", "relative_l2", "--out", str(path))
    ran = torchbft("calibrate", "distance", *options, "--json")
    assert ran.code == 0, ran.err
    rows = {row["distance"]: row for row in json.loads(ran.out)["distances"]}
    tolerance = Tolerance.load(path)
    assert tolerance.distance == "relative_l2"
    assert (
        0
        < rows["relative_l2"]["honest"]
        < tolerance.epsilon
        < min(tolerance.measured["lies"].values())
    )
    assert tolerance.measured["task"] == "digits"


@pytest.mark.parametrize(
    "arguments", [("speed",), ("distance", "--dtypes", "float8"), ("distance", "--distance", "l7")]
)
def test_an_unknown_choice_is_rejected(torchbft: Callable[..., Any], arguments: list[str]) -> None:
    torchbft("calibrate", *arguments).assert_error("invalid-choice", arguments[-1])


def test_a_crashed_measurement_process_is_reported_with_its_exit_code(
    torchbft: Callable[..., Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    dying = tmp_path / "dying.py"
    dying.write_text("import os\nos.kill(os.getpid(), 4)\n")  # SIGILL
    monkeypatch.setattr(calibration, "__name__", "dying")
    monkeypatch.syspath_prepend(tmp_path)
    ran = torchbft("calibrate", "distance", "--samples", "2", "--steps", "1")
    ran.assert_error("measurement-failed", "default", "-4")


def test_sigterm_removes_the_recorded_rounds(
    torchbft: Callable[..., Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def terminate(task: object, run: object, folder: Path, rounds: int) -> None:
        assert folder.parent.parent == tmp_path
        assert signal.getsignal(signal.SIGTERM) != signal.SIG_DFL
        signal.raise_signal(signal.SIGTERM)

    monkeypatch.setattr(audit, "record_rounds", terminate)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    assert torchbft("calibrate", "audit").code == ExitCode.INTERRUPTED
    assert not list(tmp_path.glob("tmp*"))
