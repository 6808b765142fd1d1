"""The tables that ``pretraining.py`` prints."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

HEADER = (
    "| Method | Link | Rounds | Loss | Seconds | Speed-up in steps | Time spent training"
    " | Speed-up by the clock |"
)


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
