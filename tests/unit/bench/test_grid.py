"""Grid parsing, resumable results, tables checked against known numbers, and plots."""

from __future__ import annotations

import statistics
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch

from checks import raises
from torchbft.bench import grid as grids
from torchbft.bench import table as tables
from torchbft.bench import training
from torchbft.bench.plots import heat_maps
from torchbft.bench.setting import Setting, parse_setting
from torchbft.bench.training import TrainingOutcome
from torchbft.primitives.errors import ConfigError

SMALL: dict[str, Any] = {
    "setting": {"steps": 2, "honest": 4, "f": 1, "rule": "median"},
    "axes": {
        "gamma": [0.0, 1.0],
        "attack": ["none", "sign_flip", {"name": "alie", "search": "line", "label": "best"}],
        "seed": [0, 1],
    },
    "groups": {"both": ["sign_flip", "best"]},
    "targets": [{"gamma": 1.0, "group": "both", "accuracy": 0.5, "without_attack": 0.9}],
}


def fake_result(setting: Setting) -> dict[str, Any]:
    """Return a result line with an accuracy derived from the setting."""
    harm = {"none": 0.0, "sign_flip": 0.2, "best": 0.1 + 0.2 * setting.gamma}[setting.label]
    return {
        "key": setting.key,
        "setting": msgspec.to_builtins(setting),
        "accuracy": 0.95 - harm - 0.02 * setting.seed,
        "attack_success_rate": 0.25 if setting.label == "best" else None,
        "cpu_s": 0.1,
    }


def test_every_combination_of_the_axes_is_a_setting_with_a_key_of_its_own() -> None:
    grid = grids.parse(SMALL)
    assert len(grid.settings) == 2 * 3 * 2
    assert len({setting.key for setting in grid.settings}) == 12
    assert {setting.label for setting in grid.settings} == {"none", "sign_flip", "best"}
    assert all(setting.steps == 2 for setting in grid.settings)


@pytest.mark.parametrize(
    ("field", "value"),
    [(name, value) for name, value in {
        "task": "fashion_mnist", "standardise": False, "honest": 9, "f": 2, "gamma": 0.3,
        "rule": "median",
        "contribution": "gradient", "momentum": 0.99, "local_steps": 3, "attack": "alie",
        "strength": 2.0, "knowledge": "own", "steps": 600, "batch_size": 5,
        "learning_rate": 0.2, "weight_decay": 0.0, "seed": 7, "clean_samples": 9,
    }.items()],
)  # fmt: skip
def test_every_field_is_part_of_the_key(field: str, value: object) -> None:
    assert parse_setting({field: value}).key != Setting().key
    assert field in Setting.__struct_fields__


def test_the_key_test_covers_every_field() -> None:
    assert len(Setting.__struct_fields__) == 18


@pytest.mark.parametrize(
    ("values", "value"),
    [
        ({"speed": 1}, "speed"),
        ({"gamma": 2.0}, "2.0"),
        ({"steps": 10, "local_steps": 3}, "10"),
        ({"honest": 0}, "honest"),
        ({"attack": {"strength": 1.0}}, "strength"),
        ({"contribution": "weights"}, "weights"),
    ],
)
def test_an_invalid_setting_is_rejected_with_its_value(values: dict[str, Any], value: str) -> None:
    with raises(ConfigError, "invalid-grid") as caught:
        parse_setting(values)
    assert value in str(caught.value)


@pytest.mark.parametrize(
    ("change", "value"),
    [
        ({"axis": {}}, "axis"),
        ({"axes": {"gamma": []}}, "gamma"),
        ({"axes": {"gamma": 0.5}}, "gamma"),
        ({"groups": {"all": ["fang"]}}, "fang"),
        ({"axes": {"seed": list(range(100_001))}, "groups": {}}, "100000"),
    ],
)
def test_an_invalid_grid_is_rejected_with_its_value(change: dict[str, Any], value: str) -> None:
    with raises(ConfigError, "invalid-grid") as caught:
        grids.parse(SMALL | change)
    assert value in str(caught.value)


def test_the_bundled_grids_load() -> None:
    assert "digits" in grids.examples()
    for name in grids.examples():
        assert grids.load(name).settings


def test_a_missing_or_malformed_grid_file_is_rejected(tmp_path: Path) -> None:
    with raises(ConfigError, "grid-not-found") as caught:
        grids.load(tmp_path / "none.toml")
    assert "digits" in caught.value.hint
    for text in ("axes = [", ""):
        (tmp_path / "bad.toml").write_text(text)
        with raises(ConfigError, "invalid-grid"):
            grids.load(tmp_path / "bad.toml")


