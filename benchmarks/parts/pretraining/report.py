"""The tables that ``pretraining.py`` prints, and its plot."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from parts.pretraining.scale import STEP_SECONDS

HEADER = (
    "| Method | Link | Rounds | Loss | Seconds | Speed-up in steps | Time spent training"
    " | Speed-up by the clock |"
)


PLOTTED = {"": "Four members", "attacker": "Four members, one of them attacking"}
"""By event, on the fast link."""
PLOTTED_RANGE = 0.5
"""The loss axis ends so far above the lowest loss."""


def describe(found: Mapping[str, Any]) -> str:
    """Return the results as Markdown."""
    return "\n".join([*_work(found.get("work", {})), *_rows(found)])


def _work(work: Mapping[str, Mapping[str, float]]) -> Iterator[str]:
    for codec, stages in work.items():
        costs = ", ".join(f"{stage} {value:.1f}" for stage, value in stages.items())
        yield f"{codec}, in ns per parameter: {costs}"


def _rows(found: Mapping[str, Any]) -> Iterator[str]:
    if not found["rows"]:
        return
    for way in ("more_steps", "larger_batch"):
        alone = found["one_machine"]
        reached = ", ".join(f"{loss:.3f} in {x} times the time" for x, loss in alone[way].items())
        yield f"one machine, {way.replace('_', ' ')} at the rate {alone['rates'][way]:g}: {reached}"
    yield from ("", HEADER, "|---" * (HEADER.count("|") - 1) + "|")
    for row in found["rows"]:
        method = ", ".join(filter(None, (row["method"], row.get("event"))))
        rounds = row.get("settings", row).get("rounds", "")
        bound = "≥ " if row["estimate"] == "lower bound" else ""
        yield (
            f"| {method} | {row['link']} | {rounds} | {row['loss']:.3f} | {row['seconds']:,.0f}"
            f" | {bound}{row['step_speedup']:.2f} | {row['training_share']:.0%}"
            f" | {bound}{row['speedup']:.2f} |"
        )
    yield ""
    for row in found["rows"]:
        if "forecast" in row and not row["event"]:
            low, high = row["forecast"]["speedup"]
            yield (
                f"forecast for the {row['link']} link: {row['forecast']['seconds']:,.0f} s,"
                f" and a speed-up of {low:.1f} to {high:.1f}"
            )


def plot(found: Mapping[str, Any], path: Path) -> None:
    """Draw the loss against time. Each of one machine's points is a whole run of that length."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7.5, 3.8), layout="constrained")
    axes = figure.add_subplot()
    alone = found["one_machine"]
    best = {x: min(loss, alone["larger_batch"][x]) for x, loss in alone["more_steps"].items()}
    minutes = [x * found["steps"] * STEP_SECONDS / 60 for x in best]
    label = "One machine; each point is a whole run"
    axes.plot(minutes, [*best.values()], "s--", color="dimgrey", label=label)
    for row in found["rows"]:
        if row["link"] == "fast" and row.get("event") in PLOTTED:
            minutes = [seconds / 60 for seconds, _ in row["curve"]]
            losses = [loss for _, loss in row["curve"]]
            axes.plot(minutes, losses, "o-", markevery=[-1], label=PLOTTED[row["event"]])
    lowest = axes.dataLim.ymin
    axes.set_ylim(lowest - PLOTTED_RANGE / 20, lowest + PLOTTED_RANGE)
    axes.set_xlim(left=0)
    axes.set(xlabel="Wall time in minutes", ylabel="Held-out loss")
    axes.grid(alpha=0.25)
    axes.legend()
    with rc_context({"svg.fonttype": "none"}):
        figure.savefig(path, metadata={"Date": None})
