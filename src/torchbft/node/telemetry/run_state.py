"""Whether a run makes progress. Every other answer about its health depends on this one."""

from __future__ import annotations

import statistics
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Literal

import msgspec

from torchbft.primitives.evidence import ContributionOutcome
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.telemetry import (
    LEFT,
    SEAT_ENDED,
    VOTED_OUT,
    MemberContact,
    RoundEnded,
    RunEnded,
)
from torchbft.primitives.wording import first_few, format_seconds, format_time

STALL_SECONDS, STALL_ROUNDS = 30.0, 10
"""A run has stalled once a round has lasted so many seconds, and as long as so many usual ones."""
UNTIMED_SECONDS = 120.0
"""Before a round is timed, a longer wait is named. It is no alarm, since a round can take hours."""
NAMED = 6
RESUME = "To resume it, start the same scripts again"


class RunState(msgspec.Struct, frozen=True):
    """What a run is doing, and why.

    Attributes:
        remedy: What to do, if someone must act.
        missing: The validators without which it has no quorum.
    """

    state: Literal["starting", "running", "stalled", "dead", "halted", "stopped", "finished"]
    reason: str = ""
    remedy: str = ""
    missing: tuple[str, ...] = ()

    @property
    def is_stuck(self) -> bool:
        """Whether it has neither ended nor makes progress."""
        return self.state in ("stalled", "dead")

    def __str__(self) -> str:
        return f"{self.state} ({self.reason})" if self.reason else self.state


@dataclass(frozen=True)
class Presence:
    """What the local nodes know at the Unix time ``now``.

    Attributes:
        up: The local nodes that respond, and the members to which they are connected.
        down: The local nodes that have run, and were killed or do not respond.
        since: When a node that is up last started or ended a round.
        contacts: The present members, or empty for those of the run file.
        waiting_for: Those for whom the nodes wait.
        nodes: How many nodes this directory has.
    """

    now: float
    up: Collection[str]
    down: Collection[str] = ()
    since: float = 0.0
    contacts: Sequence[MemberContact] = ()
    waiting_for: Collection[str] = ()
    nodes: int = 1


def stall_limit(durations: Sequence[float]) -> float | None:
    """Return the seconds from which a round is an outage, or None before a round is timed."""
    if not durations:
        return None
    return max(STALL_SECONDS, STALL_ROUNDS * statistics.median(durations))


def round_durations(rounds: Sequence[RoundEnded]) -> list[float]:
    """Return the seconds of the rounds that a node took part in. It replays others much faster."""
    return [b.at - a.at for a, b in pairwise(rounds) if b.consensus_seconds is not None]


def run_state(
    run: RunSpec, rounds: Sequence[RoundEnded], end: RunEnded | None, presence: Presence | None
) -> RunState:
    """Return a run's state. Without ``presence``, one that has not ended is taken to be running."""
    resume = RESUME
    if presence is not None and presence.nodes < len(run.members):
        resume = f"Members on other machines may still be training. {RESUME}"
    if end is not None:
        return _ended(end, run, rounds, resume)
    if presence is None:
        return RunState("running")
    if not presence.up:
        if not presence.down:
            return RunState("starting", "no node has started here")
        names = first_few(sorted(presence.down), NAMED)
        return RunState("dead", f"no node here responds: {names}", resume)
    quiet = presence.now - presence.since
    if (stalled := _without_quorum(run, presence)) is not None:
        return stalled if rounds or quiet >= STALL_SECONDS else RunState("starting", stalled.reason)
    limit = stall_limit(durations := round_durations(rounds))
    if quiet < (limit or UNTIMED_SECONDS) or (limit is None and run.is_gossip):
        return RunState("running")
    reason = f"no round has ended since {format_time(presence.since)}"
    awaited = first_few(sorted(presence.waiting_for), NAMED) or "the members"
    check = f"that the scripts of {awaited} are still training"
    if limit is None:
        return RunState("running", f"{reason}; if that is too long for a round, check {check}")
    usual = format_seconds(statistics.median(durations))
    return RunState("stalled", f"{reason}, and one took {usual}", f"Check {check}")


def _ended(end: RunEnded, run: RunSpec, rounds: Sequence[RoundEnded], resume: str) -> RunState:
    if end.status == "finished":
        return RunState("finished", end.reason)
    if end.status == "halted":
        last = rounds[-1].refusals if rounds and rounds[-1].void else ()
        why = [f"{x.peer} ({x.reason})" for x in last if x.outcome == ContributionOutcome.ABSTAINED]
        remedy = f"First check why these abstained: {first_few(why, NAMED)}"
        return RunState("halted", end.reason, remedy if why else "Fix that before you resume it")
    if end.reason in (VOTED_OUT, SEAT_ENDED):
        return RunState("stopped", end.reason)
    cause = "its script ended early; see its output" if end.reason == LEFT else end.reason
    reason = f"unfinished at round {end.rounds:,} of {run.training.rounds:,}"
    return RunState("stopped", ": ".join(filter(None, (reason, cause))), resume)


def _without_quorum(run: RunSpec, presence: Presence) -> RunState | None:
    """Return the state if too few validators are up. Every node connects to all of them."""
    if run.is_gossip:
        return None
    members = presence.contacts or run.members
    powers: Mapping[str, int] = {x.name: x.power for x in members if x.validator and x.power > 0}
    away = sorted(powers.keys() - {*presence.up})
    total = sum(powers.values())
    present = total - sum(powers[name] for name in away)
    if not away or present >= (needed := FaultModel(total).quorum):
        return None
    unit = "members" if total == len(powers) else "votes"
    counts = f"{present} of {total} {unit} {'is' if present == 1 else 'are'} up"
    reason = f"{counts}, and {needed} are needed; missing: {first_few(away, NAMED)}"
    remedy = "Start their scripts, or have them run torchbft doctor. The run then goes on"
    return RunState("stalled", reason, remedy, tuple(away))
