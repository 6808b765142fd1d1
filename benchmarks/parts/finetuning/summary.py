"""From the runs' rows to the seconds that each method needs for a target quality."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from parts.finetuning.sites import Case, Row, mean_rows

CPU_PARTS = ("training", "judging", "exchange", "node")
SMOOTHED_ROUNDS = 3
LABELS = {
    "pooled": "One machine with all the data",
    "converged": "One machine, once it stops gaining",
    "one_site": "One site alone",
    "FedAvg": "Flower, FedAvg",
    "FedAvgM": "Flower, FedAvgM",
    "MultiKrum": "Flower, Multi-Krum",
}

Curves = dict[str, dict[str, list[Row]]]
"""The mean rows of the seeds, by setting and method."""


def curves_of(results: Mapping[Case, Sequence[Row]]) -> Curves:
    """Group the runs, and average their seeds."""
    seeds = defaultdict[tuple[str, str], list[Sequence[Row]]](list)
    for case, rows in results.items():
        data = f"Dirichlet {case.alpha}" if case.alpha else "IID"
        method = f"{case.method}, attacked" if case.is_attacked else case.method
        seeds[f"{case.workload}, {data}", method].append(rows)
    curves: Curves = defaultdict(dict)
    for (setting, method), found in seeds.items():
        curves[setting][method] = [row | {"seeds": len(found)} for row in mean_rows(found)]
    return curves


def cpu_seconds(row: Row) -> float:
    """Return a member's CPU time up to a row, without evaluation."""
    return sum(row[part] for part in CPU_PARTS)


def final_score(rows: Sequence[Row]) -> float:
    """Return the mean score of the last rounds."""
    last = rows[-SMOOTHED_ROUNDS:]
    return sum(row["score"] for row in last) / len(last)


def at_target(rows: Sequence[Row], target: float) -> Row | None:
    """Return the first row whose score reaches the target."""
    return next((row for row in rows if row["score"] >= target), None)


def time_ratio(rows: Sequence[Row], reference: Sequence[Row]) -> float:
    """Compare the seconds that two methods need for the best quality that both reach."""
    target = min(max(row["score"] for row in curve) for curve in (rows, reference))
    own, other = (at_target(curve, target) or curve[-1] for curve in (rows, reference))
    return cpu_seconds(own) / cpu_seconds(other)


def summarize(methods: Mapping[str, Sequence[Row]]) -> dict[str, Any]:
    """Compare one setting's methods. The target is what training on pooled data ends with."""
    target = final_score(methods["pooled"])
    reference = at_target(methods["pooled"], target) or methods["pooled"][-1]
    found: dict[str, Any] = {"target": abs(target)}
    for name, rows in methods.items():
        row = at_target(rows, target)
        found[name] = {
            "seconds": row and cpu_seconds(row),
            "over_pooled": row and cpu_seconds(row) / cpu_seconds(reference),
            "at_target": row,
            "at_end": rows[-1],
        }
        if own := methods.get("torchbft, attacked" if "attacked" in name else "torchbft"):
            found[name]["torchbft_over_this"] = time_ratio(own, rows)
    return found


def plot(curves: Curves, path: Path) -> None:
    """Draw quality against seconds, with one panel for each setting."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    columns = min(len(curves), 2)
    lines = -(-len(curves) // columns)
    colours: dict[str, str] = {}
    figure = Figure(figsize=(5.5 * columns, 3.5 * lines), layout="constrained")
    for place, (setting, methods) in enumerate(curves.items(), 1):
        axes = figure.add_subplot(lines, columns, place)
        for name, rows in methods.items():
            method, is_attacked, _ = name.partition(",")
            colour = colours.setdefault(method, f"C{len(colours)}")
            points = [*map(cpu_seconds, rows)], [row["quality"] for row in rows]
            label = name.replace(method, LABELS.get(method, method))
            if method == "converged":  # its time would dwarf the others'
                axes.axhline(rows[0]["quality"], color=colour, linestyle=":", label=label)
            else:
                axes.plot(*points, ".--" if is_attacked else ".-", color=colour, label=label)
        quality = "Accuracy in %" if final_score(methods["pooled"]) > 0 else "Loss"
        axes.set(title=setting, xlabel="CPU seconds per member", ylabel=quality)
        axes.legend(fontsize="small")
    with rc_context({"svg.fonttype": "none"}):
        figure.savefig(path, metadata={"Date": None})
