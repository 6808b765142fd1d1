"""Heat maps: of worst cases for each group of attacks, and of speed. Needs matplotlib."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from torchbft.bench.grid import Grid
from torchbft.bench.table import AccuracyCell, opened
from torchbft.primitives.errors import ConfigError

FORMAT = "svg"
"""Sharp at every size, and a text file."""
INCHES_A_ROW, INCHES_A_COLUMN, INCHES_OF_NAMES = 0.42, 1.1, 3.4
BRIGHT = 55.0
"""Percent above which a cell is so light that its number is printed dark."""
DEEPEST = 1000.0
"""The ratio of the deepest colour: so far out that black numbers stay legible."""


def prepare_plots(folder: Path) -> None:
    """Make the folder for plots. Raises ConfigError without matplotlib."""
    try:
        import matplotlib
    except ImportError:
        hint = "pip install matplotlib, or omit --plots"
        raise ConfigError("plots need matplotlib", code="missing-dependency", hint=hint) from None
    matplotlib.use("agg")
    folder.mkdir(parents=True, exist_ok=True)


def heat_maps(grid: Grid, table: list[AccuracyCell], folder: Path) -> list[Path]:
    """Write ``worst-GROUP.svg`` for each group that has a worst case; return where they are.

    Raises ConfigError without matplotlib.
    """
    prepare_plots(folder)
    written = []
    for group in grid.groups:
        known = [cell for cell in table if cell.worst_case(group) is not None]
        if known:
            path = folder / f"worst-{group}.{FORMAT}"
            _heat_map(group, known, path)
            written.append(path)
    return written


def _heat_map(group: str, known: list[AccuracyCell], path: Path) -> None:
    from matplotlib import pyplot

    gammas = sorted({cell.gamma for cell in known})
    rows = list(dict.fromkeys(cell.row for cell in known))
    size = (INCHES_OF_NAMES + INCHES_A_COLUMN * len(gammas), 1.2 + INCHES_A_ROW * len(rows))
    figure, axes = pyplot.subplots(figsize=size, layout="constrained")
    values = [[float("nan")] * len(gammas) for _ in rows]
    for cell in known:
        worst = cell.worst_case(group)
        assert worst is not None
        row, column = rows.index(cell.row), gammas.index(cell.gamma)
        values[row][column] = worst.accuracy
        colour = "black" if worst.accuracy > BRIGHT else "white"
        label = f"{worst}\n{cell.worst[group]}\n{opened(worst)}".strip()
        axes.text(column, row, label, ha="center", va="center", color=colour, fontsize=7)
    shown = axes.imshow(values, vmin=0.0, vmax=100.0, cmap="viridis", aspect="auto")
    axes.set_xticks(range(len(gammas)), [f"γ = {gamma:g}" for gamma in gammas])
    axes.set_yticks(range(len(rows)), rows, fontsize=8)
    axes.set_title(f"Worst case over {group}", fontsize=9)
    figure.colorbar(shown, label="accuracy, percent")
    figure.savefig(path, format=FORMAT, metadata={"Date": None})
    pyplot.close(figure)


def ratio_map(results: list[dict[str, Any]], field: str, folder: Path) -> list[Path]:
    """Write ``FIELD.svg``, a ratio by rule and size, if a result has it; return where it is.

    Raises ConfigError without matplotlib.
    """
    prepare_plots(folder)
    from matplotlib import colors, pyplot

    known = {(each["rule"], (each["d"], each["n"])): each[field] for each in results if each[field]}
    if not known:
        return []
    rules, sizes = [*dict.fromkeys(rule for rule, _ in known)], sorted({size for _, size in known})
    inches = (INCHES_OF_NAMES + INCHES_A_COLUMN / 2 * len(sizes), 1.2 + INCHES_A_ROW * len(rules))
    figure, axes = pyplot.subplots(figsize=inches, layout="constrained")
    values = [[known.get((rule, size), float("nan")) for size in sizes] for rule in rules]
    shades = "RdBu_r" if field == "passes" else "RdBu"  # blue is quick
    shown = axes.imshow(values, shades, colors.LogNorm(1 / DEEPEST, DEEPEST), aspect="auto")
    figure.colorbar(shown)
    axes.set_xlabel("updates n, and coordinates of each", fontsize=8)
    for (rule, size), value in known.items():
        axes.text(sizes.index(size), rules.index(rule), f"{value:.3g}", ha="center", va="center")
    axes.set_xticks(range(len(sizes)), [f"n={n}\n{d:.0e}" for d, n in sizes], fontsize=8)
    axes.set_yticks(range(len(rules)), rules, fontsize=8)
    axes.set_title(field.replace("_", " "), fontsize=9)
    path = folder / f"{field}.{FORMAT}"
    figure.savefig(path, format=FORMAT, metadata={"Date": None})
    pyplot.close(figure)
    return [path]
