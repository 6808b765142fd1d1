"""The report's charts of reward and staleness, for a run with rollouts."""

from __future__ import annotations

import statistics

import msgspec
from markupsafe import Markup

from torchbft.report.chart import Series, line_chart
from torchbft.report.run_view import RunView
from torchbft.verify.findings import Verdict


def rewards(view: RunView) -> dict[int, float]:
    """Return each round's held-out reward: minus the median of the losses that peers reported."""
    losses: dict[int, list[float]] = {}
    for peer in view.peers.values():
        for number, evaluation in peer.evaluations.items():
            if evaluation.loss is not None:
                losses.setdefault(number, []).append(evaluation.loss)
    return {number: -statistics.median(values) for number, values in sorted(losses.items())}


def rollout_charts(view: RunView, verdict: Verdict | None) -> list[Markup]:
    """Return the charts, or none if the run has no rollouts."""
    if view.spec is None or view.spec.rl is msgspec.UNSET:
        return []
    reward = Series("held-out reward (unsigned traces)", list(rewards(view).items()))
    rounds = verdict.rollouts.rounds if verdict and verdict.rollouts else ()
    staleness = [
        Series("mean of the round's batches", [(one.round, one.mean) for one in rounds]),
        Series("stalest batch", [(one.round, one.most) for one in rounds]),
        Series("max_staleness", [(one.round, view.spec.rl.max_staleness) for one in rounds]),
    ]
    return [
        Markup(line_chart([reward], title="Reward per round", y_label="reward")),
        Markup(line_chart(staleness, title="Staleness per round", y_label="staleness (rounds)")),
    ]
