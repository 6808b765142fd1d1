"""Markdown tables and plots of the learning benchmark's results."""

from __future__ import annotations

from pathlib import Path
from typing import Any

Row = dict[str, Any]
"""One scheme with one number of members and of inner steps."""

LABELS = {
    "alone": "one machine",
    "muon": "one machine, Muon",
    "synchronous": "synchronous",
    "diloco": "trusted DiLoCo",
    "dense": "torchbft, dense",
    "mask": "torchbft, mask",
    "sparseloco": "torchbft, sparseloco",
}
LEGEND = (
    "Speed-up: the steps that one machine needs for the same loss, over each member's steps."
    " ≥ marks a lower bound, where the loss is below that of the longest one-machine run."
    " ~ marks an extrapolation, where it is above that of the shortest."
)
MARKS = {"interpolated": "", "lower bound": "≥", "extrapolated": "~", "diverged": ""}
HEADER = ("Scheme", "Members", "Inner steps", "Loss", "Speed-up", "Compression", "Tuned")


def format_report(report: dict[str, Any]) -> str:
    """Return the benchmark's JSON output as Markdown tables."""
    sections = [_format_model(name, study) for name, study in report["models"].items()]
    host = "host: {machine}, {processor}".format(**report["host"])
    footer = [*report["notes"], *(f"wrote {path}" for path in report["plots"]), host]
    return "\n\n".join([*sections, LEGEND, "\n".join(footer)])


def plot_model(name: str, study: dict[str, Any], axis: str, path: Path) -> Path:
    """Plot loss against ``tokens`` or ``bytes``, in a panel per cohort size and round length."""
    from matplotlib import pyplot

    rows: list[Row] = study["rows"]
    sizes = sorted({row["members"] for row in rows} - {1}) or [1]
    lengths = sorted({row["inner_steps"] for row in rows} - {None}) or [None]
    schemes = list(dict.fromkeys([*LABELS, *(row["scheme"] for row in rows)]))
    figure = pyplot.figure(figsize=(5.5 * len(lengths) + 2.5, 4 * len(sizes)), layout="constrained")
    panels = figure.subplots(len(sizes), len(lengths), sharex=True, sharey=True, squeeze=False)
    lines = {}
    cells = [(members, length) for members in sizes for length in lengths]
    for (members, length), axes in zip(cells, panels.flat, strict=True):
        for row in rows:
            if row["members"] not in (1, members) or row["inner_steps"] not in (None, length):
                continue
            colour = f"C{schemes.index(row['scheme'])}"
            if row["members"] > 1 or axis == "tokens":
                series = ([point[key] for point in row["curve"]] for key in (axis, "loss"))
                (line,) = axes.plot(*series, ".-", color=colour)
            else:  # one machine sends nothing
                line = axes.axhline(row["loss"] or float("nan"), color=colour, linestyle=":")
            lines[_label(row)] = line
        title = f"{name}, {members} members" + (f", {length} inner steps" if length else "")
        axes.set(title=title, xscale="log" if axis == "bytes" else "linear")
        axes.grid(alpha=0.3)
    figure.supxlabel("payload bytes per member" if axis == "bytes" else "tokens per member")
    figure.supylabel("validation loss, nats per character")
    figure.legend(lines.values(), lines.keys(), loc="outside right center", fontsize=8)
    figure.savefig(path)
    pyplot.close(figure)
    return path


def plot_speedups(study: dict[str, Any], path: Path) -> Path:
    """Plot the speed-ups without compression, for the smallest cohort and the longest rounds."""
    from matplotlib import pyplot

    members = min({row["members"] for row in study["rows"]} - {1}, default=1)
    length = max(row["inner_steps"] or 0 for row in study["rows"])
    labels = {
        "alone": "One machine, AdamW",
        "muon": "One machine, Muon",
        "diloco": f"DiLoCo, {members} trusted machines",
        "dense": f"torchbft, {members} honest machines",
        "synchronous": f"Data parallel, {members} trusted machines",
    }
    figure, axes = pyplot.subplots(figsize=(7.5, 2.2), layout="constrained")
    for row in sorted(study["rows"], key=lambda row: -row["speedup"]):
        label = labels.get(row["scheme"])
        if label and row["members"] in (1, members) and row["inner_steps"] in (None, length):
            bar = axes.barh(label, row["speedup"], color="C0" if "torchbft" in label else "0.7")
            axes.bar_label(bar, [f" {MARKS[row['speedup_kind']]}{row['speedup']:.1f}×"])
    axes.set(xlabel="speed-up, in steps per machine to the same loss", xticks=[])
    axes.spines[["top", "right", "bottom"]].set_visible(False)
    figure.savefig(path)
    pyplot.close(figure)
    return path


def format_loss(loss: float | None) -> str:
    """Format a final loss, which is None after divergence."""
    return "diverged" if loss is None else f"{loss:.3f}"


def _label(row: Row) -> str:
    return LABELS.get(row["scheme"], f"torchbft, {row['scheme']}")


def _format_model(name: str, study: dict[str, Any]) -> str:
    rates = ", ".join(f"{rate}: {format_loss(loss)}" for rate, loss in study["tuning"].items())
    runs = ", ".join(f"{steps}: {format_loss(loss)}" for steps, loss in study["alone"].items())
    table = [HEADER, ["---"] * len(HEADER), *map(_format_row, study["rows"])]
    return "\n".join(
        [
            f"{name}: {study['parameters']:,} parameters, learning rate {study['learning_rate']:g}",
            f"One machine's loss by learning rate: {rates}",
            f"One machine's loss by steps: {runs}",
            "",
            *(f"| {' | '.join(cells)} |" for cells in table),
        ]
    )


def _format_row(row: Row) -> list[str]:
    ratio, is_tuned = row["compression_ratio"], len(row["tried"]) > 1
    return [
        _label(row),
        str(row["members"]),
        str(row["inner_steps"] or "–"),
        format_loss(row["loss"]),
        f"{MARKS[row['speedup_kind']]}{row['speedup']:.2f}",
        f"{ratio:.0f}×" if ratio else "–",
        row["variant"] if is_tuned else "",
    ]
