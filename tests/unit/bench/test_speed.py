"""How the speed benchmark interleaves, repeats and compares its contenders."""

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

    def fails(_updates_ND: Tensor) -> Tensor:
        raise ValueError("not for so many rows")

    found = {name: lambda x, name=name: called(name, x) for name in calls}
    others = found | {"fails": fails, "nan": lambda x: x[0] * torch.nan}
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
    assert [*row["failed"]] == ["fails", "nan"]


@pytest.mark.slow
@pytest.mark.parametrize("rule", sorted({point.rule for point in speed.load("speed")}))
def test_every_rule_of_the_grid_can_be_measured(rule: str) -> None:
    assert speed.measure(Point(rule, n=10, d=20))["passes"] > 0.0


def test_only_sizes_that_a_rule_cannot_take_are_left_out() -> None:
    points = speed.load("sizes")
    assert {point.n for point in points if point.rule == "smea"} == {5, 10, 20}
    assert {point.n for point in points if point.rule == "bulyan"} == {5, 10, 20, 30, 64}


def test_points_where_a_library_is_faster_are_listed() -> None:
    rows = [
        {"key": key, "speedup_vs_best_library": fast, "deterministic_speedup": exact}
        for key, fast, exact in (("a", 0.9, 0.5), ("b", 1.1, 0.99), ("c", None, None))
    ]
    assert speed.slower_than_libraries(rows) == {"fast": ["a"], "deterministic": ["a", "b"]}


def test_a_library_that_modifies_its_input_does_not_affect_the_next_call(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    seen = []

    def clipping(x_ND: torch.Tensor) -> torch.Tensor:
        seen.append(float(x_ND.sum()))
        return x_ND[0].mul_(0.5)

    monkeypatch.setattr(speed, "libraries", lambda rule, n, f: {"clipping": clipping})
    speed.measure(speed.Point("median", 5, 100))
    assert len(seen) > len(set(seen)) == 1


@pytest.mark.slow
def test_a_result_with_other_library_versions_is_measured_again(tmp_path: Path) -> None:
    point, results, progress = Point("median", 5, 100), Results(tmp_path / "results.jsonl"), []
    results.add({"key": point.key, "versions": speed.versions()})
    speed.run([point], results, progress.append)
    assert not progress
    results.add({"key": point.key, "versions": speed.versions() | {"byzfl": "0"}})
    speed.run([point], results, progress.append)
    assert Results.open(results.path).lines[point.key]["passes"] > 0.0


def test_a_stalled_cpu_clock_falls_back_to_wall_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clocks = SimpleNamespace(process_time=lambda: 7.0, perf_counter=count().__next__)
    monkeypatch.setattr(speed, "time", clocks)
    assert speed.measure(Point("median", 5, 8))["cpu_ms"] == 1e3


def test_the_libraries_run_before_each_mode(monkeypatch: pytest.MonkeyPatch) -> None:
    called: list[str] = []

    def recording(*names: str) -> dict[str, speed.Call]:
        return {name: lambda x_ND, name=name: called.append(name) or x_ND[0] for name in names}

    monkeypatch.setattr(speed, "libraries", lambda rule, n, f: recording("library"))
    monkeypatch.setattr(speed, "_ours", lambda point, updates_ND: recording(*speed.SPEEDUPS))
    speed.measure(Point("median", 5, 8))
    assert called[:8] == ["library", "fast", "library", "deterministic"] * 2
