"""Compare every site of a rehearsal with itself alone, and combine their answers."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from msgspec.structs import replace

from torchbft.local.scripts.comparison import Comparison
from torchbft.local.scripts.noise import HeldOutSet
from torchbft.local.scripts.remedies import remedies
from torchbft.local.scripts.verdict import (
    STAY,
    UNKNOWN,
    Race,
    attacked_verdict,
    joint_verdict,
    race_verdict,
    unraced_verdict,
)
from torchbft.primitives.ids import PeerId
from torchbft.primitives.metric_names import as_costs, quality_metric
from torchbft.report.metrics import mean_weights
from torchbft.report.rehearsal import ALONE, TOGETHER, TUNED, JoinVerdict
from torchbft.report.site_gains import SiteGain, SiteGains

UNEQUAL_STARTS = (
    "the runs began with different weights. If the script resumes from a file that it saves, put"
    " {out} into that path; otherwise seed its initialization"
)
FIXED_SCHEDULE = (
    "the lone member could not use its extra steps, probably because the learning rate schedule has"
    " a fixed length. Take that length from the rounds and inner_steps of swarm.run.training"
)


@dataclass(frozen=True)
class SiteAnswers:
    """A finished rehearsal's table, its verdict if the sites ran alone, and what limits them."""

    gains: SiteGains | None
    verdict: JoinVerdict | None
    notes: list[str]


def answer_sites(comparison: Comparison) -> SiteAnswers:
    """Return the answers of a rehearsal whose members have run together."""
    metric = _common_metric(comparison)
    names = comparison.together.names
    races = {name: race for name in names if metric and (race := _race(comparison, name, metric))}
    gains = None
    if metric and len(names) > 1:
        gains = SiteGains(metric, [*_gains(comparison, metric, races)])
    verdict = _verdict(comparison, metric, races) if ALONE in comparison.runs else None
    return SiteAnswers(gains, verdict, [*_notes(comparison, races)])


def _common_metric(comparison: Comparison) -> str | None:
    """Prefer one that every site has. An AUC, for one, is undefined at a site with one class."""
    measured = [
        [metric for metric, runs in comparison.curves(name).items() if TOGETHER in runs]
        for name in comparison.together.names
    ]
    anywhere = dict.fromkeys(metric for metrics in measured for metric in metrics)
    everywhere = (metric for metric in anywhere if all(metric in each for each in measured))
    return quality_metric(everywhere) or quality_metric(anywhere)


def _race(comparison: Comparison, name: PeerId, metric: str) -> Race | None:
    curves = comparison.curves(name)
    runs = curves.get(metric, {})
    is_fair = comparison.has_equal_starts
    if not (is_fair and comparison.timing and {TOGETHER, ALONE} <= runs.keys()):
        return None
    facts = comparison.facts(name)
    held_out = HeldOutSet.of(curves, comparison.test_samples(name), facts.loss_spread)
    if metric in facts.tuned:
        last_round, _ = runs[TOGETHER][-1]
        runs = {**runs, TUNED: [(last_round, facts.tuned[metric])]}
    return Race(metric, runs, comparison.times(name), comparison.timing, held_out)


def _gains(comparison: Comparison, metric: str, races: dict[PeerId, Race]) -> Iterator[SiteGain]:
    together = comparison.runs[TOGETHER]
    weights = mean_weights(together.view)
    has_weights = bool(together.local.run.aggregation.member_weights)
    everyone = [*map(comparison.facts, together.local.names)]
    for name, facts in zip(together.local.names, everyone, strict=True):
        values = [value for _, value in comparison.curves(name).get(metric, {}).get(TOGETHER, ())]
        best = min(zip(as_costs(metric, values), values, strict=True))[1] if values else None
        gain = SiteGain(comparison.site_name(name), name, weights.get(name), best)
        if race := races.get(name):
            gain = replace(
                gain,
                alone=race.alone.value,
                tuned=facts.tuned.get(metric),
                noise=race.noise,
                outcome=race.outcome,
                remedies=remedies(race, facts, everyone, has_weights=has_weights),
            )
        yield gain


def _verdict(comparison: Comparison, metric: str | None, races: dict[PeerId, Race]) -> JoinVerdict:
    if not comparison.has_equal_starts:
        return JoinVerdict(UNKNOWN, UNEQUAL_STARTS)
    if not races:
        return unraced_verdict(has_metric=metric is not None and comparison.timing is None)
    rounds = comparison.runs[TOGETHER].view.rounds_used()
    if len(comparison.compared) == 1:  # all have the same data
        verdict = race_verdict(races[comparison.compared[0]], rounds)
    else:
        named = {comparison.site_name(name): race for name, race in races.items()}
        verdict = joint_verdict(named, rounds)
    if comparison.has_fixed_schedule and verdict.answer != STAY:  # it is unfair to the lone member
        return JoinVerdict(UNKNOWN, FIXED_SCHEDULE)
    attacker = comparison.together.names[-1]
    honest = {comparison.site_name(name): x for name, x in races.items() if name != attacker}
    return attacked_verdict(verdict, honest)


def _notes(comparison: Comparison, races: dict[PeerId, Race]) -> Iterator[str]:
    if any(not race.held_out.samples for race in races.values()):
        yield "the noise needs the test set's size: return (metrics, samples) from swarm.on_round"
    lacking = [comparison.site_name(name) for name in comparison.compared if name not in races]
    if races and lacking:
        yield f"there is no answer without the metric at {', '.join(lacking)}"
    failures: dict[str, list[str]] = {}
    for name in races:
        if reason := comparison.facts(name).why_untuned:
            failures.setdefault(reason, []).append(comparison.site_name(name))
    for reason, names in failures.items():
        yield f"no tuned model could be measured at {', '.join(names)}: {reason}"
