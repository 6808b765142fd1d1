"""Markdown tables and plots of the compression benchmark's results."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

Row = dict[str, Any]
"""The results of one scheme under one attack, averaged over seeds."""


def format_report(report: dict[str, Any]) -> str:
    """Return the benchmark's JSON output as Markdown tables."""
    sections = [_encoding_table(report["encoding"])] if "encoding" in report else []
    sections += [_study_table(name, rows) for name, rows in report["studies"].items()]
    return "\n\n".join([*sections, *(f"wrote {path}" for path in report["plots"])])


def plot_study(rows: Sequence[Row], path: Path) -> Path:
    """Plot loss against bytes for each attack, and drift against rounds for the first."""
    from matplotlib import pyplot

    attacks = list(dict.fromkeys(row["attack"] for row in rows))
    size = 4 * (len(attacks) + 1), 3.6
    figure, (*panels, drift) = pyplot.subplots(
        1, len(attacks) + 1, figsize=size, layout="constrained"
    )
    for attack, axes in zip(attacks, panels, strict=True):
        for row in (each for each in rows if each["attack"] == attack):
            axes.plot(*_series(row, "bytes", "loss"), ".-", label=row["scheme"])
            if attack == attacks[0]:
                drift.plot(*_series(row, "round", "drift"), ".-")
        axes.set(title=f"attack: {attack}", xlabel="payload bytes of one member", xscale="log")
        if axes is not panels[0]:
            axes.sharey(panels[0])
    panels[0].set_ylabel("validation loss, nats per character")
    panels[0].autoscale()
    panels[0].legend(fontsize=8)
    drift.set(
        title=f"drift, attack: {attacks[0]}", xlabel="round", ylabel="sine of angle(trained, sent)"
    )
    figure.savefig(path, metadata={"Date": None})
    pyplot.close(figure)
    return path


def _series(row: Row, *keys: str) -> list[list[float]]:
    return [[point[key] for point in row["curve"]] for key in keys]


def _encoding_table(encoding: dict[str, Any]) -> str:
    lines = [
        [
            f"`{name}`",
            f"{row['compression_ratio']:.1f}×",
            f"{row['compression_ratio_on_noise']:.1f}×",
            f"{row['gigabytes_per_second']:.2f}",
            f"{row['speedup_over_torch']:.1f}×",
        ]
        for name, row in encoding["codecs"].items()
    ]
    title = (
        f"encoding: {encoding['parameters']:,} parameters; SparseLoCo-style torch operations"
        f" encode {encoding['torch_gigabytes_per_second']:.2f} GB/s"
    )
    return _table(title, ["Codec", "Ratio", "Ratio on noise", "GB/s", "Against torch"], lines)


def _study_table(name: str, rows: Sequence[Row]) -> str:
    attacks = list(dict.fromkeys(row["attack"] for row in rows))
    lines = []
    for scheme in dict.fromkeys(row["scheme"] for row in rows):
        own = [row for row in rows if row["scheme"] == scheme]
        ratio, drift = f"{own[0]['compression_ratio']:.0f}×", f"{own[0]['drift']:.2f}"
        lines.append([scheme, ratio, *map(_format_loss, own), drift])
    title = f"{name}: final validation loss by attack, {rows[0]['parameters']:,} parameters"
    return _table(title, ["Scheme", "Ratio", *attacks, "Drift"], lines)


def _format_loss(row: Row) -> str:
    error = row["standard_error"]
    return f"{row['loss']:.3f}" + ("" if error is None else f" ±{error:.3f}")


def _table(title: str, header: list[str], lines: list[list[str]]) -> str:
    rows = [header, ["---"] * len(header), *lines]
    return "\n".join([title, "", *(f"| {' | '.join(row)} |" for row in rows)])
