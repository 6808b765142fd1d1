"""The answers on the report's first screen: did it pay, who was left out, and what took time?"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from torchbft.node.telemetry.health import HealthAnswer
from torchbft.primitives.telemetry import NOT_JOINED
from torchbft.report.rehearsal import RehearsalSummary
from torchbft.report.run_view import VOID, Matrix, RunView

NOBODY = "nobody"
NAMED_MEMBERS = 6
NOTABLE_SHARE = 0.5
"""The default rule leaves out f honest updates in every round, so fewer rounds are only noise."""
NOTABLE_MISSED_SHARE = 0.2
"""An honest member is sometimes late, or dropped by screening."""


def payoff(view: RunView, rehearsal: RehearsalSummary | None) -> HealthAnswer:
    """Return how the run compares with one member alone, if a demo or a rehearsal measured that."""
    if rehearsal is not None and (verdict := rehearsal.verdict) is not None:
        return HealthAnswer(verdict.heading, verdict.reason)
    for metric, sign in (("accuracy", 1), ("reward", 1), ("loss", -1)):
        together, alone = view.demo.get(metric), view.demo.get(f"alone_{metric}")
        if isinstance(together, int | float) and isinstance(alone, int | float):
            state = "yes, per step" if sign * together > sign * alone else "no"
            unit = " %" if metric == "accuracy" else ""
            values = f"{together:.4g}{unit} together and {alone:.4g}{unit} alone"
            return HealthAnswer(state, f"{metric} {values}, after as many steps per member")
    return HealthAnswer("not compared", "torchbft up SCRIPT --alone compares it with one machine")


@dataclass(frozen=True)
class LeftOut:
    """The rounds in which one member's update did not count, by cause.

    Attributes:
        missing: It was not sent in time, or not accepted.
        dropped: Screening dropped it, but not the whole round.
        down_weighted: The rule gave it little or no weight.
    """

    name: str
    rounds: int
    missing: int
    dropped: int
    down_weighted: int

    @property
    def count(self) -> int:
        """The rounds with any of the causes."""
        return self.missing + self.dropped + self.down_weighted

    @property
    def is_notable(self) -> bool:
        """Whether that is more than the rule does to every member."""
        is_often_missed = self.missing + self.dropped > NOTABLE_MISSED_SHARE * self.rounds
        return is_often_missed or self.count > NOTABLE_SHARE * self.rounds

    def __str__(self) -> str:
        causes = {
            "missing or not accepted": self.missing,
            "dropped by screening": self.dropped,
            "given little or no weight by the rule": self.down_weighted,
        }
        counts = ", ".join(f"{cause} in {count}" for cause, count in causes.items() if count)
        return f"{self.name} was {counts} of {self.rounds} rounds"


def left_out(view: RunView, matrix: Matrix) -> list[LeftOut]:
    """Return every member's counts, beginning with the one that counted least."""
    screened_out = {ended.round: ended.screened_out or () for ended in view.rounds()}
    ignored = {*rejected_rounds(view), *(ended.round for ended in view.rounds() if ended.void)}
    found = []
    for name, row in matrix.items():
        cells = {
            number: cell
            for number, cell in row.items()
            if number not in ignored and cell.outcome != VOID and cell.reason != NOT_JOINED
        }
        # The weights may be verified, and a trace's word for the cause is not.
        unused = {number for number, cell in cells.items() if not cell.weight}
        dropped = {number for number in unused if name in screened_out.get(number, ())}
        kept = [cell for number, cell in cells.items() if number not in dropped]
        missing = sum(not cell.accepted for cell in kept)
        down_weighted = sum(cell.down_weighted for cell in kept)
        found.append(LeftOut(name, len(cells), missing, len(dropped), down_weighted))
    return sorted(found, key=lambda member: -member.count)


def rejected_rounds(view: RunView) -> list[int]:
    """Return the rounds in which screening dropped every update, and so kept the old model."""
    unchanged = (ended for ended in view.rounds() if not any(ended.weights.values()))
    return [x.round for x in unchanged if x.accepted and x.accepted == x.screened_out]


def who_was_left_out(view: RunView, members: list[LeftOut]) -> HealthAnswer:
    """Return the names of the members that were notably left out, and why."""
    notable = [member for member in members if member.is_notable]
    named = notable[:NAMED_MEMBERS]
    reasons = [*map(str, named)]
    if len(notable) > len(named):
        reasons.append(f"and {len(notable) - len(named)} more members")
    if rejected := rejected_rounds(view):
        reasons.append(f"screening kept the old model in {len(rejected)} of the rounds")
    if not view.rounds():
        reasons.append("no round has finished yet")
    if not reasons:
        reasons.append("every member's update counted in at least half of the rounds")
    return HealthAnswer(", ".join(member.name for member in named) or NOBODY, "; ".join(reasons))


def time_shares(view: RunView) -> dict[str, float]:
    """Return the seconds that a typical member has spent on each part of the measured rounds."""
    return {part: seconds for part, seconds in _time_parts(view) if seconds}


def _time_parts(view: RunView) -> Iterator[tuple[str, float]]:
    costs = view.measured_costs()
    yield "training", sum(cost.train or 0.0 for cost in costs)
    yield "waiting for others", sum(cost.wait for cost in costs)
    yield "judging", sum(cost.judging for cost in costs)
    yield view.overhead_label, sum(cost.consensus or 0.0 for cost in costs)
    yield "stalled", sum(cost.phases.get("stalled", 0.0) for cost in view.costs())
