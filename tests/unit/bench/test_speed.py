"""Who takes turns in a measurement of speed."""

from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch import Tensor

from torchbft.bench import speed
from torchbft.bench.grid import Results
from torchbft.bench.speed import Point


def test_a_library_that_takes_minutes_is_called_once(monkeypatch: pytest.MonkeyPatch) -> None:
    calls = {"quick": 0, "slow": 0}

    def called(name: str, updates_ND: Tensor) -> Tensor:
        calls[name] += 1
        return updates_ND.mean(0)

    def refuses(_updates_ND: Tensor) -> Tensor:
        raise ValueError("not for so many rows")

    found = {name: lambda x, name=name: called(name, x) for name in calls}
    others = found | {"refuses": refuses, "nan": lambda x: x[0] * torch.nan}
    monkeypatch.setattr(speed, "libraries", lambda rule, n, f: others)
    clock, ticks = SimpleNamespace(perf_counter=float), count()
    clock.process_time = lambda: 60.0 * calls["slow"] + 1e-3 * next(ticks)
    monkeypatch.setattr(speed, "time", clock)
    row = speed.measure(Point("median", n=5, d=1000))
    assert calls["slow"] == 1
    assert calls["quick"] > Point("median", n=5, d=1000).repetitions
    assert row["called_once"] == ["slow"]
    assert [*row["libraries_ms"]] == ["quick", "slow"]
    assert row["libraries_ms"]["slow"] > 60_000.0
    assert row["best_library"] == "quick"
    assert [*row["failed"]] == ["refuses", "nan"]


@pytest.mark.parametrize("rule", sorted({point.rule for point in speed.load("speed")}))
def test_every_rule_of_the_grid_can_be_measured(rule: str) -> None:
    assert speed.measure(Point(rule, n=10, d=20))["passes"] > 0.0


def test_only_sizes_that_a_rule_cannot_take_are_left_out() -> None:
    points = speed.load("sizes")
    assert {point.n for point in points if point.rule == "smea"} == {5, 10, 20}
    assert {point.n for point in points if point.rule == "bulyan"} == {5, 10, 20, 30, 64}


def test_where_a_library_is_faster_is_told() -> None:
    rows = [
        {"key": key, "speedup_vs_best_library": fast, "deterministic_speedup": exact}
        for key, fast, exact in (("a", 0.9, 0.5), ("b", 1.1, 0.99), ("c", None, None))
    ]
    assert speed.slower_than_libraries(rows) == {"fast": ["a"], "deterministic": ["a", "b"]}


def test_a_library_that_writes_to_the_updates_does_not_change_those_of_the_next(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    seen = []

    def clipping(x_ND: torch.Tensor) -> torch.Tensor:
        seen.append(float(x_ND.sum()))
        return x_ND[0].mul_(0.5)

    monkeypatch.setattr(speed, "libraries", lambda rule, n, f: {"clipping": clipping})
    speed.measure(speed.Point("median", 5, 100))
    assert len(seen) > len(set(seen)) == 1


def test_a_result_from_before_a_library_came_is_measured_anew(tmp_path: Path) -> None:
    point, results, said = Point("median", 5, 100), Results(tmp_path / "results.jsonl"), []
    results.add({"key": point.key, "versions": speed.versions()})
    speed.run([point], results, said.append)
    assert not said
    results.add({"key": point.key, "versions": speed.versions() | {"byzfl": "0"}})
    speed.run([point], results, said.append)
    assert Results.open(results.path).lines[point.key]["passes"] > 0.0


def test_a_cpu_clock_that_stands_still_gives_no_time_of_zero(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clocks = SimpleNamespace(process_time=lambda: 7.0, perf_counter=count().__next__)
    monkeypatch.setattr(speed, "time", clocks)
    assert speed.measure(Point("median", 5, 8))["cpu_ms"] == 1e3


def test_no_mode_of_ours_runs_right_behind_the_other(monkeypatch: pytest.MonkeyPatch) -> None:
    called: list[str] = []

    def telling(*names: str) -> dict[str, speed.Call]:
        return {name: lambda x_ND, name=name: called.append(name) or x_ND[0] for name in names}

    monkeypatch.setattr(speed, "libraries", lambda rule, n, f: telling("library"))
    monkeypatch.setattr(speed, "_ours", lambda point, updates_ND: telling(*speed.SPEEDUPS))
    speed.measure(Point("median", 5, 8))
    assert called[:8] == ["library", "fast", "library", "deterministic"] * 2
