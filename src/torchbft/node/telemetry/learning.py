"""Decide whether a model improves, from the best thing that the run measures.

In order, that is the agreed model's loss, another metric of it whose direction is known, the
training loss, and the loss that this member has measured as a judge.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

import msgspec

from torchbft.primitives.metric_names import as_costs, quality_metric
from torchbft.primitives.telemetry import RoundEnded

SMOOTHED = 3
"""Each end of a curve is the median of so many values, once it has twice as many."""
FLAT_CHANGE = 0.01
RISE = (0.5, 0.1)
"""A loss has risen if it has grown by this share and by this amount. Near 0, it is mostly noise."""
NOISE_FACTOR = 2.5
"""In median changes from round to round, about two standard errors of a difference of the ends."""
WORSE_SHARE, LOST_SHARE = 0.2, 0.02
"""A model is getting worse once its cost is this far above its best, and it has lost this share of
what it had gained."""
SCATTER_ROUNDS = 10
SCATTER_FACTOR = 2.5
"""In mean second differences, about five standard deviations. The best round was a lucky one, and a
mean, unlike a median, grows with such a dip."""


class Trend(NamedTuple):
    """A ``HealthAnswer``'s fields, and whether the model has become much worse."""

    state: str
    reason: str
    has_worsened: bool = False


class OwnMetric(msgspec.Struct, frozen=True):
    """The script's main figure of the agreed model: its ``latest`` value, and its ``best``."""

    name: str
    latest: float
    best: float
    best_round: int

    def __str__(self) -> str:
        return f"{self.name} {self.latest:.4g}; best {self.best:.4g}, in round {self.best_round:,}"


