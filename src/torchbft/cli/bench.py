"""``torchbft bench``: run a benchmark grid, and print its tables and plots."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from torchbft.cli.options import Jobs, Json
from torchbft.cli.output import ExitCode, print_result
from torchbft.primitives.console import print_status
from torchbft.primitives.spelling import check_choice
from torchbft.primitives.user_code import user_code_errors

if TYPE_CHECKING:
    from torchbft.bench.grid import Grid
    from torchbft.bench.table import AccuracyCell

DEFAULT_GRIDS = {"accuracy": "digits", "aggregation": "speed"}
"""The built-in grid for each kind of benchmark."""
RESULTS_FILE = "results.jsonl"


def bench(
    kind: Annotated[str, typer.Argument(help="Benchmark to run: accuracy or aggregation.")],
    grid: Annotated[
        str | None,
        typer.Argument(
            help="A TOML file or the name of a built-in grid. Default: digits for accuracy, speed"
            " for aggregation."
        ),
    ] = None,
    out: Annotated[
        Path | None, typer.Option(help="Directory for the results. Default: runs/bench-GRID.")
    ] = None,
    jobs: Jobs = 0,
    plots: Annotated[bool, typer.Option(help="Draw heat maps (needs matplotlib).")] = False,
    table_only: Annotated[
        bool, typer.Option("--table-only", help="Print existing results without running anything.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Benchmark accuracy under attack, or aggregation speed.

    Each result is appended to OUT/results.jsonl, so an interrupted benchmark resumes where it
    stopped. accuracy shows the worst attack in each group, and exits with 1 if a target in the grid
    is missed or not measured yet. aggregation shows single-core CPU time, relative to one pass over
    memory and to other libraries if they are installed.

    Only accuracy uses --jobs.

    Example: torchbft bench accuracy digits --plots
    """
    check_choice("KIND", kind, tuple(DEFAULT_GRIDS))
    grid = grid or DEFAULT_GRIDS[kind]
    directory = out or Path("runs") / f"bench-{Path(grid).stem}"
    if plots:  # fail now if plotting cannot work, not after hours of measuring
        from torchbft.bench.plots import prepare_plots

        prepare_plots(directory)
    if kind == "accuracy":
        data, text = _accuracy(grid, directory, jobs, plots=plots, table_only=table_only)
    else:
        data, text = _aggregation(grid, directory, plots=plots, table_only=table_only)
    print_result(data, as_json=as_json, text=text)
    if kind == "accuracy" and not data["reached"]:
        raise typer.Exit(ExitCode.CHECK_FAILED)


def _accuracy(
    name: str, directory: Path, jobs: int, *, plots: bool, table_only: bool
) -> tuple[dict[str, Any], str]:
    """Run the missing settings of an accuracy grid, and return the output as JSON and as text."""
    from torchbft.bench import grid as grids
    from torchbft.bench import table as tables

    grid = grids.load(name)
    results = grids.Results.open(directory / RESULTS_FILE)
    if not table_only:
        grids.run(grid.settings, results, jobs=jobs, report=print_status, guard=user_code_errors)
    cells = tables.build_cells(grid, results.lines)
    images: list[str] = []
    if plots:
        from torchbft.bench.plots import heat_maps

        images += map(str, heat_maps(grid, cells, directory))
    targets = tables.check_targets(grid, cells)
    missing = sum(setting.key not in results.lines for setting in grid.settings)
    data = {
        "grid": name,
        "results": str(results.path),
        "runs": len(grid.settings),
        "missing": missing,
        "worst_case_accuracy": [_cell_data(grid, cell) for cell in cells],
        "targets": targets,
        "reached": all(target["reached"] for target in targets) and not (missing and grid.targets),
        "plots": images,
    }
    lines = [tables.format_table(grid, cells), *map(_format_target, targets), *images]
    if missing:
        lines += [f"{missing} of {len(grid.settings)} runs are missing; rerun without --table-only"]
    return data, "\n".join(lines)


def _aggregation(
    name: str, directory: Path, *, plots: bool, table_only: bool
) -> tuple[dict[str, Any], str]:
    """Measure the missing points of a speed grid, and return the output as JSON and as text."""
    from torchbft.bench import speed
    from torchbft.bench.grid import Results

    points, results = speed.load(name), Results.open(directory / RESULTS_FILE)
    if not table_only:
        speed.run(points, results, print_status)
    rows = [results.lines[point.key] for point in points if point.key in results.lines]
    images: list[str] = []
    if plots:
        from torchbft.bench.plots import ratio_map

        for field in ("passes", *speed.SPEEDUPS.values()):
            images += map(str, ratio_map(rows, field, directory))
    slower = speed.slower_than_libraries(rows)
    data = {"versions": speed.versions(), "results": rows, "slower": slower, "plots": images}
    notes = [f"slower than another library ({m}): {key}" for m in slower for key in slower[m]]
    return data, "\n".join([*map(speed.format_result, rows), *notes, *images])


def _cell_data(grid: Grid, cell: AccuracyCell) -> dict[str, Any]:
    worst = {group: cell.worst_case(group) for group in grid.groups}
    return {
        "row": cell.row,
        "gamma": cell.gamma,
        "worst": {
            group: None if score is None else {"attack": cell.worst[group], **vars(score)}
            for group, score in worst.items()
        },
        "attacks": {label: vars(score) for label, score in cell.attacks.items()},
    }


def _format_target(target: dict[str, Any]) -> str:
    mark = "reached" if target["reached"] else "MISSED"
    error = target["standard_error"]
    value = f"{target['worst_case_accuracy']:.1f}" + ("" if error is None else f" ±{error:.1f}")
    return f"{mark}: {target['row']} at γ={target['gamma']}: {value}, target {target['target']:.1f}"
