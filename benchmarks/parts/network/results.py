"""The part of ``network.py`` that judges a run, and derives its figures."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean, median
from typing import Any

from parts.network.history import History
from parts.network.members import Kill, Member, Usage

from torchbft.primitives.telemetry import RoundEnded
from torchbft.verify.findings import Verdict

WINDOW = 20
"""The rounds over which pay is compared, and over which memory and round time are taken."""
RATING_ROUNDS = 3
"""The credit for a round is paid at most this many rounds later."""


@dataclass(frozen=True)
class Outcome:
    """What a run left behind.

    Attributes:
        roots: The root of each honest member's final model. Empty if it did not finish.
        loss: The held-out loss of the signed model, or None without one.
        founders_loss: The loss that the founders reach alone.
        wants_kills: Whether the options asked for kills.
        wants_reference: Whether they asked for honest newcomers, and for the founders' loss.
    """

    members: Sequence[Member]
    verdict: Verdict
    history: History
    roots: Mapping[str, str]
    loss: float | None
    founders_loss: float | None
    kills: Sequence[Kill]
    wants_kills: bool
    wants_reference: bool


def check(outcome: Outcome) -> dict[str, bool]:
    """Return whether each requirement holds."""
    verdict, history, loss = outcome.verdict, outcome.history, outcome.loss
    honest = [member.name for member in outcome.members if not member.attack]
    cheaters = [history[member.name] for member in outcome.members if member.attack]
    signed = verdict.last_signed.root if verdict.last_signed else None
    checks = {
        "one_root": {outcome.roots.get(name, "") for name in honest} == {signed},
        "log_verified": verdict.ok and verdict.finished,
        "no_honest_member_punished": not any(
            history[name].punishments or name in verdict.convicted for name in honest
        ),
        "honest_members_paid": all(history[name].earned > 0 for name in honest),
        "cheaters_took_part": all(cheater.delivered for cheater in cheaters),
        "cheaters_unpaid_or_out": all(not one.earned or one.is_out for one in cheaters),
    }
    if outcome.wants_kills:
        checks["killed_members_returned"] = bool(outcome.kills) and all(
            max(history[kill.member].samples, default=-1) > kill.round for kill in outcome.kills
        )
    if outcome.wants_reference:
        alone = outcome.founders_loss
        checks["lower_loss"] = loss is not None and alone is not None and loss < alone
    return checks


def describe_members(outcome: Outcome) -> dict[str, dict[str, Any]]:
    """Return each member's part in the run."""
    rows = {}
    for member in outcome.members:
        own = outcome.history[member.name]
        samples = sum(own.samples.values())
        rows[member.name] = {
            "attack": member.attack,
            "slow": member.is_slow,
            "seated_in_round": own.seated,
            "probation_changes": own.probations,
            "updates_delivered": own.delivered,
            "updates_aggregated": len(own.samples),
            "samples": samples,
            "earned": own.earned,
            "punishments": own.punishments,
        }
    return rows


def settled_round(history: History) -> int:
    """Return the first round after the last admission, end of a first probation, or dismissal."""
    changes = (
        number
        for own in history.values()
        for number in (own.seated, *own.probations[:1], own.punishments.get("dismissal"))
    )
    return max(filter(None, changes), default=0) + 1


def measure_pay(outcome: Outcome, first: int, last: int) -> dict[str, Any] | None:
    """Compare pay over the latest ``WINDOW`` rounds from ``first`` to ``last``, if there are any.

    Members are identical if they are honest, equally fast, and were not killed in those rounds.
    """
    window = range(last - RATING_ROUNDS - WINDOW, last - RATING_ROUNDS)
    if window.start < first:
        return None
    killed = {kill.member for kill in outcome.kills if kill.round + RATING_ROUNDS >= window.start}
    pay, per_sample, identical = {}, {}, []
    for member in (member for member in outcome.members if not member.attack):
        own = outcome.history[member.name]
        # Work is paid when its root is signed, in the first block of the next round.
        pay[member.name] = sum(own.pay.get(number + 1, 0) for number in window)
        if samples := sum(own.samples.get(number, 0) for number in window):
            per_sample[member.name] = pay[member.name] / samples
        identical += [] if member.is_slow or member.name in killed else [member.name]
    return {
        "rounds": [window[0], window[-1]],
        "pay": pay,
        "pay_per_sample": per_sample,
        "identical_members": identical,
        "highest_over_lowest": _spread(pay[name] for name in identical),
        "per_sample_highest_over_lowest": _spread(per_sample.values()),
    }


def _spread(values: Iterable[float]) -> float | None:
    known = sorted(values)
    return known[-1] / known[0] if known[1:] and known[0] > 0 else None


def measure_traffic(
    traces: Iterable[Mapping[int, RoundEnded]], first: int
) -> dict[str, int] | None:
    """Return the bytes received per round from ``first`` on: the median over members' means."""
    rounds = [[ended for ended in trace.values() if ended.round >= first] for trace in traces]
    if not (rounds := [own for own in rounds if own]):
        return None
    return {
        "payload_bytes": round(median(fmean(r.received_payload for r in own) for own in rounds)),
        "control_bytes": round(median(fmean(r.received_control for r in own) for own in rounds)),
    }


def measure_growth(
    trace: Mapping[int, RoundEnded], usage: Mapping[int, Usage], first: int, last: int
) -> dict[str, Any] | None:
    """Compare a node's last ``WINDOW`` rounds with those that end after a tenth of the run.

    The early rounds start no sooner than ``first``, because more members cost more. None if they
    would overlap the late ones.
    """
    start = max(first, (last + 1) // 10 - WINDOW)
    if start + WINDOW > last - WINDOW:
        return None
    early, late = _costs(trace, usage, start), _costs(trace, usage, last - WINDOW)
    if early is None or late is None:
        return None
    ratios = {key: late[key] / early[key] for key in early if key != "rounds" and early[key]}
    return {"early": early, "late": late, "late_over_early": ratios}


def _costs(
    trace: Mapping[int, RoundEnded], usage: Mapping[int, Usage], start: int
) -> dict[str, Any] | None:
    window = range(start, start + WINDOW)
    times = [trace[n].at - trace[n - 1].at for n in window if n in trace and n - 1 in trace]
    seen = [number for number in window if number in usage]
    if not times or not seen[1:]:
        return None
    cpu_seconds = usage[seen[-1]].cpu_seconds - usage[seen[0]].cpu_seconds
    return {
        "rounds": [window[0], window[-1]],
        "memory_bytes": median(usage[number].memory_bytes for number in seen),
        "round_seconds": median(times),
        "cpu_seconds_per_round": cpu_seconds / (seen[-1] - seen[0]),
    }
