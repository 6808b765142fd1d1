"""A script's last line: what this member has contributed, and how many rounds were checked."""

from __future__ import annotations

import statistics
from contextlib import suppress
from pathlib import Path

import msgspec

from torchbft.node.telemetry.status import read_status
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.screening_counts import ScreeningSummary
from torchbft.primitives.telemetry import Gossiped, RoundEnded, read_trace


def describe_contribution(folder: Path, run: RunSpec) -> str:
    """Return the line for a member's directory, or ``""`` if its node has left no files."""
    if (status := read_status(folder / "status.json")) is None:
        return ""
    with suppress(OSError, msgspec.DecodeError):
        records = [
            x for x in read_trace(folder / "trace.jsonl") if isinstance(x, Gossiped | RoundEnded)
        ]
        if mixed := [record for record in records if isinstance(record, Gossiped)]:
            checked = sum(not record.unchecked for record in mixed) if status.screening else 0
            return f"{folder.name} took part in {len(mixed)} gossip rounds, and screened {checked}"
        rounds = [x for x in records if isinstance(x, RoundEnded) and not x.void]
        return f"{_contributed(folder.name, rounds, run)}; {_checked(status.screening)}"
    return ""


def _contributed(name: str, rounds: list[RoundEnded], run: RunSpec) -> str:
    own = [ended for ended in rounds if name in ended.accepted]
    if not own:
        return f"{name} contributed to none of the rounds"
    weights = [ended.weights[name] for ended in own if name in ended.weights]
    if weights and not any(weights):
        return f"{name} sent updates in {len(own)} of {len(rounds)} rounds, but none got any weight"
    text = f"{name} contributed to {len(own)} of {len(rounds)} rounds"
    if weights:
        text += f", with {100 * statistics.fmean(weights):.0f} % of the weight on average"
    counted = (ended for ended in own if any(ended.weights.values()))
    if unused := sum(name in ended.left_out(run) for ended in counted):
        text += f" (little or none in {unused} of them)"
    return text


def _checked(counts: ScreeningSummary | None) -> str:
    if counts is None:
        return "no round was checked by screening"
    return f"screening checked {counts.screened} of {counts.screened + counts.unscreened} rounds"
