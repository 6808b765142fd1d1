"""The tables that ``pretraining.py`` prints, and its plot."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

from parts.pretraining.scale import STEP_SECONDS

HEADER = (
    "| Method | Optimizer | Link | Rounds | Loss | Seconds | Speed-up in steps"
    " | Time spent training | Speed-up by the clock |"
)


PLOTTED = {"": "Four members", "attacker": "Four members, one of them attacking"}
"""By event, with Muon on the fast link and the first seed."""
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
    yield from (line for machine in found["machines"] for line in _machine(machine))
    yield from ("", HEADER, "|---" * (HEADER.count("|") - 1) + "|")
    by_seed = defaultdict(list)
    for row in found["rows"]:
        method = ", ".join(filter(None, (row["method"], row.get("event"))))
        by_seed[method, row["optimizer"], row["link"]].append(row)
    for names, rows in by_seed.items():
        rounds = rows[0].get("settings", rows[0]).get("rounds", "")
        bound = "≥ " if any(row["estimate"] == "lower bound" for row in rows) else ""
        yield (
            f"| {' | '.join(names)} | {rounds} | {fmean(row['loss'] for row in rows):.3f}"
            f" | {fmean(row['seconds'] for row in rows):,.0f}"
            f" | {bound}{_spread([row['step_speedup'] for row in rows])}"
            f" | {fmean(row['training_share'] for row in rows):.0%}"
            f" | {bound}{_spread([row['speedup'] for row in rows])} |"
        )
    yield ""
    for names, (row, *_) in by_seed.items():
        if "forecast" in row:
            yield f"{', '.join(names)}: {_details(row)}"


def _machine(machine: Mapping[str, Any]) -> Iterator[str]:
    member = machine["member"]
    who = f"one machine with {'Muon' if member['uses_muon'] else 'AdamW'}, seed {member['seed']}"
    for way in ("more_steps", "larger_batch"):
        recipe = machine["recipes"][way]
        how = f"rate {recipe['learning_rate']:g}, outer momentum {recipe['slow_momentum']:g}"
        reached = ", ".join(f"{loss:.3f} in {x} times the time" for x, loss in machine[way].items())
        yield f"{who}, {way.replace('_', ' ')} ({how}): {reached}"


def _spread(values: Sequence[float]) -> str:
    mean = f"{fmean(values):.2f}"
    return mean if len(values) == 1 else f"{mean} ({min(values):.2f} to {max(values):.2f})"


def _details(row: Mapping[str, Any]) -> str:
    low, high = row["forecast"]["speedup"]
    phases = ", ".join(f"{name} {seconds:.2f}" for name, seconds in row["phases"].items())
    return (
        f"forecast {row['forecast']['seconds']:,.0f} s and a speed-up of {low:.1f} to {high:.1f};"
        f" {row['screening']['tried']} trials; head starts of {row['head_start']:.0f} steps;"
        f" payloads {row['compression']:.0f} times smaller on the wire, or"
        f" {row['compression_sent']:.0f} with retransmissions; the last member counted in"
        f" {row['last_member_counted']} rounds; median seconds: {phases}"
    )


def plot(found: Mapping[str, Any], path: Path) -> None:
    """Draw the loss against time. Each of one machine's points is a whole run of that length."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7.5, 3.8), layout="constrained")
    axes = figure.add_subplot()
    alone = found["machines"][0]
    member = alone["member"]
    best = {x: min(loss, alone["larger_batch"][x]) for x, loss in alone["more_steps"].items()}
    minutes = [x * found["steps"] * STEP_SECONDS / 60 for x in best]
    label = "The best single machine; each point is a whole run"
    axes.plot(minutes, [*best.values()], "s--", color="dimgrey", label=label)
    for row in found["rows"]:
        is_alike = (
            row["seed"] == member["seed"] and (row["optimizer"] == "Muon") == member["uses_muon"]
        )
        if is_alike and row["link"] == "fast" and row.get("event") in PLOTTED:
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
