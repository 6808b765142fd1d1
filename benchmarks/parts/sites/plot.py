"""Draw what each site gains over training alone, after it has tuned the common model."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from parts.arena.runs import NO_ATTACK
from parts.sites.plan import usual_prior
from parts.sites.runs import TUNED
from parts.sites.summary import Summary

METHODS = (
    (TUNED["flower"], "Flower's best strategy", "dimgrey", 0.15),
    (TUNED["torchbft"], "torchbft", "C0", -0.15),
)
"""Each with its label, its colour, and its offset from a job's row."""
LINEAR_POINTS = 5
TICKS = (-20, -5, 0, 5, 10, 20, 40, 80)


def gains(job: str, summary: Summary, method: str) -> list[float]:
    """Return each site's quality with a method, less its quality alone."""
    own, alone = (summary["runs"][f"{usual_prior(job)}/{x}/{NO_ATTACK}"] for x in (method, "alone"))
    return [a - b for a, b in zip(own["sites"], alone["sites"], strict=True)]


def plot(summaries: Mapping[str, Summary], path: Path) -> None:
    """Draw one row for each job, and one point for each site and method."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7.5, 4.2), layout="constrained")
    axes = figure.add_subplot()
    for method, label, colour, offset in METHODS:
        points = [
            (gain, row + offset)
            for row, (job, summary) in enumerate(summaries.items())
            for gain in gains(job, summary, method)
        ]
        axes.scatter(*zip(*points, strict=True), s=18, color=colour, alpha=0.75, label=label)
    axes.axvline(0, color="black", linewidth=0.8)
    axes.set_xscale("symlog", linthresh=LINEAR_POINTS)
    axes.set_xticks(TICKS, [str(tick) for tick in TICKS])
    axes.set_yticks(range(len(summaries)), [job.replace("_", " ") for job in summaries])
    axes.invert_yaxis()
    axes.set_xlabel("A site's gain over training alone, in points out of 100")
    axes.grid(alpha=0.25)
    axes.legend(loc="lower left")
    with rc_context({"svg.fonttype": "none"}):
        figure.savefig(path, metadata={"Date": None})