def test_an_interrupted_grid_resumes_and_redoes_a_torn_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ran: list[str] = []

    def run_setting(setting: Setting, guard: object) -> dict[str, Any]:
        ran.append(setting.key)
        if len(ran) == 5:
            raise KeyboardInterrupt
        return fake_result(setting)

    monkeypatch.setattr(grids, "run_setting", run_setting)
    settings, path = grids.parse(SMALL).settings, tmp_path / "new" / "results.jsonl"
    with pytest.raises(KeyboardInterrupt):
        grids.run(settings, grids.Results.open(path), jobs=1)
    assert len(path.read_text().splitlines()) == 4
    path.write_text(path.read_text()[:-3])  # a crash tore the fourth line
    progress: list[str] = []
    results = grids.Results.open(path)
    assert len(results.lines) == 3
    grids.run(settings, results, jobs=1, report=progress.append)
    assert sorted(set(ran)) == sorted(setting.key for setting in settings)
    assert len(ran) == 5 + 9
    assert len(grids.Results.open(path).lines) == 12
    assert progress[-1].startswith("9 of 9: ")


def test_progress_names_the_fields_in_which_runs_differ(tmp_path: Path) -> None:
    settings, progress = [Setting(steps=1, rule="median", f=f) for f in (1, 2)], list[str]()
    grids.run(settings, grids.Results(tmp_path / "results"), jobs=1, report=progress.append)
    assert progress[1].startswith("2 of 2: median f=2 γ=1.0 none seed 0: ")


def test_a_file_with_other_content_is_rejected_as_results(tmp_path: Path) -> None:
    path = tmp_path / "results.jsonl"
    path.write_text('{"key": "a", "accuracy": 1}\n[]\n')
    with raises(ConfigError, "invalid-results") as caught:
        grids.Results.open(path)
    assert "line 2" in str(caught.value)


@pytest.mark.slow
def test_several_processes_write_the_same_results_as_one(tmp_path: Path) -> None:
    settings = [parse_setting({"steps": 2, "rule": "median", "seed": seed}) for seed in (0, 1)]
    found = []
    for jobs in (1, 2):
        results = grids.Results.open(tmp_path / f"{jobs}.jsonl")
        grids.run(settings, results, jobs=jobs)
        found.append({key: line["accuracy"] for key, line in results.lines.items()})
    assert found[0] == found[1]
    assert len(found[0]) == 2


