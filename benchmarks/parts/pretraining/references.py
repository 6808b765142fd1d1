"""What one machine, DDP and trusted DiLoCo learn. Their steps need no padding, and no network."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from support.results import Results

from parts.learning.one_machine import equivalent_steps, losses, tuned
from parts.learning.runs import Trial
from parts.pretraining.scale import MEMBERS, MODEL, STEP_SECONDS

FIRST_RATE = 2e-3
LENGTHS = (1, 2, 3, 4, 5)
"""One machine's time, as multiples of a member's training time."""
TUNED_LENGTH = 3
DILOCO_ROUNDS = (30, 15, 60, 120)
DILOCO_OUTER = ((0.7, 0.9), (1.0, 0.8), (1.0, 0.6))
"""Learning rates and Nesterov momenta. The first is the DiLoCo paper's."""
MOMENTUM_STEP, MAX_MOMENTUM = 0.2, 0.95


@dataclass(frozen=True)
class OneMachine:
    """One machine's losses, each with the schedule stretched to the run's length.

    Attributes:
        member: The run of a member's length, whose tuned rate all members use.
        more_steps: By multiple of that length, with the rate tuned at ``TUNED_LENGTH``.
        larger_batch: The same with the member's steps, and so many times its batch.
    """

    member: Trial
    more_steps: Mapping[int, float]
    larger_batch: Mapping[int, float]
    rates: Mapping[str, float]

    def seconds_to(self, loss: float) -> tuple[float, str]:
        """Return the time to a loss in the better of the two ways, and how it was estimated."""
        best = {x: min(self.more_steps[x], self.larger_batch[x]) for x in LENGTHS}
        length, kind = equivalent_steps(loss, best)
        return length * self.member.steps * STEP_SECONDS, kind


def one_machine(results: Results, steps: int, seed: int) -> OneMachine:
    """Tune and train one machine."""
    member = tuned(results, Trial(MODEL, FIRST_RATE, steps, seed))
    longer = tuned(results, replace(member, steps=TUNED_LENGTH * steps))
    larger = tuned(results, replace(member, members=TUNED_LENGTH))
    more_steps = [member, *(replace(longer, steps=x * steps) for x in LENGTHS[1:])]
    larger_batch = [member, *(replace(larger, members=x) for x in LENGTHS[1:])]
    rates = {"member": member, "more_steps": longer, "larger_batch": larger}
    return OneMachine(
        member,
        dict(zip(LENGTHS, losses(results, more_steps), strict=True)),
        dict(zip(LENGTHS, losses(results, larger_batch), strict=True)),
        {name: trial.learning_rate for name, trial in rates.items()},
    )


def diloco_runs(results: Results, member: Trial) -> list[dict[str, Any]]:
    """Tune the outer optimizer with the first number of rounds, and then try the others.

    Each of those gets the winner, and a neighbour: more momentum with more rounds, or else less.
    """

    def runs(cells: list[tuple[int, tuple[float, float]]]) -> list[dict[str, Any]]:
        found = losses(results, [_diloco(member, *cell) for cell in cells])
        pairs = zip(cells, found, strict=True)
        return [{"rounds": rounds, "outer": outer, "loss": loss} for (rounds, outer), loss in pairs]

    first, *others = DILOCO_ROUNDS
    tuning = runs([(first, outer) for outer in DILOCO_OUTER])
    rate, momentum = min(tuning, key=lambda run: run["loss"])["outer"]
    cells = []
    for rounds in others:
        neighbour = momentum + (MOMENTUM_STEP if rounds > first else -MOMENTUM_STEP)
        cells += [(rounds, (rate, round(min(x, MAX_MOMENTUM), 2))) for x in (momentum, neighbour)]
    return tuning + runs(cells)


def _diloco(member: Trial, rounds: int, outer: tuple[float, float]) -> Trial:
    settings = {
        "f": 0,
        "aggregation": {"rule": "mean"},
        "training": {"rounds": rounds, "inner_steps": member.steps // rounds},
        "outer": {"learning_rate": outer[0], "momentum": outer[1]},
    }
    return replace(member, members=MEMBERS, settings=settings)
