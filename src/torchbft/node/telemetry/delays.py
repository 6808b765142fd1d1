"""Who has cost a run how much time, in which phase, and why."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import msgspec

from torchbft.primitives.telemetry import RoundEnded

PHASES = {"commit": "training", "open": "reveals", "attest": "transfers", "screen": "judging"}
CAUSES = {
    "machine": "slow machine",
    "link": "slow link",
    "fetch": "fetching an update",
    "absent": "absent",
}
REMEDIES = {
    "machine": "It needs a faster device, less work in on_round, or a run with adaptive steps",
    "link": "It needs a faster uplink, or a run with smaller updates or longer, overlapping rounds",
    "fetch": "Its download is slow, or an author did not send it an update. Its own status shows"
    " whose updates are late",
    "absent": "It should start its script, or run torchbft doctor",
}
LEAST_SHARE = 0.01
"""Smaller delays are left out."""


class MemberDelay(msgspec.Struct, frozen=True):
    """What one member has cost in recent rounds.

    Attributes:
        seconds: Per round.
        share: Of a round's time.
        phases: The seconds per round in each phase, longest first.
        cause: The main one: ``machine``, ``link``, ``fetch`` or ``absent``.
    """

    member: str
    seconds: float
    share: float
    phases: dict[str, float]
    cause: str

    def __str__(self) -> str:
        parts = (
            f"{seconds:.{2 if seconds < 10 else 0}f} s in {PHASES[phase]}"
            for phase, seconds in self.phases.items()
        )
        return (
            f"{self.member} costs {100 * self.share:.0f} % of each round"
            f" ({CAUSES[self.cause]}; late by {', '.join(parts)})"
        )


def member_delays(rounds: Sequence[RoundEnded]) -> tuple[MemberDelay, ...]:
    """Return the members that delayed these rounds, worst first. The first starts the clock."""
    timed = rounds[1:]
    if not timed or (elapsed := timed[-1].at - rounds[0].at) <= 0:
        return ()
    phases: dict[str, Counter[str]] = {}
    causes: dict[str, Counter[str]] = {}
    for delay in (delay for ended in timed for delay in ended.delays):
        phases.setdefault(delay.member, Counter()).update({delay.phase: delay.seconds})
        causes.setdefault(delay.member, Counter()).update({delay.cause: delay.seconds})
    found = []
    for member, spent in phases.items():
        large = {x: s / len(timed) for x, s in spent.most_common() if s >= LEAST_SHARE * elapsed}
        ((cause, _),) = causes[member].most_common(1)
        share = min(spent.total() / elapsed, 1.0)
        if large:
            found.append(MemberDelay(member, spent.total() / len(timed), share, large, cause))
    return tuple(sorted(found, key=lambda delay: -delay.share))
