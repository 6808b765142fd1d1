"""The health of the run in a directory, with which every view begins."""

from __future__ import annotations

import statistics
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence

from msgspec.structs import replace

from torchbft.features.screening.view import screening_view
from torchbft.node.telemetry.health import (
    Finding,
    Health,
    HealthAnswer,
    RunSymptoms,
    diagnose,
)
from torchbft.primitives.shares import WINDOW
from torchbft.primitives.telemetry import RoundEnded
from torchbft.report.run_view import RunView, median
from torchbft.report.standings import standings_view
from torchbft.verify.run_directory import unstarted_error


def health_of(view: RunView) -> Health:
    """Return the nodes' diagnosis, and what no node can report: that it is not running."""
    if view.spec is None:
        unknown = HealthAnswer("unknown", "the run file cannot be read")
        return Health(unknown, unknown)
    counted = view.rounds()
    rounds = [_with_median_judged_loss(view, ended) for ended in counted[-WINDOW:]]
    first = next((ended for ended in counted if not ended.void), None)
    peers = view.peers.values()
    losses = {}
    for number in _first_and_latest(rounds, (peer.evaluations for peer in peers)):
        loss = median(peer.evaluations[number].loss for peer in peers if number in peer.evaluations)
        if loss is not None:
            losses[number] = loss
    numbers = _first_and_latest(rounds, (peer.metrics for peer in peers))
    metrics = {number: found for number in numbers if (found := _own_metrics(view, number))}
    outages = {
        peer.name: peer.status.relay_outage
        for peer in peers
        if peer.is_running and peer.status and peer.status.relay_outage
    }
    symptoms = RunSymptoms(
        view.spec,
        rounds,
        losses,
        screening_view(view),
        standings_view(view),
        view.end,
        outages,
        metrics,
        first and _with_median_judged_loss(view, first),
    )
    health = diagnose(symptoms)
    return replace(health, findings=(*_not_running(view), *health.findings))


def _first_and_latest(
    latest: Sequence[RoundEnded], measured: Iterable[Collection[int]]
) -> list[int]:
    """Return the first round that some peer has measured, and the latest rounds."""
    first = min((min(numbers) for numbers in measured if numbers), default=0)
    return [first, *(ended.round for ended in latest)]


def _with_median_judged_loss(view: RunView, ended: RoundEnded) -> RoundEnded:
    records = view.round_records(ended.round)
    return replace(ended, judged_loss=median(record.judged_loss for record in records))


def _own_metrics(view: RunView, number: int) -> dict[str, float]:
    """Return the median of each metric that the local members have measured after a round."""
    found = defaultdict(list)
    for peer in view.peers.values():
        own = peer.metrics[number].sites.get(peer.name, {}) if number in peer.metrics else {}
        for name, value in own.items():
            found[name].append(value)
    return {name: statistics.median(values) for name, values in found.items()}


def _not_running(view: RunView) -> Iterator[Finding]:
    if view.spec and (error := unstarted_error(view.run_dir, view.spec)):
        yield Finding("not-started", f"{error.what}; {error.hint}", needs_action=False)
    for name, peer in view.peers.items():
        if peer.is_dead and not view.end:
            text = f"the node of {name} is not running: it was killed. Start its script again"
            yield Finding("not-running", text, name)
