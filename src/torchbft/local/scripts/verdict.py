"""Decide whether joining pays, from a rehearsal's curves and their forecast times.

Each run is judged by its best value, since a user would keep the best checkpoint.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import pairwise

from torchbft.local.scripts.noise import HeldOutSet
from torchbft.local.scripts.timing import RehearsalTiming
from torchbft.primitives.metric_names import as_costs, fraction_scale, is_rate
from torchbft.primitives.wording import format_seconds
from torchbft.report.rehearsal import (
    ALONE,
    ATTACKED,
    POOLED,
    SAME_TIME,
    TOGETHER,
    TUNED,
    JoinVerdict,
    TimedRun,
)
from torchbft.report.site_gains import GAIN, LOSS, TIE
from torchbft.runfile.planner.plan import MIN_ROUNDS
from torchbft.runfile.planner.summary import PlanSummary, SpeedForecast

JOIN, JOIN_WITH, STAY = "join", "join with these settings", "do not join"
NOT_ALL = "not every site gains"
ONLY_TRUSTED = "join only members that you trust"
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


def unraced_verdict(*, has_metric: bool) -> JoinVerdict:
    """Return the verdict of a rehearsal in which no site could be compared."""
    if has_metric:
        return JoinVerdict(TOO_SHORT, "the script ended before a round could be timed")
    return JoinVerdict(UNKNOWN, NO_METRIC)


def race_verdict(race: Race, rounds: int) -> JoinVerdict:
    """Return one site's verdict, after so many rounds."""
    answer, reason, settings = race.decide()
    if rounds < MIN_ROUNDS:
        return JoinVerdict(TOO_SHORT, f"{race.facts()}. Rehearse at least {MIN_ROUNDS} rounds")
    timing = race.timing
    total = timing.plan.schedule.steps
    if timing.steps >= total:
        return JoinVerdict(answer, f"{race.facts()}{reason}", settings)

    # Members gain more later in a job, so an early loss decides only if the planner agrees.
    slowest, fastest = timing.plan.speedup_range
    is_decided = answer == JOIN or (answer == STAY and fastest <= 1)
    reason = f"{race.facts()}. These were the first {timing.steps:,} of {total:,} steps"
    # The forecast misses a gain that comes from the others' data.
    if answer != JOIN or slowest > 1:
        reason += f". For all of them, {SpeedForecast.of(timing.plan).describe()}"
    return JoinVerdict(answer if is_decided else TOO_SHORT, reason)


def joint_verdict(races: Mapping[str, Race], rounds: int) -> JoinVerdict:
    """Return the verdict for sites by name: that of one that loses, or else of one that gains."""
    names = {
        outcome: [name for name, race in races.items() if race.outcome == outcome]
        for outcome in (GAIN, TIE, LOSS)
    }
    deciding = (names[LOSS] or names[GAIN] or names[TIE])[0]
    verdict = race_verdict(races[deciding], rounds)
    is_split = verdict.answer == STAY and names[GAIN]
    outcomes = (f"a {outcome} for {', '.join(who)}" for outcome, who in names.items() if who)
    reason = f"{'; '.join(outcomes)}. At {deciding}, {verdict.reason}"
    return JoinVerdict(NOT_ALL if is_split else verdict.answer, reason, verdict.settings)


def attacked_verdict(verdict: JoinVerdict, honest: Mapping[str, Race]) -> JoinVerdict:
    """Qualify an answer to join, if the attack makes one of the honest sites lose."""
    losses = [
        f"{race.attacked.value:.4g} at {name}, against {race.alone.value:.4g} alone"
        for name, race in honest.items()
        if race.attacked and race.loses_by_attack
    ]
    if not losses or verdict.answer not in (JOIN, JOIN_WITH):
        return verdict
    reason = f"{verdict.reason}. But with one attacker, the best value is {'; '.join(losses)}"
    return JoinVerdict(ONLY_TRUSTED, reason, verdict.settings)


