"""Heat maps of worst-case accuracy and of aggregation speed. Requires matplotlib."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from torchbft.bench.grid import Grid
from torchbft.bench.table import AccuracyCell, format_success_rate
from torchbft.primitives.errors import ConfigError

FORMAT = "svg"
"""A vector format that stays sharp at any size and is plain text."""
ROW_INCHES, COLUMN_INCHES, LABEL_INCHES = 0.42, 1.1, 3.4
LIGHT_CELL = 55.0
"""Accuracy in percent above which a cell is light enough to need dark text."""
MAX_RATIO = 1000.0
"""The ratio that gets the darkest colour, far enough out that black text stays legible."""


def prepare_plots(directory: Path) -> None:
    """Select a non-interactive backend and create the output directory.

    Raises:
        ConfigError: If matplotlib is not installed.
    """
    try:
        import matplotlib
    except ImportError:
        hint = "pip install matplotlib, or omit --plots"
        raise ConfigError("plots need matplotlib", code="missing-dependency", hint=hint) from None
    matplotlib.use("agg")
    directory.mkdir(parents=True, exist_ok=True)


def heat_maps(grid: Grid, table: list[AccuracyCell], directory: Path) -> list[Path]:
    """Write ``worst-GROUP.svg`` for each group with complete results and return the paths.

    Raises:
        ConfigError: If matplotlib is not installed.
    """
    prepare_plots(directory)
    written = []
    for group in grid.groups:
        known = [cell for cell in table if cell.worst_case(group) is not None]
        if known:
            path = directory / f"worst-{group}.{FORMAT}"
            _heat_map(group, known, path)
            written.append(path)
    return written


def _heat_map(group: str, known: list[AccuracyCell], path: Path) -> None:
    from matplotlib import pyplot

    gammas = sorted({cell.gamma for cell in known})
    rows = list(dict.fromkeys(cell.row for cell in known))
    size = (LABEL_INCHES + COLUMN_INCHES * len(gammas), 1.2 + ROW_INCHES * len(rows))
    figure, axes = pyplot.subplots(figsize=size, layout="constrained")
    values = [[float("nan")] * len(gammas) for _ in rows]
    for cell in known:
        worst = cell.worst_case(group)
        assert worst is not None
        row, column = rows.index(cell.row), gammas.index(cell.gamma)
        values[row][column] = worst.accuracy
        colour = "black" if worst.accuracy > LIGHT_CELL else "white"
        label = f"{worst}\n{cell.worst[group]}\n{format_success_rate(worst)}".strip()
        axes.text(column, row, label, ha="center", va="center", color=colour, fontsize=7)
    image = axes.imshow(values, vmin=0.0, vmax=100.0, cmap="viridis", aspect="auto")
    axes.set_xticks(range(len(gammas)), [f"γ = {gamma:g}" for gamma in gammas])
    axes.set_yticks(range(len(rows)), rows, fontsize=8)
    axes.set_title(f"Worst case over {group}", fontsize=9)
    figure.colorbar(image, label="accuracy, percent")
    figure.savefig(path, format=FORMAT, metadata={"Date": None})
    pyplot.close(figure)


def ratio_map(results: list[dict[str, Any]], field: str, directory: Path) -> list[Path]:
    """Write ``FIELD.svg``, a ratio by rule and size, if any result has that field.

    Returns:
        The paths written: one or none.

    Raises:
        ConfigError: If matplotlib is not installed.
    """
    prepare_plots(directory)
    from matplotlib import colors, pyplot

    known = {
        (result["rule"], (result["d"], result["n"])): result[field]
        for result in results
        if result[field]
    }
    if not known:
        return []
    rules, sizes = [*dict.fromkeys(rule for rule, _ in known)], sorted({size for _, size in known})
    inches = (LABEL_INCHES + COLUMN_INCHES / 2 * len(sizes), 1.2 + ROW_INCHES * len(rules))
    figure, axes = pyplot.subplots(figsize=inches, layout="constrained")
    values = [[known.get((rule, size), float("nan")) for size in sizes] for rule in rules]
    colormap = "RdBu_r" if field == "passes" else "RdBu"  # blue means fast
    image = axes.imshow(values, colormap, colors.LogNorm(1 / MAX_RATIO, MAX_RATIO), aspect="auto")
    figure.colorbar(image)
    axes.set_xlabel("number of updates n, coordinates per update", fontsize=8)
    for (rule, size), value in known.items():
        axes.text(sizes.index(size), rules.index(rule), f"{value:.3g}", ha="center", va="center")
    axes.set_xticks(range(len(sizes)), [f"n={n}\n{d:.0e}" for d, n in sizes], fontsize=8)
    axes.set_yticks(range(len(rules)), rules, fontsize=8)
    axes.set_title(field.replace("_", " "), fontsize=9)
    path = directory / f"{field}.{FORMAT}"
    figure.savefig(path, format=FORMAT, metadata={"Date": None})
    pyplot.close(figure)
    return [path]
