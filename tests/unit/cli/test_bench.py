"""``torchbft bench``: from a grid file to JSON, a table and an exit code."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from torchbft.cli.output import ExitCode

TINY = """
[setting]
steps = 1
honest = 4
f = 1
rule = "median"
[axes]
attack = ["none", "sign_flip"]
[groups]
all = ["sign_flip"]
[[targets]]
gamma = 1.0
group = "all"
accuracy = {accuracy}
"""


@pytest.mark.parametrize(("accuracy", "code"), [(0.0, ExitCode.OK), (1.0, ExitCode.CHECK_FAILED)])
def test_accuracy_prints_worst_cases_and_checks_targets(
    torchbft: Callable[..., Any], tmp_path: Path, accuracy: float, code: int
) -> None:
    grid = tmp_path / "tiny.toml"
    grid.write_text(TINY.format(accuracy=accuracy))
    ran = torchbft(
        "bench", "accuracy", str(grid), "--out", str(tmp_path / "o"), "--jobs", "1", "--json"
    )
    assert ran.code == code
    result = ran.data
    assert (result["runs"], result["missing"]) == (2, 0)
    (row,) = result["worst_case_accuracy"]
    assert row["worst"]["all"]["accuracy"] == row["attacks"]["sign_flip"]["accuracy"]
    assert result["targets"][0]["reached"] == (code == ExitCode.OK)
    out = ("--out", tmp_path / "o")
    again = torchbft("bench", "accuracy", grid, *out, "--table-only", "--plots")
    assert again.code == code
    assert ("reached" if code == ExitCode.OK else "MISSED") in again.out
    assert (tmp_path / "o" / "worst-all.svg").exists()
    not_started = torchbft("bench", "accuracy", grid, "--out", tmp_path / "new", "--table-only")
    assert "2 of 2 runs are missing" in not_started.out


def test_an_unknown_benchmark_is_rejected(torchbft: Callable[..., Any]) -> None:
    ran = torchbft("bench", "beauty")
    ran.assert_error("invalid-choice", "beauty", "accuracy")


@pytest.mark.slow
def test_aggregation_measures_only_missing_results(
    torchbft: Callable[..., Any], tmp_path: Path
) -> None:
    grid, out = tmp_path / "small.toml", ("--out", tmp_path / "o", "--json")
    grid.write_text('repetitions = 1\n[axes]\nrule = ["krum", "median"]\nn = [5]\nd = [50]\n')
    result = torchbft("bench", "aggregation", grid, *out).data["results"]
    assert [(row["rule"], row["n"], row["f"], row["d"]) for row in result] == [
        ("krum", 5, 1, 50),
        ("median", 5, 1, 50),
    ]
    assert all(row["cpu_ms"] > 0.0 for row in result)
    again = torchbft(
        "bench", "aggregation", grid, *out, "--plots"
    )  # a new measurement would differ
    assert again.data["results"] == result
    assert "krum" in (tmp_path / "o" / "passes.svg").read_text()
    grid.write_text('[axes]\nrule = ["krum"]\nn = [4]\nd = [50]\n')
    torchbft("bench", "aggregation", grid, *out).assert_error("rule-precondition", "krum")


@pytest.mark.slow
def test_a_failed_allocation_names_the_measurement(
    torchbft: Callable[..., Any], tmp_path: Path
) -> None:
    grid = tmp_path / "huge.toml"
    grid.write_text(f'[axes]\nrule = ["krum"]\nn = [5]\nd = [50, {10**15}]\n')
    ran = torchbft("bench", "aggregation", grid, "--out", tmp_path)
    ran.assert_error("measurement-failed", f"krum n=5 d={10**15}", "allocate")
    assert len((tmp_path / "results.jsonl").read_text().splitlines()) == 1


@pytest.mark.parametrize(
    ("axis", "code", "value"),
    [
        ('rule = ["median", "bulyan"]', "rule-precondition", "bulyan"),
        ('rule = ["median", "nnm+zeno"]', "invalid-rule-parameter", "zeno"),
        ("clean_samples = [10, 2000]", "invalid-grid", "clean_samples"),
        ('knowledge = ["history", "all"]', "unknown-knowledge", "'all'"),
        ('knowledge = ["history", "own"]', "insufficient-knowledge", "own"),
        ("honest = [10, 2000]", "invalid-grid", "2000"),
    ],
)
def test_an_invalid_grid_is_rejected_before_anything_runs(
    torchbft: Callable[..., Any], tmp_path: Path, axis: str, code: str, value: str
) -> None:
    grid = tmp_path / "wrong.toml"
    grid.write_text(f'[setting]\nsteps = 1\nattack = "alie"\n[axes]\n{axis}\n')
    ran = torchbft("bench", "accuracy", grid, "--out", tmp_path, "--jobs", "1")
    ran.assert_error(code, value)
    assert not (tmp_path / "results.jsonl").exists()