class Race:
    """One site's metric in the members' run and alone.

    Attributes:
        alone: The best point of the site alone.
        attacked: Its best point with an attacker, if there was such a run.
    """

    def __init__(
        self,
        metric: str,
        curves: Mapping[str, list[tuple[int, float]]],
        times: Mapping[str, TimedRun],
        timing: RehearsalTiming,
        held_out: HeldOutSet,
    ) -> None:
        self._metric = metric
        self._times = times = {**times, TUNED: times[TOGETHER], ATTACKED: times[TOGETHER]}
        self.timing = timing
        self.held_out = held_out
        values = [value for curve in curves.values() for _, value in curve]
        cost_of = dict(zip(values, as_costs(metric, values), strict=True))
        self._scale = fraction_scale(metric, values)
        self._is_fraction = bool(self._scale) or is_rate(metric, values)
        self._points = {
            label: [
                _Point(times[label].seconds * (at + 1) / (curve[-1][0] + 1), value, cost_of[value])
                for at, value in curve
            ]
            for label, curve in curves.items()
            if label in times
        }
        self._together = self._best(TOGETHER, TUNED)
        self.alone = self._best(ALONE, SAME_TIME)
        self.attacked = self._best(ATTACKED) if ATTACKED in self._points else None

    @property
    def outcome(self) -> str:
        """Whether the site's best model after the run is better than its best alone."""
        if self._is_clearly_better(self._together, self.alone):
            return GAIN
        return LOSS if self._is_clearly_better(self.alone, self._together) else TIE

    @property
    def noise(self) -> float:
        """The largest difference that is a tie, in the metric's unit."""
        return self._margin(self._together, self.alone) * (self._scale or 1)

    @property
    def needs_tuning(self) -> bool:
        """Whether the agreed model loses."""
        return self._is_clearly_better(self.alone, self._best(TOGETHER))

    @property
    def is_harmed_by_tuning(self) -> bool:
        """Whether the tuned model is worse than the last agreed one."""
        last = self._points[TOGETHER][-1]
        return TUNED in self._points and self._is_clearly_better(last, self._best(TUNED))

    @property
    def loses_by_attack(self) -> bool:
        """Whether the attacked model is worse than the site's alone, and than the honest one.

        It is not tuned, so a site that needs tuning would otherwise lose to any attack.
        """
        attacked = self.attacked
        others = self.alone, self._best(TOGETHER)
        return attacked is not None and all(self._is_clearly_better(x, attacked) for x in others)

    @property
    def loses_only_by_time(self) -> bool:
        """Whether the site gains if it takes no more steps alone."""
        return self._is_clearly_better(self._together, self._best(ALONE))

    def _best(self, *labels: str, until: float = math.inf) -> _Point:
        """Return the best point, up to and including each run's first one after a time."""
        points = [point for label in labels for point in self._until(label, until)]
        return min(points, key=lambda point: point.cost)

    def _until(self, label: str, seconds: float) -> Iterator[_Point]:
        for point in self._points.get(label, ()):
            yield point
            if point.seconds >= seconds:
                return

    def _tolerance(self, one: _Point, other: _Point) -> float:
        """Return the difference that the test set cannot show, or that does not matter."""
        chance = self.held_out.noise((one.cost + other.cost) / 2, is_fraction=self._is_fraction)
        return max(chance, NEGLIGIBLE * abs(self._together.cost))

    def _margin(self, one: _Point, other: _Point) -> float:
        """The agreed model also changes from round to round, which a tuned one does not."""
        if any(point is one or point is other for point in self._points.get(TUNED, ())):
            return self._tolerance(one, other)
        latest = self._points[TOGETHER][-NOISE_ROUNDS - 1 :]
        changes = [abs(after.cost - before.cost) for before, after in pairwise(latest)]
        return max(self._tolerance(one, other), statistics.median(changes or [0.0]))

    def _is_as_good(self, other: _Point) -> bool:
        return other.cost <= self._together.cost + self._tolerance(self._together, other)

    def _is_clearly_better(self, one: _Point, other: _Point) -> bool:
        return one.cost + self._margin(one, other) < other.cost

    def facts(self) -> str:
        """Return the best values in the members' time."""
        seconds = format_seconds(self._times[TOGETHER].seconds)
        how = "together" if self._together is self._best(TOGETHER) else "after tuning"
        return (
            f"in {seconds} on {self.timing.plan.job.link:g} Mbit/s links, the best {self._metric}"
            f" is {self._together.value:.4g} {how} and {self.alone.value:.4g} alone"
        )

    def decide(self) -> tuple[str, str, str]:
        """Return the answer, the sentences that follow the facts, and any settings."""
        if self._is_as_good(self.alone):
            return self._with_planned_settings() or (STAY, self._why_alone_wins(), "")
        trained = max(self._times[x].seconds for x in (ALONE, SAME_TIME) if x in self._times)
        if trained < MIN_TIME_SHARE * self._times[TOGETHER].seconds:
            return UNKNOWN, f". But the lone member trained for only {format_seconds(trained)}", ""
        if self.outcome != GAIN:
            return TOO_SHORT, ". That is less than a round's usual change; rehearse more rounds", ""
        return JOIN, self._about_pooling(), ""

    def _with_planned_settings(self) -> tuple[str, str, str] | None:
        plan = self.timing.planned()
        if plan.schedule == self.timing.plan.schedule:
            return None
        alone = self._best(ALONE, SAME_TIME, until=plan.seconds)
        if not self._is_clearly_better(self._together, alone):
            return None
        summary = PlanSummary.of(plan)
        reason = (
            f". But with {summary.describe_settings()}, the members would need"
            f" {format_seconds(plan.seconds)}, in which one alone reaches {alone.value:.4g}. That"
            " assumes that they learn as well with these settings, so rehearse them first"
        )
        return JOIN_WITH, reason, " ".join(summary.options())

    def _why_alone_wins(self) -> str:
        if self._is_as_good(self._best(ALONE)):
            if self.outcome == TIE:
                return ". That is a tie, even at equal steps"
            return ". The other members' updates did not help this one, even at equal steps"
        return (
            f". The members learn more per step, but train for only"
            f" {100 * self.timing.plan.training_share:.2g} % of the time. With a longer job or a"
            " slower step, joining may pay"
        )

    def _about_pooling(self) -> str:
        if POOLED not in self._points or not self._is_as_good(pooled := self._best(POOLED)):
            return ""
        return f". If one machine may hold all the data, use that: it reaches {pooled.value:.4g}"
