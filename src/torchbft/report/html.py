"""Render the HTML report: one self-contained page with inline styles, script and charts.

Names and reasons come from peers that may be Byzantine. The templates autoescape them, and the
page's Content-Security-Policy forbids loading any resource. Only the charts, which escape their own
labels, and this package's CSS and JavaScript are inserted as markup.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from functools import cache
from importlib.resources import files

from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup

from torchbft._version import __version__
from torchbft.features.audit.view import audit_view
from torchbft.features.credit import view as accounts
from torchbft.features.gossip.view import GossipView, gossip_view
from torchbft.features.rollouts.view import rollout_charts
from torchbft.features.screening.view import screening_view
from torchbft.primitives import wording
from torchbft.primitives.faults import FaultModel
from torchbft.report import answers, formatting, summary
from torchbft.report.accusations import ledger_accusations, unverified_reports
from torchbft.report.chart import Series, line_chart, stacked_bars
from torchbft.report.compression import compression_stats
from torchbft.report.consensus_stats import consensus_stats
from torchbft.report.contributions import contributions
from torchbft.report.health import health_of
from torchbft.report.metrics import metric_charts, metrics_table
from torchbft.report.rehearsal import load_rehearsal
from torchbft.report.run_view import OVERHEAD_PHASES, RoundCost, RunView, median
from torchbft.report.standings import standings_view
from torchbft.verify.findings import Verdict

MAX_MATRIX_ROUNDS = 400
"""Columns of the matrix. The report of a longer run shows only the last rounds."""
HEADLINE_CHARTS = 2
MIB = 1024.0 * 1024.0


def render(
    view: RunView, verdict: Verdict | None = None, *, template: str = "report.html", **extra: object
) -> str:
    """Return the HTML report of a run.

    Args:
        view: The run's traces.
        verdict: The result of offline verification, if it was run. Accusations come only from it,
            and its rounds replace those of the traces.
        template: Another page that is made of the report's sections.
        extra: Further variables for that template.

    Example:
        >>> from pathlib import Path
        >>> render(RunView(Path("empty-run"), peers={})).splitlines()[0]
        '<!doctype html>'
    """
    health = health_of(view, verdict)
    traced, view = view, view.with_verdict(verdict)
    matrix, costs = view.matrix(), view.costs()
    latest = [peer.last_evaluation for peer in view.peers.values() if peer.last_evaluation]
    rule = view.spec.aggregation.rule if view.spec else view.started.rule if view.started else ""
    gossip = gossip_view(view, summary.demo_attackers(view))
    rehearsal = load_rehearsal(view.run_dir)
    whole = traced if gossip else view  # a gossip run's ledger has only its closing round
    whole_matrix = whole.matrix() if gossip else matrix
    training_charts = _training_charts(view)
    by_site = metric_charts(view)
    rollouts = rollout_charts(view, verdict)
    headline = (rehearsal.charts() if rehearsal else []) or _own_first(
        view, training_charts, by_site
    )
    page = _environment().get_template(template)
    return page.render(
        extra,
        view=view,
        verdict=verdict,
        health=health,
        contributions=contributions(whole, health),
        outcomes=whole_matrix,
        outcome_rounds=range(whole.last_round + 1)[-MAX_MATRIX_ROUNDS:],
        rehearsal=rehearsal,
        payoff=answers.payoff(view, rehearsal),
        left_out=answers.left_out(view, matrix),
        who_was_left_out=answers.who_was_left_out(whole, answers.left_out(whole, whole_matrix)),
        rejected_rounds=answers.rejected_rounds(view),
        time_shares=answers.time_shares(whole),
        headline_charts=(rollouts or headline)[:HEADLINE_CHARTS],
        matrix=matrix,
        matrix_rounds=view.rounds()[-MAX_MATRIX_ROUNDS:],
        legend=formatting.legend(matrix),
        costs=costs,
        loss=median(evaluation.loss for evaluation in latest),
        accuracy=median(evaluation.accuracy for evaluation in latest),
        is_verified=view.ledger is not None,
        last_traced=traced.last_round,
        accusations=ledger_accusations(verdict),
        reports=unverified_reports(view, verdict),
        unsigned_weights=summary.rounds_with_unsigned_weights(matrix),
        attackers=summary.demo_attackers(view),
        final_roots=summary.final_roots(view),
        tolerance=summary.fault_tolerance(view),
        signatures_needed=FaultModel(len(view.spec.members)).quorum if view.spec else 0,
        overhead=None if gossip else summary.consensus_overhead(view),
        stats=consensus_stats(view, verdict),
        compression=compression_stats(view),
        audits=audit_view(view, verdict),
        screening=screening_view(view, verdict),
        metrics=metrics_table(view),
        metric_charts=by_site,
        rollout_charts=rollouts,
        accounts=accounts.accounts_view(view, verdict),
        standings={x: one for x, one in standings_view(view, verdict).items() if one.reasons},
        exclusions=summary.exclusions(matrix, verdict),
        weights=summary.weight_stats(matrix),
        rule=rule,
        rule_stages=summary.rule_stages(rule),
        training_charts=training_charts,
        cost_charts=_cost_charts(costs) if costs else {},
        gossip=gossip,
        gossip_charts=_gossip_charts(gossip) if gossip else {},
    )


@cache
def _environment() -> Environment:
    environment = Environment(
        loader=PackageLoader("torchbft.report"),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
    )
    environment.filters |= {
        "account_table": accounts.account_table,
        "describe_pool": accounts.describe_pool,
        "describe_sybil_cost": accounts.describe_sybil_cost,
        "accusation_label": formatting.accusation_label,
        "accusation_reason": formatting.accusation_reason,
        "bytes": wording.format_bytes,
        "cell_style": formatting.cell_style,
        "describe_cell": formatting.describe_cell,
        "median": median,
        "percent": wording.format_percent,
        "plural": wording.plural,
        "strip": formatting.outcome_strip,
        "rounds": wording.format_rounds,
        "seconds": wording.format_seconds,
        "utc": lambda at: datetime.fromtimestamp(at, UTC).strftime("%Y-%m-%d %H:%M UTC"),
    }
    for kind in ("css", "js"):
        text = files("torchbft.report").joinpath(f"report.{kind}").read_text(encoding="utf-8")
        environment.globals[kind] = Markup(text)
    environment.globals["version"] = __version__
    return environment


def _own_first(view: RunView, training: list[Markup], by_site: list[Markup]) -> list[Markup]:
    """Put the charts of what the script measures before those of the training loss."""
    has_loss = any(peer.evaluations for peer in view.peers.values())
    return training + by_site if has_loss else by_site + training


def _training_charts(view: RunView) -> list[Markup]:
    charts = []
    if losses := _curves(view, "loss", 1.0):
        charts.append(line_chart(losses, title="Loss per round", y_label="loss"))
    if accuracies := _curves(view, "accuracy", 100.0):
        charts.append(line_chart(accuracies, title="Accuracy per round", y_label="accuracy (%)"))
    for metric, name in (("train_loss", "Training loss"), ("judged_loss", "Judges' loss")):
        if not view.has_rewards and (losses := _curves(view, metric, 1.0)):
            charts.append(line_chart(losses, title=f"{name} per round", y_label=name.lower()))
    return [Markup(chart) for chart in charts]


def _curves(view: RunView, metric: str, scale: float) -> list[Series]:
    """Return one series per distinct curve. Peers with equal values share a line and a label."""
    groups: dict[tuple[tuple[float, float], ...], list[str]] = {}
    for name, peer in sorted(view.peers.items()):
        records: Mapping[int, object] = (
            peer.rounds if metric.endswith("_loss") else peer.evaluations
        )
        points = tuple(
            (float(number), scale * value)
            for number, record in sorted(records.items())
            if (value := getattr(record, metric)) is not None
        )
        if points:
            groups.setdefault(points, []).append(name)
    by_size = sorted(groups.items(), key=lambda group: -len(group[1]))
    return [Series(_group_label(names), points) for points, names in by_size]


def _group_label(names: list[str]) -> str:
    return f"{len(names)} members: {names[0]} … {names[-1]}" if len(names) > 3 else ", ".join(names)


def _gossip_charts(gossip: GossipView) -> dict[str, Markup]:
    """Return the charts of a gossip run, by title."""
    distances = [
        Series("from the mean, after mixing (estimated)", gossip.consensus_distance),
        Series("between neighbours, before mixing", gossip.neighbour_distance),
    ]
    sizes = [(number, size / 1024) for number, size in gossip.edge_bytes]
    far, traffic = "Consensus distance", "Bytes per edge"
    layers = [Series("models, mean per direction", sizes)]
    return {
        far: Markup(line_chart(distances, title=far, y_label="Euclidean distance")),
        traffic: Markup(stacked_bars(layers, title=traffic, y_label="KiB")),
    }


def _cost_charts(costs: list[RoundCost]) -> dict[str, Markup]:
    """Return the bar charts of time and traffic, by title."""

    def layer(name: str, metric: Callable[[RoundCost], float | None], scale: float) -> Series:
        return Series(name, [(float(cost.round), scale * (metric(cost) or 0.0)) for cost in costs])

    def phase(name: str) -> Series:
        return layer(name, lambda c: c.phases.get(name), 1e3)

    consensus = layer("consensus", lambda c: c.consensus, 1e3)
    training = layer("training", lambda c: c.train, 1e3)
    judging = [layer("judging", lambda c: c.judging, 1e3)] * any(cost.judging for cost in costs)
    waiting = layer("waiting for the slowest member", lambda c: c.wait, 1e3)
    phases = [phase(name) for name in OVERHEAD_PHASES if name in costs[-1].phases]
    updates = layer("updates", lambda c: c.sent_payload, 1 / MIB)
    control = layer("control messages", lambda c: c.sent_control, 1 / MIB)
    charts = {
        "Time per round": ([training, waiting, *judging, consensus], "ms"),
        "Consensus time by phase": (phases or [consensus], "ms"),
        "Bytes sent per peer": ([updates, control], "MiB"),
        "Blocks per round": ([layer("blocks", lambda c: c.blocks, 1.0)], "blocks"),
    }
    return {
        title: Markup(stacked_bars(series, title=title, y_label=unit))
        for title, (series, unit) in charts.items()
    }
