"""The answer of ``torchbft up SCRIPT`` to "should we join?", for the terminal and the report."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import msgspec
from markupsafe import Markup

from torchbft.primitives.nesting import decode_json
from torchbft.primitives.wording import format_bytes, format_seconds
from torchbft.report.chart import Series, line_chart
from torchbft.report.site_gains import SiteGains
from torchbft.runfile.planner.summary import PlanSummary

SUMMARY_FILE = "rehearsal.json"

TOGETHER, ATTACKED, ALONE = "together", "attacked", "alone"
SAME_TIME, POOLED = "alone_same_time", "pooled"
"""The labels of the runs. The last two take the members' time, and the others a member's steps."""
TUNED = "tuned"
"""The label of a site's tuned model, which has one value."""
_WORDS = {SAME_TIME: "alone in the same time", POOLED: "with all the data in the same time"}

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


class TimedRun(msgspec.Struct, frozen=True):
    """The steps of one machine in a run, and the run's forecast time on real machines."""

    steps: int
    seconds: float


class JoinVerdict(msgspec.Struct, frozen=True):
    """Whether to join, why, and any options of ``up`` and ``init`` that it depends on."""

    answer: str
    reason: str
    settings: str = ""

    @property
    def heading(self) -> str:
        """The answer with its settings."""
        return f"{self.answer}: {self.settings}" if self.settings else self.answer


class RehearsalSummary(msgspec.Struct, frozen=True):
    """The content of ``SUMMARY_FILE``.

    Attributes:
        metrics: Those of the first member, as are the ``times``.
        init_command: Creates the real run, which follows ``plan``.
        unrehearsed: The settings of that run that the rehearsal did not have.
        under_attack: What happened in the run with an attacker.
        differences: How the sites' lists, configurations and initial models differ.
    """

    metrics: Curves
    forecast: LinkForecast | None
    notes: list[str]
    init_command: str
    plan: PlanSummary | None = None
    times: dict[str, TimedRun] = {}
    verdict: JoinVerdict | None = None
    sites: SiteGains | None = None
    unrehearsed: list[str] = []
    under_attack: list[str] = []
    differences: list[str] = []

    def lines(self) -> Iterator[str]:
        """Yield each metric's last value in each run, the times, and the notes."""
        place = f" at {self.sites.sites[0].name}" if self.sites and self.sites.sites else ""
        for name, curves in self.metrics.items():
            values = (f"{x[-1][1]:.4g} {_words(label)}" for label, x in curves.items() if x)
            yield f"final {name}{place}: {', '.join(values)}"
        if self.times:
            yield f"time: {self._describe_times()}"
        if self.plan is not None:
            # A verdict is measured on the sites' own data, so it replaces the general forecast.
            yield from self.plan.plan_lines() if self.verdict else self.plan.lines()
        elif self.forecast is not None and not self.times:
            yield f"forecast: {self.forecast.describe()}"
        yield from (f"difference: {line}" for line in self.differences)
        yield from (f"note: {note}" for note in self.notes)

    def _describe_times(self) -> str:
        together, alone = (self.times.get(label, TimedRun(0, 0.0)) for label in (TOGETHER, ALONE))
        text = f"on real machines, {together.steps:,} steps take about"
        text += f" {format_seconds(together.seconds)} together"
        text += f" and {format_seconds(alone.seconds)} alone"
        if longer := self.times.get(SAME_TIME):
            text += (
                f"; in {format_seconds(longer.seconds)}, one machine takes {longer.steps:,} steps"
            )
        return text

    def charts(self) -> list[Markup]:
        """Return a chart for each metric. Runs that take the same time have the same rounds."""
        charts = []
        for name, curves in self.metrics.items():
            series = [Series(_words(label), points) for label, points in curves.items()]
            charts.append(Markup(line_chart(series, title=name, y_label=name)))
        return charts


def _words(label: str) -> str:
    return _WORDS.get(label, label)


def load_rehearsal(run_dir: Path) -> RehearsalSummary | None:
    """Return the summary in a run's directory, if it has a valid one."""
    with suppress(OSError, msgspec.DecodeError):
        return decode_json((run_dir / SUMMARY_FILE).read_bytes(), RehearsalSummary)
    return None
