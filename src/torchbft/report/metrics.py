"""What ``status``, the report and the dashboard show of the sites' named metrics."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

from markupsafe import Markup

from torchbft.primitives.site_metrics import RoundMetrics
from torchbft.primitives.wording import format_weight
from torchbft.report.chart import Series, line_chart
from torchbft.report.run_view import RunView, plurality

MAX_COLUMNS = 8
MAX_SERIES = 7
"""Sites in a chart. With more, it shows only the summary."""
RECENT_ROUNDS = 16
"""How far back the table looks for a round with a summary."""
SUMMARY = "all sites"
"""The label of the summary. No member's name contains a space."""


@dataclass(frozen=True)
class MetricsTable:
    """The latest metrics as text: a header, one row per site, and one for the summary."""

    round: int
    header: list[str]
    rows: list[list[str]]
    note: str


def _round_numbers(view: RunView) -> list[int]:
    return sorted({number for peer in view.peers.values() for number in peer.metrics})


def round_metrics(view: RunView, number: int) -> RoundMetrics:
    """Return a round's metrics as most of the directories that have them record them."""
    copies = [peer.metrics[number] for peer in view.peers.values() if number in peer.metrics]
    common = plurality(copies, lambda copy: (copy.counted, copy.f))
    merged = RoundMetrics(number, counted=common.counted, f=common.f)
    for site in sorted({site for copy in copies for site in copy.sites}):
        entries = [(x.sites[site], x.samples[site]) for x in copies if site in x.sites]
        merged.sites[site], merged.samples[site] = plurality(entries, repr)
    for copy in copies:
        for name, sites in copy.undefined.items():
            lacking = (site for site in sites if name not in merged.sites[site])
            merged.undefined.setdefault(name, set()).update(lacking)
    return merged


def latest_metrics(view: RunView) -> RoundMetrics | None:
    """Return the latest round that has a summary, or else that a local member has evaluated.

    A Byzantine site can report on a round before anybody else has.
    """
    recent = [round_metrics(view, number) for number in _round_numbers(view)[-RECENT_ROUNDS:]]
    local = [record for record in recent if record.sites.keys() & view.peers.keys()]
    candidates = [record for record in recent if record.summary] or local or recent
    return candidates[-1] if candidates else None


def _is_worth_showing(view: RunView, latest: RoundMetrics) -> bool:
    """A local member's loss is shown elsewhere, and with it the accuracy."""
    names = {name for values in latest.sites.values() for name in values}
    if any(peer.evaluations for peer in view.peers.values()):
        names -= {"loss", "accuracy"}
    return bool(view.spec and view.spec.shares_metrics) or bool(names)


def _columns(view: RunView, latest: RoundMetrics) -> list[str]:
    """Return the names that local members use, and then those that most sites do."""
    counts = Counter(name for values in latest.sites.values() for name in values)
    local = {name for site in view.peers for name in latest.sites.get(site, ())}
    return sorted(counts, key=lambda name: (name not in local, -counts[name]))


def mean_weights(view: RunView) -> dict[str, float]:
    """Return each member's mean share of the aggregate, over the rounds that changed the model."""
    used = [ended for ended in view.rounds() if any(ended.weights.values())]
    totals = dict.fromkeys((name for ended in used for name in ended.members), 0.0)
    for ended in used:
        for name, weight in ended.weights.items():
            totals[name] = totals.get(name, 0.0) + weight
    return {name: total / len(used) for name, total in totals.items()}


def metrics_table(view: RunView) -> MetricsTable | None:
    """Return the table of the latest metrics, or None if there is nothing to show."""
    latest = latest_metrics(view)
    if latest is None or not _is_worth_showing(view, latest):
        return None
    names = _columns(view, latest)
    shown = names[:MAX_COLUMNS]
    weights = mean_weights(view)

    def row(label: str, samples: int, values: dict[str, float]) -> list[str]:
        cells = (f"{values[name]:.5g}" if name in values else "" for name in shown)
        weight = format_weight(weights.get(label))
        return [label, f"{samples:,}" if samples else "", *cells, weight]

    rows = [row(site, latest.samples[site], values) for site, values in latest.sites.items()]
    if summary := latest.summary:
        rows.append(row(SUMMARY, 0, summary))
    notes = [*_notes(latest, has_summary=bool(summary))]
    notes += filter(None, map(latest.caveat, shown))
    if len(names) > len(shown):
        notes.append(f"torchbft status --json has {len(names) - len(shown)} more metrics")
    header = ["member", "samples", *shown, "weight"]
    return MetricsTable(latest.round, header, rows, "; ".join(notes))


def _notes(latest: RoundMetrics, *, has_summary: bool) -> Iterator[str]:
    if latest.missing:
        yield f"no report from {', '.join(latest.missing)}"
    if has_summary and latest.f:
        yield f"{SUMMARY}: the mean without the {latest.f} highest and {latest.f} lowest"
    elif latest.counted and not has_summary:
        yield f"a summary needs {2 * latest.f + 1} sites"


def metric_charts(view: RunView) -> list[Markup]:
    """Return a chart for each metric that a local member reports, or that has a summary."""
    latest = latest_metrics(view)
    if latest is None or not _is_worth_showing(view, latest):
        return []
    rounds = [round_metrics(view, number) for number in _round_numbers(view)]
    tables = {record.round: {SUMMARY: record.summary, **record.sites} for record in rounds}
    labels = [SUMMARY, *(latest.sites if len(latest.sites) <= MAX_SERIES else ())]
    trusted = {
        name for label in (SUMMARY, *view.peers) for name in tables[latest.round].get(label, ())
    }
    charts = []
    for name in [name for name in _columns(view, latest) if name in trusted][:MAX_COLUMNS]:
        series = []
        for label in labels:
            values = ((number, table.get(label, {}).get(name)) for number, table in tables.items())
            series.append(Series(label, [(x, y) for x, y in values if y is not None]))
        charts.append(Markup(line_chart(series, title=f"{name} per round", y_label=name)))
    return charts
