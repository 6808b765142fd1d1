"""The health of the run in a directory, with which every view begins."""

from __future__ import annotations

import math
import statistics
import time
from collections import defaultdict

from msgspec.structs import replace

from torchbft.features.screening.view import screening_view
from torchbft.node.telemetry.health import (
    Finding,
    Health,
    HealthAnswer,
    RunSymptoms,
    diagnose,
)
from torchbft.node.telemetry.run_state import Presence, RunState, run_state
from torchbft.primitives.shares import WINDOW
from torchbft.primitives.telemetry import RoundEnded, RunEnded
from torchbft.report.run_view import RunView, confirmed, median
from torchbft.report.standings import outdated_note, standings_view
from torchbft.verify.findings import Verdict
from torchbft.verify.run_directory import unstarted_error


def health_of(view: RunView, verdict: Verdict | None = None) -> Health:
    """Return the nodes' diagnosis, with what no node can report of itself.

    It rests on the traces, so that all views agree. A verdict adds its standings and its problems.
    """
    if (run := view.spec) is None:
        unknown = HealthAnswer("unknown", "the run file cannot be read")
        unreadable = Finding("no-run-file", f"the run file cannot be read: {view.spec_problem}")
        return Health(state_of(view), unknown, unknown, (unreadable,))
    if view.last_round < 0:
        view = view.with_verdict(verdict)
    counted = view.rounds()
    rounds = [_with_median_judged_loss(view, ended) for ended in counted[-WINDOW:]]
    first = next((ended for ended in counted if not ended.void), None)
    peers = view.peers.values()
    evaluated = defaultdict(list)
    for evaluation in (x for peer in peers for x in peer.evaluations.values()):
        evaluated[evaluation.round].append(evaluation.loss)
    measured = sorted({number for peer in peers for number in peer.metrics})
    live = {peer.name: peer.status for peer in peers if peer.is_running and peer.status}
    symptoms = RunSymptoms(
        run,
        rounds,
        {number: statistics.median(losses) for number, losses in evaluated.items()},
        screening_view(view, verdict),
        standings_view(view, verdict),
        _end(view, verdict),
        {name: status.relay_outage for name, status in live.items() if status.relay_outage},
        {number: found for number in measured if (found := _own_metrics(view, number))},
        first and _with_median_judged_loss(view, first),
        _presence(view),
        view.threshold,
        [name for name, status in live.items() if status.has_lost_script],
        _damage(view, verdict),
    )
    health = diagnose(symptoms)
    if outdated := outdated_note(view, verdict):
        note = Finding("outdated", outdated, needs_action=False)
        health = replace(health, findings=(*health.findings, note))
    if error := unstarted_error(view.run_dir, run):
        note = Finding("not-started", f"{error.what}; {error.hint}", needs_action=False)
        return replace(health, findings=(note, *health.findings))
    return health


def state_of(view: RunView) -> RunState:
    """Return what the run is doing, without the rest of its diagnosis."""
    if view.spec is None:
        if view.end is not None and view.end.status == "finished":
            return RunState("finished")
        if any(peer.is_running for peer in view.peers.values()):
            return RunState("running")
        return RunState("dead" if view.peers else "starting")
    return run_state(view.spec, view.rounds()[-WINDOW:], _end(view, None), _presence(view))


def _end(view: RunView, verdict: Verdict | None) -> RunEnded | None:
    """A run has not stopped while a node waits for the others. It may finish without traces."""
    if view.end is None and verdict is not None and verdict.finished:
        return RunEnded(at=0.0, status="finished")
    is_waiting = any(peer.is_running and not peer.ended for peer in view.peers.values())
    return None if is_waiting and view.end and view.end.status == "stopped" else view.end


def _presence(view: RunView) -> Presence:
    peers = view.peers.values()
    live = [peer for peer in peers if peer.is_running and not peer.ended]
    down = {peer.name for peer in peers if peer.is_dead}
    connected = {name for peer in live if peer.status for name in peer.status.connected}
    ends = (peer.rounds[max(peer.rounds)].at for peer in live if peer.rounds)
    return Presence(
        time.time(),
        {*connected, *(peer.name for peer in live)} - down,
        down,
        max((*ends, *(peer.locked_at for peer in live)), default=0.0),
        confirmed(view, lambda status: status.contacts) or (),
        view.current_phase()[1],
        len(view.peers),
    )


def _damage(view: RunView, verdict: Verdict | None) -> str:
    has_begun = any(peer.blocks for peer in view.peers.values())
    problems = verdict.problems if verdict and (has_begun or verdict.checked.get("blocks")) else ()
    found = (*(f"{x.where}: {x.what}" for x in problems), *(x.damage for x in view.peers.values()))
    return next(filter(None, found), "")


def _with_median_judged_loss(view: RunView, ended: RoundEnded) -> RoundEnded:
    records = view.round_records(ended.round)
    return replace(ended, judged_loss=median(record.judged_loss for record in records))


def _own_metrics(view: RunView, number: int) -> dict[str, float]:
    """Return the median of each metric that the local members have measured after a round."""
    found = defaultdict(list)
    undefined: dict[str, float] = {}
    for peer in view.peers.values():
        if (record := peer.metrics.get(number)) is not None:
            undefined |= {
                x: math.nan for x, sites in record.undefined.items() if peer.name in sites
            }
            for name, value in record.sites.get(peer.name, {}).items():
                found[name].append(value)
    return undefined | {name: statistics.median(values) for name, values in found.items()}
