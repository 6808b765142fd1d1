"""What one machine, DDP and trusted DiLoCo learn. Their steps need no padding, and no network."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from support.results import Results

from parts.learning.one_machine import equivalent_steps, losses, tuned
from parts.learning.runs import Trial
from parts.pretraining.scale import MEMBERS, MODEL, STEP_SECONDS

FIRST_RATES = {False: 2e-3, True: 4e-3}
"""Where the tuning begins, without and with Muon."""
LENGTHS = (1, 2, 3, 4)
"""One machine's time, as multiples of a member's training time."""
TUNED_LENGTH = 3
SLOW_MOMENTA = (0.0, 0.5)
DILOCO_ROUNDS = (30, 15, 60, 120, 240)
DILOCO_OUTER = ((0.7, 0.9), (0.9, 0.8), (1.0, 0.6))
"""Learning rates and Nesterov momenta. The first is the DiLoCo paper's, and the second MuLoCo's."""
MOMENTUM_STEP, MAX_MOMENTUM = 0.2, 0.95


@dataclass(frozen=True)
class Recipes:
    """One machine's tuned runs. The rate always falls to zero.

    Attributes:
        member: The run of a member's length, whose rate all members use.
        more_steps: That of ``TUNED_LENGTH`` times its steps.
        larger_batch: That of so many times its batch.
    """

    member: Trial
    more_steps: Trial
    larger_batch: Trial


@dataclass(frozen=True)
class OneMachine:
    """One machine's losses on one seed, each with the schedule stretched to the run's length.

    Attributes:
        member: The run of a member's length.
        more_steps: By multiple of that length.
        larger_batch: The same with the member's steps, and so many times its batch.
    """

    member: Trial
    more_steps: Mapping[int, float]
    larger_batch: Mapping[int, float]

    @property
    def best(self) -> dict[int, float]:
        """The better of the two ways at each length."""
        return {x: min(loss, self.larger_batch[x]) for x, loss in self.more_steps.items()}

    def seconds_to(self, loss: float) -> tuple[float, str]:
        """Return the time to a loss, and how it was estimated."""
        length, kind = equivalent_steps(loss, self.best)
        return length * self.member.steps * STEP_SECONDS, kind


def tune(results: Results, steps: int, seed: int, *, uses_muon: bool) -> Recipes:
    """Tune one machine's rate, and then whether it has an outer momentum."""

    def best(trial: Trial) -> Trial:
        trial = tuned(results, trial)
        tried = [replace(trial, slow_momentum=momentum) for momentum in SLOW_MOMENTA]
        found = losses(results, tried)
        return tried[found.index(min(found))]

    first = Trial(MODEL, FIRST_RATES[uses_muon], steps, seed, uses_muon=uses_muon, anneals=True)
    member = tuned(results, first)
    longer = best(replace(member, steps=TUNED_LENGTH * steps))
    return Recipes(member, longer, best(replace(member, members=TUNED_LENGTH)))


def one_machine(results: Results, recipes: Recipes, seed: int) -> OneMachine:
    """Train one machine at each length."""
    member = replace(recipes.member, seed=seed)
    longer = [replace(recipes.more_steps, steps=x * member.steps, seed=seed) for x in LENGTHS[1:]]
    larger = [replace(recipes.larger_batch, members=x, seed=seed) for x in LENGTHS[1:]]
    found = losses(results, [member, *longer, member, *larger])
    ways = found[: len(LENGTHS)], found[len(LENGTHS) :]
    return OneMachine(member, *(dict(zip(LENGTHS, way, strict=True)) for way in ways))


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