def test_a_run_uses_one_thread_and_restores_the_thread_count(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    threads: list[int] = []

    def train(_setting: Setting) -> TrainingOutcome:
        threads.append(torch.get_num_threads())
        return TrainingOutcome(0.5, False)

    monkeypatch.setattr(training, "train", train)
    before = torch.get_num_threads()
    torch.set_num_threads(3)
    try:
        assert grids.run_setting(parse_setting({}))["accuracy"] == 0.5
        assert (threads, torch.get_num_threads()) == ([1], 3)
    finally:
        torch.set_num_threads(before)


def test_the_table_holds_means_errors_and_the_worst_attack() -> None:
    grid = grids.parse(SMALL)
    table = tables.build_cells(grid, {s.key: fake_result(s) for s in grid.settings})
    assert [(cell.row, cell.gamma) for cell in table] == [("median", 0.0), ("median", 1.0)]
    assert [cell.worst["both"] for cell in table] == ["sign_flip", "best"]
    worst = table[1].worst_case("both")
    assert worst is not None
    seeds = [100 * (0.95 - 0.3), 100 * (0.95 - 0.3 - 0.02)]
    assert worst.accuracy == pytest.approx(statistics.fmean(seeds))
    assert worst.error == pytest.approx(statistics.stdev(seeds) / 2**0.5)
    assert worst.attack_success_rate == pytest.approx(25.0)
    shown = tables.format_table(grid, table)
    assert "64.0 ±1.0 best" in shown
    assert "(succeeds 25.0 %)" in shown


def test_a_worst_case_waits_for_every_attack_of_its_group() -> None:
    grid = grids.parse(SMALL)
    lines = {s.key: fake_result(s) for s in grid.settings if s.label != "best"}
    table = tables.build_cells(grid, lines)
    assert [cell.worst_case("both") for cell in table] == [None, None]
    assert table[0].attacks["sign_flip"].seeds == 2
    assert tables.check_targets(grid, table) == []
    one_seed = {s.key: fake_result(s) for s in grid.settings if s.label != "best" or not s.seed}
    assert [cell.worst_case("both") for cell in tables.build_cells(grid, one_seed)] == [None, None]
    assert "–" in tables.format_table(grid, table)


@pytest.mark.parametrize(
    ("accuracy", "without", "reached"), [(0.6, 0.9, True), (0.65, 0.9, False), (0.6, 0.95, False)]
)
def test_a_target_needs_the_worst_case_and_the_accuracy_without_attack(
    accuracy: float, without: float, reached: bool
) -> None:
    wanted = {"gamma": 1.0, "group": "both", "accuracy": accuracy, "without_attack": without}
    grid = grids.parse(SMALL | {"targets": [wanted | {"rule": "median"}]})
    found = tables.check_targets(
        grid, tables.build_cells(grid, {s.key: fake_result(s) for s in grid.settings})
    )
    assert [target["reached"] for target in found] == [reached]
    assert found[0]["worst_case_accuracy"] == pytest.approx(64.0)
    assert found[0]["without_attack"] == pytest.approx(94.0)


def test_rows_differ_by_the_fields_in_which_settings_differ() -> None:
    grid = grids.parse(SMALL | {"axes": {**SMALL["axes"], "momentum": [0.0, 0.9]}})
    rows = {cell.row for cell in tables.build_cells(grid, {})}
    assert rows == {"median momentum=0.0", "median momentum=0.9"}


@pytest.mark.slow
def test_heat_maps_show_every_group_that_is_complete(tmp_path: Path) -> None:
    grid = grids.parse(SMALL | {"groups": {"both": ["sign_flip", "best"], "one": ["best"]}})
    lines = {s.key: fake_result(s) for s in grid.settings if s.label != "sign_flip"}
    written = heat_maps(grid, tables.build_cells(grid, lines), tmp_path / "plots")
    assert [path.name for path in written] == ["worst-one.svg"]
    assert b"<svg" in written[0].read_bytes()
    again = heat_maps(grid, tables.build_cells(grid, lines), tmp_path / "again")[0]
    assert written[0].stat().st_size == pytest.approx(again.stat().st_size, rel=0.05)


TARGET = SMALL["targets"][0]


@pytest.mark.parametrize(
    ("change", "value", "hint"),
    [
        ({"target": [TARGET]}, "'target'", "'targets'?"),
        ({"targets": [TARGET | {"group": "boht"}]}, "'boht'", "'both'?"),
        ({"targets": [TARGET | {"rule": "medain"}]}, "'medain'", "'median'?"),
        ({"targets": [TARGET | {"gamma": 0.1}]}, "0.1", "0.0, 1.0"),
        ({"targets": [TARGET | {"without_atack": 0.9}]}, "without_atack", "'without_attack'?"),
        ({"targets": [TARGET | {"accuracy": 73.4}]}, "73.4", ""),
        ({"targets": [{"gamma": 1.0, "group": "both"}]}, "accuracy", ""),
        ({"targets": TARGET}, "targets", ""),
        ({"groups": {"both": []}}, "both", ""),
        ({"groups": {"both": ["signflip"]}}, "signflip", "'sign_flip'?"),
        ({"setting": {"step": 2}}, "'step'", "'steps'?"),
        ({"setting": {"contribution": "gradients"}}, "'gradients'", "'gradient'?"),
        ({"axes": {"attack": ["alie", {"name": "ipm", "label": "alie"}]}}, "'alie'", "rename"),
        ({"axes": {"attack": ["sign_flip"]}, "groups": {"both": ["sign_flip"]}}, "'none'", "add"),
        ({"axes": 3}, "axes", ""),
    ],
)
def test_a_typo_cannot_drop_a_target(change: dict[str, Any], value: str, hint: str) -> None:
    with raises(ConfigError, "invalid-grid") as caught:
        grids.parse(SMALL | change)
    assert value in str(caught.value)
    assert hint in caught.value.hint


def test_a_grid_saved_on_windows_loads(tmp_path: Path) -> None:
    text = (grids.EXAMPLES / "digits.toml").read_text(encoding="utf-8")
    (tmp_path / "grid.toml").write_text(text, encoding="utf-16", newline="\r\n")
    assert grids.load(tmp_path / "grid.toml") == grids.load("digits")
