"""``torchbft status`` and ``torchbft report`` on a directory that has only traces."""

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from torchbft.primitives.telemetry import (
    Evaluated,
    Exclusion,
    Record,
    RoundEnded,
    RunEnded,
    RunStarted,
    TraceWriter,
)

Torchbft = Callable[..., Any]
NAMES = ("a", "b", "c", "d")


def run_in_subprocess(*arguments: object, **environment: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "torchbft.cli.main", *map(str, arguments)]
    env = {**os.environ, **environment}
    return subprocess.run(command, capture_output=True, text=True, env=env, check=False)


def trace(peer: str, status: str) -> list[Record]:
    started = RunStarted(
        at=1e9, peer=peer, run_id="ab" * 32, name="tiny", members=NAMES, validators=4,
        contributors=4, f=1, quorum=3, rule="mean", codec="float32", engine="embedded",
        inner_steps=5, batch_size=8, encrypted=True, parameters=10, machine="m", versions={},
    )  # fmt: skip
    excluded = Exclusion("d", "unopened", "no-opening")
    rounds: list[Record] = []
    for number in range(2):
        rounds.append(RoundEnded(
            at=1e9 + number, round=number, void=False, accepted=("a", "b", "c"),
            refusals=(excluded,), root="ee" * 32, blocks=3, train_seconds=0.2,
            consensus_seconds=0.05,
        ))  # fmt: skip
        rounds.append(Evaluated(at=1e9 + number, round=number, loss=0.5, accuracy=0.9))
    return [started, *rounds, RunEnded(at=1e9 + 3, status=status, reason="why", rounds=2)]


@pytest.fixture
def run_dir(tmp_path: Path) -> Path:
    return write_traces(tmp_path, "finished")


def write_traces(run_dir: Path, status: str) -> Path:
    for peer in NAMES:
        directory = run_dir / "peers" / peer
        directory.mkdir(parents=True)
        writer = TraceWriter(directory / "trace.jsonl")
        for record in trace(peer, status):
            writer.write(record)
        writer.close()
    return run_dir


def test_status_prints_text_or_json(torchbft: Torchbft, run_dir: Path) -> None:
    ran = torchbft("status", run_dir)
    assert ran.code == 0
    assert "quorum 3 of 4, f = 1" in ran.out
    assert "UU" in ran.out
    data = torchbft("status", run_dir, "--json").data
    assert data["phase"] == "finished"
    assert data["rounds"] == 2
    assert data["peers"]["a"]["accuracy"] == 0.9
    assert data["last_round"]["accepted"] == ["a", "b", "c"]


def test_status_in_a_terminal_without_unicode(run_dir: Path) -> None:
    ran = run_in_subprocess("status", run_dir, PYTHONIOENCODING="ascii", PYTHONUTF8="0")
    assert ran.returncode == 0, ran.stderr
    assert ran.stdout.isascii()
    assert "quorum 3 of 4" in ran.stdout


def test_the_run_file_can_stand_in_for_the_directory(torchbft: Torchbft, run_dir: Path) -> None:
    by_directory = torchbft("status", run_dir, "--json")
    (run_dir / "run.toml").touch()
    assert (
        torchbft("status", run_dir / "run.toml", "--json").data["peers"]
        == (by_directory.data["peers"])
    )


def test_status_of_a_halted_run_exits_with_3(torchbft: Torchbft, tmp_path: Path) -> None:
    assert torchbft("status", write_traces(tmp_path, "halted"), "--json").code == 3


@pytest.mark.parametrize("command", ["status", "verify"])
def test_a_directory_without_a_run_is_rejected(
    torchbft: Torchbft, tmp_path: Path, command: str
) -> None:
    ran = torchbft(command, tmp_path)
    ran.assert_error("not-a-run-directory", f"error: {tmp_path}: ")


def test_report_writes_the_page_and_prints_its_data(
    torchbft: Torchbft, run_dir: Path, tmp_path: Path
) -> None:
    page = tmp_path / "page.html"
    ran = torchbft("report", run_dir, "--out", page, "--no-verify", "--json")
    assert ran.code == 0, ran.err
    data = ran.data
    assert data["page"] == str(page)
    assert data["matrix"]["d"]["1"]["outcome"] == "unopened"
    assert data["rounds"][0]["consensus"] == 0.05
    assert page.read_text().startswith("<!doctype html>")
    assert "wrote" in ran.err


def test_report_replaces_a_symlink_instead_of_following_it(
    torchbft: Torchbft, run_dir: Path, tmp_path: Path
) -> None:
    """The run directory may come from an untrusted source."""
    own = tmp_path / "mine"
    own.write_text("precious")
    (run_dir / "report.html").symlink_to(own)
    torchbft("report", run_dir, "--no-verify", "--json")
    assert own.read_text() == "precious"
    assert (run_dir / "report.html").read_text().startswith("<!doctype html>")


def test_report_marks_a_run_that_fails_verification(torchbft: Torchbft, run_dir: Path) -> None:
    ran = torchbft("report", run_dir, "--json")
    assert ran.data["ledger_verified"] is False
    assert ">NOT verified<" in (run_dir / "report.html").read_text()


def test_verify_fails_without_a_run_file_and_logs(torchbft: Torchbft, run_dir: Path) -> None:
    ran = torchbft("verify", run_dir, "--json")
    assert ran.code == 1
    data = ran.data
    assert data["ledger_verified"] is False
    assert "run.toml" in data["problems"][0]["where"]
    assert "problem: " in ran.err
