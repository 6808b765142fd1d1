"""How much the members train, how fast, and how long the run will still take."""

from __future__ import annotations

import math
from dataclasses import dataclass

from torchbft.node.telemetry.run_state import stall_limit
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.telemetry import RoundEnded
from torchbft.report.run_view import RunView, median

RATE_ROUNDS = 20
"""The speed is the mean over at most this many of the latest rounds."""


@dataclass(frozen=True, slots=True)
class Throughput:
    """The speed of a run over its latest ``rounds`` timed rounds.

    Attributes:
        seconds_left: The time that the remaining rounds take at that speed, or None if none of the
            timed rounds counted.
    """

    rounds: int
    samples_per_second: float
    seconds_left: float | None


def accepted_samples(run: RunSpec, ended: RoundEnded) -> int:
    """Return the samples behind a round's accepted updates."""
    training, full = run.training, run.training.inner_steps
    steps = sum(min(ended.steps.get(name, full), full) for name in ended.accepted)
    return steps * training.accumulate * training.batch_size


def measure_throughput(view: RunView, rounds_used: int) -> Throughput | None:
    """Return the run's speed between outages, or None without a run file or a timed round."""
    latest = view.rounds()[-RATE_ROUNDS:]
    timed = [(ended, seconds) for ended in latest if (seconds := _duration(view, ended.round))]
    if view.spec is None or not timed:
        return None
    limit = stall_limit([seconds for _, seconds in timed]) or math.inf
    timed = [(ended, seconds) for ended, seconds in timed if seconds < limit]
    seconds = sum(seconds for _, seconds in timed)
    samples = sum(accepted_samples(view.spec, ended) for ended, _ in timed)
    counted = view.spec.format.rounds_used(len(timed), sum(not ended.void for ended, _ in timed))
    left = (view.total_rounds - rounds_used) * seconds / counted if counted else None
    return Throughput(len(timed), samples / seconds, left)


def _duration(view: RunView, number: int) -> float | None:
    """Return the time from the end of the previous round to the end of this one.

    Only peers that observed both in full count. One that catches up records many rounds at once.
    """
    if any("stalled" in peer.phases.get(number, ()) for peer in view.peers.values()):
        return None  # a node that was down for the outage has timed only the rest of the round
    gaps = []
    for peer in view.peers.values():
        before, ended = peer.rounds.get(number - 1), peer.rounds.get(number)
        if before and ended and _was_present(peer.name, before) and _was_present(peer.name, ended):
            gaps.append(ended.at - before.at)
    return median(gap for gap in gaps if gap > 0)


def _was_present(name: str, ended: RoundEnded) -> bool:
    """Return whether a peer timed a round or, as a member that does not train, aggregated it."""
    if ended.consensus_seconds is not None:
        return True
    trains = name in ended.accepted or any(one.peer == name for one in ended.refusals)
    return name in ended.members and not trains and bool(ended.weights)
