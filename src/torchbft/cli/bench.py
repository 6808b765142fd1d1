"""``torchbft bench``: grids of runs, from a file, to a results file, tables and plots."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from torchbft.cli.output import ExitCode, Json, emit, print_status, stop
from torchbft.cli.user_code import user_code_errors
from torchbft.primitives.errors import ConfigError

KINDS = {"accuracy": "digits", "aggregation": "speed"}
"""What is measured, and the grid for it."""
RESULTS = "results.jsonl"


def bench(
    kind: Annotated[str, typer.Argument(help=f"What is measured: {', '.join(KINDS)}.")],
    grid: Annotated[
        str | None,
        typer.Argument(help="A TOML file, or a grid of torchbft; default digits, and speed."),
    ] = None,
    out: Annotated[
        Path | None, typer.Option(help="Folder of results; default runs/bench-GRID.")
    ] = None,
    jobs: Annotated[int, typer.Option(help="Processes; 0: one per core.", min=0)] = 0,
    plots: Annotated[bool, typer.Option(help="Draw heat maps (needs matplotlib).")] = False,
    table_only: Annotated[
        bool, typer.Option("--table-only", help="Run nothing; show what is there.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Measure how accurate models get under attack, or how fast the aggregation rules are.

    Results go to OUT/results.jsonl, a line a run; a second start goes on where the first stopped.
    accuracy: the table shows the worst attack of each group. Exit code 1 if a target of the grid is
    missed, or not measured yet. aggregation: CPU time beside one pass over memory and beside other
    libraries where they are installed, on one core.

    Example: torchbft bench accuracy digits --plots
    """
    if kind not in KINDS:
        raise ConfigError(f"cannot bench {kind[:40]!r}", hint=f"one of {', '.join(KINDS)}")
    grid = grid or KINDS[kind]
    folder = out or Path("runs") / f"bench-{Path(grid).stem}"
    if plots:  # before hours are spent
        from torchbft.bench.plots import prepare_plots

        prepare_plots(folder)
    if kind == "aggregation":
        found, text = aggregation(grid, folder, plots=plots, table_only=table_only)
        emit(found, as_json=as_json, text=text)
        return
    found, text = accuracy(grid, folder, jobs, plots=plots, table_only=table_only)
    emit(found, as_json=as_json, text=text)
    if not found["reached"]:
        raise stop(ExitCode.CHECK_FAILED)


def accuracy(
    name: str, folder: Path, jobs: int, *, plots: bool, table_only: bool
) -> tuple[dict[str, Any], str]:
    """Run what is left of a grid; what to print as JSON, and for people."""
    from torchbft.bench import grid as grids
    from torchbft.bench import table as tables

    grid = grids.load(name)
    results = grids.Results.open(folder / RESULTS)
    if not table_only:
        grids.run(grid.settings, results, jobs=jobs, report=print_status, guard=user_code_errors)
    table = tables.build_cells(grid, results.lines)
    drawn = []
    if plots:
        from torchbft.bench.plots import heat_maps

        drawn = heat_maps(grid, table, folder)
    targets = tables.check_targets(grid, table)
    missing = sum(setting.key not in results.lines for setting in grid.settings)
    found = {
        "grid": name,
        "results": str(results.path),
        "runs": len(grid.settings),
        "missing": missing,
        "worst_case_accuracy": [as_row(grid, cell) for cell in table],
        "targets": targets,
        "reached": all(target["reached"] for target in targets) and not (missing and grid.targets),
        "plots": [str(path) for path in drawn],
    }
    lines = [tables.format_table(grid, table), *map(sentence, targets), *map(str, drawn)]
    if missing:
        lines += [f"{missing} of {len(grid.settings)} runs are missing: start without --table-only"]
    return found, "\n".join(lines)


def aggregation(
    name: str, folder: Path, *, plots: bool, table_only: bool
) -> tuple[dict[str, Any], str]:
    """Measure what is left of a grid; what to print as JSON, and for people."""
    from torchbft.bench import speed
    from torchbft.bench.grid import Results

    points, results = speed.load(name), Results.open(folder / RESULTS)
    if not table_only:
        speed.run(points, results, print_status)
    rows = [results.lines[point.key] for point in points if point.key in results.lines]
    drawn: list[str] = []
    if plots:
        from torchbft.bench.plots import ratio_map

        for field in ("passes", *speed.SPEEDUPS.values()):
            drawn += map(str, ratio_map(rows, field, folder))
    slower = speed.slower_than_libraries(rows)
    found = {"versions": speed.versions(), "results": rows, "slower": slower, "plots": drawn}
    lost = [f"a library is faster than {mode}: {key}" for mode in slower for key in slower[mode]]
    return found, "\n".join([*map(speed.format_result, rows), *lost, *drawn])


def as_row(grid: Any, cell: Any) -> dict[str, Any]:
    """One cell for JSON: the worst of each group, and every attack."""
    worst = {group: cell.worst_case(group) for group in grid.groups}
    return {
        "row": cell.row,
        "gamma": cell.gamma,
        "worst": {
            group: None if found is None else {"attack": cell.worst[group], **vars(found)}
            for group, found in worst.items()
        },
        "attacks": {label: vars(found) for label, found in cell.attacks.items()},
    }


def sentence(target: dict[str, Any]) -> str:
    """One target for people."""
    mark = "reached" if target["reached"] else "MISSED"
    error = target["standard_error"]
    shown = f"{target['worst_case_accuracy']:.1f}" + ("" if error is None else f" ±{error:.1f}")
    return f"{mark}: {target['row']} at γ={target['gamma']}: {shown}, target {target['target']:.1f}"