@dataclass(frozen=True)
class LearningCurve:
    """One quantity over the rounds.

    Attributes:
        values: Its first known value, and then those of the latest rounds, which may repeat it.
        costs: The same values, converted so that lower is better.
        is_sampled: Each value is from a single batch.
        own: Its best round, if it measures the agreed model.
        best_cost: The cost of that round.
        has_levelled_off: That round is not one of the latest.
    """

    name: str
    values: Sequence[float]
    costs: Sequence[float]
    is_sampled: bool = False
    own: OwnMetric | None = None
    best_cost: float = math.inf
    has_levelled_off: bool = False

    @property
    def recent_costs(self) -> Sequence[float]:
        """The costs of the latest rounds."""
        return self.costs[1:]

    def trend(self, *, is_finished: bool) -> Trend:
        """Compare the end with the start, and with the best round."""
        costs = self.costs
        recent = range(1, len(costs))
        count = SMOOTHED if len(recent) >= 2 * SMOOTHED else 1
        early = sorted(recent[:count], key=costs.__getitem__)[count // 2]
        late = sorted(recent[-count:], key=costs.__getitem__)[count // 2]
        overall = self._change(0, late)
        lately = f"{self._change(early, late)} in recent rounds"
        noise = self._noise()

        if self.own is not None and self._is_past_its_best():
            own = self.own
            change = f"the {own.name} went from {own.best:.3g} to {own.latest:.3g}"
            reason = f"it is getting worse: {change}, and round {own.best_round:,} was best"
            return Trend("no", reason, has_worsened=True)
        for before, reason in ((costs[0], overall), (costs[early], lately)):
            limit = max(RISE[0] * abs(before), RISE[1], noise)
            if costs[late] == math.inf or (count > 1 and costs[late] - before > limit):
                return Trend("no", reason, has_worsened=True)
        if abs(costs[late] - costs[0]) < noise:
            return Trend("unknown", f"{overall}, which is within its noise")
        if not _is_lower(costs[late], costs[0]):
            return Trend("no", f"it is no better than when first measured: {overall}")
        if self.own is not None:
            overall = self._change(0, -1)
        if not self.has_levelled_off:
            return Trend("yes", overall)
        if is_finished:
            return Trend("yes", f"{overall}, and has levelled off")
        return Trend("no", f"it has levelled off: {lately}")

    def _is_past_its_best(self) -> bool:
        finite = [each for each in self.recent_costs if each < math.inf]
        changes = [after - before for before, after in pairwise(finite)]
        bends = [abs(after - before) for before, after in pairwise(changes)]
        if len(self.recent_costs) < 2 * SMOOTHED or not bends:
            return False
        best = self.best_cost
        cost = min(self.costs[-SMOOTHED:])
        scatter = SCATTER_FACTOR * statistics.fmean(bends[-SCATTER_ROUNDS:])
        limits = WORSE_SHARE * abs(best), LOST_SHARE * (self.costs[0] - best), scatter
        return cost - best > max(limits)

    def _change(self, before: int, after: int) -> str:
        about = "" if self.values[after] == self.values[-1] else "about "
        old, new = self.values[before], self.values[after]
        return f"the {self.name} went from {old:.3g} to {about}{new:.3g}"

    def _noise(self) -> float:
        finite = [cost for cost in self.recent_costs if cost < math.inf]
        if not self.is_sampled or len(finite) < 2:
            return 0.0
        changes = [abs(after - before) for before, after in pairwise(finite)]
        return NOISE_FACTOR * statistics.median_low(changes)


def _is_lower(cost: float, reference: float) -> bool:
    return cost < reference and not math.isclose(cost, reference, rel_tol=FLAT_CHANGE)


def overall_trend(curves: Sequence[LearningCurve], *, is_finished: bool) -> Trend:
    """Return the best curve's trend. Only the judge has seen the initial model, so it has a say."""
    trend = curves[0].trend(is_finished=is_finished)
    judged = curves[-1].trend(is_finished=is_finished)
    if trend.state == "yes" and curves[-1].is_sampled and judged.state == "no":
        return Trend("partly", f"after the first round, {trend.reason}; but {judged.reason}")
    return trend


def learning_curves(
    rounds: Sequence[RoundEnded],
    first_round: RoundEnded | None,
    losses: Mapping[int, float],
    metrics: Mapping[int, Mapping[str, float]],
    *,
    is_reward: bool,
) -> Iterator[LearningCurve]:
    """Yield the curves that have two values in ``rounds``, best first. See ``RunSymptoms``."""
    defined = {
        x for found in metrics.values() for x, value in found.items() if math.isfinite(value)
    }
    latest = metrics[max(metrics)] if metrics else ()
    metric = quality_metric(name for name in latest if name in defined) or ""
    named = {number: found[metric] for number, found in metrics.items() if metric in found}
    known = [first_round, *rounds] if first_round else rounds
    trained = {x.round: x.train_loss for x in known if x.train_loss is not None}
    judged = {x.round: x.judged_loss for x in known if x.judged_loss is not None}
    sources = [("loss", losses), (metric, named), ("training loss", trained)]
    sources.append(("judge's loss", judged))
    for name, by_round in sources:
        recent = [ended.round for ended in rounds if ended.round in by_round]
        if len(recent) < 2:
            continue
        cost_of = dict(zip(by_round, as_costs(name, [*by_round.values()]), strict=True))
        shown = [min(by_round), *recent]
        label, value_of = name, by_round
        if is_reward and (by_round is losses or by_round is trained):  # recorded as a negated loss
            label, value_of = "reward", {number: 0 - loss for number, loss in by_round.items()}
        values, costs = [value_of[x] for x in shown], [cost_of[x] for x in shown]
        if by_round is trained or by_round is judged:
            yield LearningCurve(label, values, costs, is_sampled=by_round is judged)
            continue
        best = best_round(name, by_round)
        own = OwnMetric(label, values[-1], value_of[best], best)
        yield LearningCurve(label, values, costs, False, own, cost_of[best], best < recent[0])


def best_round(name: str, by_round: Mapping[int, float]) -> int:
    """Return the first round in which a metric had its best value."""
    return min(zip(as_costs(name, [*by_round.values()]), by_round, strict=True))[1]


def landmarks(by_round: Mapping[int, Mapping[str, float]]) -> set[int]:
    """Return the rounds that a diagnosis needs however old they are: the first, and the best."""
    names = by_round[max(by_round)] if by_round else ()
    curves = ((x, {n: found[x] for n, found in by_round.items() if x in found}) for x in names)
    return {*sorted(by_round)[:1], *(best_round(name, curve) for name, curve in curves)}
