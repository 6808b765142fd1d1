"""The answer of ``torchbft up SCRIPT`` to "should we join?", for the terminal and the report."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import msgspec
from markupsafe import Markup

from torchbft.primitives.nesting import decode_json
from torchbft.report.chart import Series, line_chart
from torchbft.report.formatting import format_bytes, format_seconds
from torchbft.runfile.planner.summary import PlanSummary

SUMMARY_FILE = "rehearsal.json"

Curves = dict[str, dict[str, list[tuple[int, float]]]]
"""The (round, value) points of each metric, by the way in which the script was run."""


class LinkForecast(msgspec.Struct, frozen=True):
    """The bytes that a member sends in a round, and the seconds of the round's parts."""

    megabits: float
    sent_bytes: float
    training: float
    checking: float
    network: float

    def describe(self) -> str:
        """Return one sentence."""
        total = format_seconds(self.training + self.checking + self.network)
        return (
            f"on {self.megabits:g} Mbit/s links, a round takes about {total}:"
            f" {format_seconds(self.training)} to train and {format_seconds(self.checking)} to"
            f" aggregate and judge, as on this shared machine, and {format_seconds(self.network)}"
            f" to send {format_bytes(self.sent_bytes)} and to vote"
        )


class RehearsalSummary(msgspec.Struct, frozen=True):
    """The content of ``SUMMARY_FILE``. ``init_command`` creates the real run."""

    metrics: Curves
    forecast: LinkForecast | None
    notes: list[str]
    init_command: str
    plan: PlanSummary | None = None

    def final_values(self) -> list[str]:
        """Return a line for each metric, with its last value in each run."""
        lines = []
        for name, curves in self.metrics.items():
            values = (f"{points[-1][1]:.4g} {label}" for label, points in curves.items() if points)
            lines.append(f"{name}: {', '.join(values)}")
        return lines

    def charts(self) -> list[Markup]:
        """Return a chart for each metric."""
        return [
            Markup(line_chart([Series(*x) for x in curves.items()], title=name, y_label=name))
            for name, curves in self.metrics.items()
        ]


def load_rehearsal(run_dir: Path) -> RehearsalSummary | None:
    """Return the summary in a run's directory, if it has a valid one."""
    with suppress(OSError, msgspec.DecodeError):
        return decode_json((run_dir / SUMMARY_FILE).read_bytes(), RehearsalSummary)
    return None
