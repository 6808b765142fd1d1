"""The health of the run in a directory, with which every view begins."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from torchbft.node.telemetry.health import (
    WINDOW,
    Finding,
    Health,
    HealthAnswer,
    RunSymptoms,
    diagnose,
)
from torchbft.report.run_view import RunView, median
from torchbft.report.screening import screening_view
from torchbft.report.standings import standings_view
from torchbft.verify.run_directory import unstarted_error


def health_of(view: RunView) -> Health:
    """Return the nodes' diagnosis, and what no node can report: that it is not running."""
    if view.spec is None:
        unknown = HealthAnswer("unknown", "the run file cannot be read")
        return Health(unknown, unknown)
    rounds = view.rounds()[-WINDOW:]
    peers = view.peers.values()
    losses = {}
    for number in (ended.round for ended in rounds):
        loss = median(peer.evaluations[number].loss for peer in peers if number in peer.evaluations)
        if loss is not None:
            losses[number] = loss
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
    )
    health = diagnose(symptoms)
    return replace(health, findings=(*_not_running(view), *health.findings))


def _not_running(view: RunView) -> Iterator[Finding]:
    if view.spec and (error := unstarted_error(view.run_dir, view.spec)):
        yield Finding("not-started", f"{error.what}; {error.hint}", needs_action=False)
    for name, peer in view.peers.items():
        if peer.is_dead and not view.end:
            text = f"the node of {name} is not running: it was killed. Start its script again"
            yield Finding("not-running", text, name)
