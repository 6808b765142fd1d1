"""Decide whether joining pays, from a rehearsal's curves and their forecast times.

Each run is judged by its best value, since a user would keep the best checkpoint.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import pairwise

from torchbft.local.scripts.timing import RehearsalTiming
from torchbft.primitives.metric_names import as_costs, quality_metric
from torchbft.report.formatting import format_seconds
from torchbft.report.rehearsal import (
    ALONE,
    POOLED,
    SAME_TIME,
    TOGETHER,
    Curves,
    JoinVerdict,
    TimedRun,
)
from torchbft.runfile.planner.plan import MIN_ROUNDS
from torchbft.runfile.planner.summary import PlanSummary, SpeedForecast

JOIN, JOIN_WITH, STAY = "join", "join with these settings", "do not join"
TOO_SHORT, UNKNOWN = "too short to tell", "cannot tell"
NO_METRIC = (
    'the script reports nothing to compare. Let swarm.on_round return a held-out "loss" or'
    ' "accuracy"'
)
NEGLIGIBLE = 0.01
"""A difference of this share of a loss or an error rate is none."""
NOISE_ROUNDS = 3
"""A gain is clear only if it exceeds the usual change in so many of the members' last rounds."""
MIN_TIME_SHARE = 0.9
"""A lone member that trained for less of the members' time was cut short."""


@dataclass(frozen=True)
class _Point:
    seconds: float
    value: float
    cost: float


def join_verdict(
    curves: Curves, times: Mapping[str, TimedRun], timing: RehearsalTiming | None, rounds: int
) -> JoinVerdict:
    """Compare the members with the first of them alone.

    Args:
        curves: The first member's metrics.
        times: The steps and seconds of each run.
        timing: None if no step could be timed.
        rounds: The rounds of each run.
    """
    compared = [name for name, runs in curves.items() if {TOGETHER, ALONE} <= runs.keys()]
    if (metric := quality_metric(compared)) is None:
        return JoinVerdict(UNKNOWN, NO_METRIC)
    if timing is None:
        return JoinVerdict(TOO_SHORT, "the script ended before a round could be timed")
    race = _Race(metric, curves[metric], times, timing)
    answer, reason, settings = race.decide()
    if rounds < MIN_ROUNDS:
        return JoinVerdict(TOO_SHORT, f"{race.facts()}. Rehearse at least {MIN_ROUNDS} rounds")
    total = timing.plan.schedule.steps
    if timing.steps >= total:
        return JoinVerdict(answer, f"{race.facts()}{reason}", settings)

    # Members gain more later in a job, so an early loss decides only if the planner agrees.
    is_decided = answer == JOIN or (answer == STAY and timing.plan.speedup_range[1] <= 1)
    part = f"These were the first {timing.steps:,} of {total:,} steps"
    forecast = SpeedForecast.of(timing.plan).describe()
    reason = f"{race.facts()}. {part}. For all of them and similar data, {forecast}"
    return JoinVerdict(answer if is_decided else TOO_SHORT, reason)


class _Race:
    def __init__(
        self,
        metric: str,
        curves: Mapping[str, list[tuple[int, float]]],
        times: Mapping[str, TimedRun],
        timing: RehearsalTiming,
    ) -> None:
        self._metric = metric
        self._times = times
        self._timing = timing
        values = [value for curve in curves.values() for _, value in curve]
        cost_of = dict(zip(values, as_costs(metric, values), strict=True))
        self._points = {
            label: [
                _Point(times[label].seconds * (at + 1) / (curve[-1][0] + 1), value, cost_of[value])
                for at, value in curve
            ]
            for label, curve in curves.items()
            if label in times
        }
        self._together = self._best(TOGETHER)

    def _best(self, *labels: str, until: float = math.inf) -> _Point:
        """Return the best point, up to and including each run's first one after a time."""
        points = [point for label in labels for point in self._until(label, until)]
        return min(points, key=lambda point: point.cost)

    def _until(self, label: str, seconds: float) -> Iterator[_Point]:
        for point in self._points.get(label, ()):
            yield point
            if point.seconds >= seconds:
                return

    def _is_as_good(self, other: _Point) -> bool:
        return other.cost <= self._together.cost + NEGLIGIBLE * abs(self._together.cost)

    def _is_clearly_worse(self, other: _Point) -> bool:
        latest = self._points[TOGETHER][-NOISE_ROUNDS - 1 :]
        changes = [abs(after.cost - before.cost) for before, after in pairwise(latest)]
        noise = statistics.median(changes or [0.0])
        return not self._is_as_good(other) and other.cost > self._together.cost + noise

    def facts(self) -> str:
        """Return the best values in the members' time."""
        seconds = format_seconds(self._times[TOGETHER].seconds)
        return (
            f"in {seconds} on {self._timing.plan.job.link:g} Mbit/s links, the best {self._metric}"
            f" is {self._together.value:.4g} together and"
            f" {self._best(ALONE, SAME_TIME).value:.4g} alone"
        )

    def decide(self) -> tuple[str, str, str]:
        """Return the answer, the sentences that follow the facts, and any settings."""
        alone = self._best(ALONE, SAME_TIME)
        if self._is_as_good(alone):
            return self._with_planned_settings() or (STAY, self._why_alone_wins(), "")
        trained = max(self._times[x].seconds for x in (ALONE, SAME_TIME) if x in self._times)
        if trained < MIN_TIME_SHARE * self._times[TOGETHER].seconds:
            return UNKNOWN, f". But the lone member trained for only {format_seconds(trained)}", ""
        if not self._is_clearly_worse(alone):
            return TOO_SHORT, ". That is less than a round's usual change; rehearse more rounds", ""
        return JOIN, self._about_pooling(), ""

    def _with_planned_settings(self) -> tuple[str, str, str] | None:
        plan = self._timing.planned()
        if plan.schedule == self._timing.plan.schedule:
            return None
        alone = self._best(ALONE, SAME_TIME, until=plan.seconds)
        if not self._is_clearly_worse(alone):
            return None
        reason = (
            f". But with {PlanSummary.of(plan).describe_settings()}, the members would need"
            f" {format_seconds(plan.seconds)}, in which one alone reaches {alone.value:.4g}. That"
            " assumes that they learn as well with these settings, so rehearse them first"
        )
        return JOIN_WITH, reason, f"--steps {plan.job.steps}"

    def _why_alone_wins(self) -> str:
        if self._is_as_good(self._best(ALONE)):
            return ". The other members' updates did not help this one, even at equal steps"
        return (
            f". The members learn more per step, but train for only"
            f" {100 * self._timing.plan.training_share:.2g} % of the time. With a longer job or a"
            " slower step, joining may pay"
        )

    def _about_pooling(self) -> str:
        if POOLED not in self._points or not self._is_as_good(pooled := self._best(POOLED)):
            return ""
        return f". If one machine may hold all the data, use that: it reaches {pooled.value:.4g}"
