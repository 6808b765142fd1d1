"""Search for the schedule that reaches a given loss soonest."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import Outer, RunSpec
from torchbft.primitives.screening import Screening
from torchbft.runfile.planner import timing
from torchbft.runfile.planner.codecs import PLANNED, CodecProfile, profile_of
from torchbft.runfile.planner.learning import HIGH, LOW
from torchbft.runfile.planner.optimizers import ADAMW, OptimizerProfile
from torchbft.runfile.planner.timing import Job, Schedule

MIN_INNER_STEPS = 5
"""Nothing shorter has been measured."""
MIN_ROUNDS = 8
"""The last round has a trial, and the outer momentum fades over the last three."""
MAX_ROUNDS = 5000
ROUNDS_SPACING = 1.05
"""Numbers of rounds that leave steps over are tried only this far apart."""
MAX_LOST_STEPS = 0.005
"""The share of the steps that may be left over, if no equal rounds have them all."""
NEGLIGIBLE = 0.02
"""A gain of this share is not worth a lossy codec, overlap or leftover steps."""


@dataclass(frozen=True)
class Choices:
    """The settings that the planner may choose among. 0 leaves a count to it."""

    rounds: int = 0
    inner_steps: int = 0
    codecs: Sequence[CodecProfile] = PLANNED
    overlaps: Sequence[bool] = (False, True)


@dataclass(frozen=True)
class Plan:
    """A schedule for a job, with its forecast."""

    job: Job
    schedule: Schedule

    @property
    def seconds(self) -> float:
        """From the first step to the signed final model."""
        return timing.run_seconds(self.job, self.schedule)

    @property
    def training_share(self) -> float:
        """The share of that time in which a member trains."""
        return self.schedule.steps * self.job.step_seconds / self.seconds

    @property
    def stale_share(self) -> float:
        """The share of a round's steps that are taken before the last round's model arrives."""
        one = timing.round_time(self.job, self.schedule)
        return min(one.exchange / one.training, 1.0) if self.schedule.overlap else 0.0

    @property
    def outer(self) -> Outer | None:
        """The outer optimizer, or None for the codec's own preset."""
        momentum = self.job.optimizer.outer_momentum(self.schedule.inner_steps, self.stale_share)
        return self.schedule.codec.outer(momentum)

    @property
    def step_speedup(self) -> float:
        """The steps that one machine needs for the same loss, over each member's."""
        schedule = self.schedule
        codec = schedule.codec
        rounds = schedule.rounds * codec.round_worth
        stale_share = self.stale_share * codec.stale_weight
        members, law = self.job.members, self.job.optimizer.law
        # The law can exceed the number of members, but only tiny models have shown that.
        speedup = min(law.speedup(members, rounds, stale_share, schedule.inner_steps), members)
        return speedup * min(schedule.rounds / codec.least_rounds, 1.0)

    @cached_property
    def speedup(self) -> float:
        """One machine's time to the same loss, over the members' time."""
        return self.step_speedup * self.training_share

    @property
    def speedup_range(self) -> tuple[float, float]:
        """What other models may see instead of ``speedup``."""
        most = self.job.members * self.training_share
        return LOW * self.speedup, min(HIGH * self.speedup, most)

    def settings(self) -> dict[str, Any]:
        """Return the schedule as arguments of ``RunSettings``."""
        schedule = self.schedule
        return {
            "rounds": schedule.rounds,
            "inner_steps": schedule.inner_steps,
            "codec": schedule.codec.name,
            "overlap": schedule.overlap,
            "outer": self.outer,
        }


def job_of(
    run: RunSpec,
    parameters: int,
    step_seconds: float,
    link: float,
    optimizer: OptimizerProfile = ADAMW,
) -> Job:
    """Return the job that a run file trains."""
    return Job(
        steps=run.training.rounds * run.training.inner_steps,
        parameters=parameters,
        step_seconds=step_seconds,
        link=link,
        members=len(run.contributors),
        is_screened=bool(run.screening) and run.f != 0,
        screening=run.screening or Screening(),
        audit_rate=run.audit.rate if run.audit else 0.0,
        optimizer=optimizer,
        is_data_alike=run.data.mode != "private",
    )


def plan_of(run: RunSpec, job: Job) -> Plan:
    """Return the forecast for a run file as it is. Raises PreconditionError for a bad codec."""
    training = run.training
    codec = profile_of(run.aggregation.codec)
    return Plan(job, Schedule(training.rounds, training.inner_steps, codec, training.is_overlapped))


def best_plan(job: Job, choices: Choices | None = None) -> Plan:
    """Return the fastest plan, or a plainer one that is nearly as fast.

    Raises:
        ConfigError: The given counts do not fit the job's steps.

    Example:
        >>> plan = best_plan(Job(steps=20_000, link=100))
        >>> plan.schedule.steps, plan.schedule.overlap, plan.speedup > 2
        (20000, True, True)
    """
    choices = choices or Choices()
    plans = [
        Plan(job, Schedule(rounds, inner_steps, codec, overlap))
        for rounds, inner_steps in _divisions(job.steps, choices)
        for codec in choices.codecs
        for overlap in choices.overlaps
    ]
    plans = [x for x in plans if x.schedule.rounds >= x.schedule.codec.least_rounds] or plans
    enough = (1 - NEGLIGIBLE) * max(plan.speedup for plan in plans)
    return max((plan for plan in plans if plan.speedup >= enough), key=_plainness)


def _plainness(plan: Plan) -> tuple[bool, float, bool, float]:
    schedule = plan.schedule
    is_whole = schedule.steps == plan.job.steps
    return is_whole, schedule.codec.bits, not schedule.overlap, plan.speedup


def _divisions(steps: int, choices: Choices) -> Iterator[tuple[int, int]]:
    """Yield the rounds and the inner steps. They never exceed the steps, as schedulers require."""
    if choices.rounds or choices.inner_steps:
        yield _given_division(steps, choices)
        return
    most = max(min(steps // MIN_INNER_STEPS, MAX_ROUNDS), 1)
    counts = range(min(MIN_ROUNDS, most), most + 1)
    allowed = max(MAX_LOST_STEPS * steps, min(steps % rounds for rounds in counts))
    tried = 0
    for rounds in counts:
        lost = steps % rounds
        if not lost or (lost <= allowed and rounds >= ROUNDS_SPACING * tried):
            tried = rounds
            yield rounds, steps // rounds


def _given_division(steps: int, choices: Choices) -> tuple[int, int]:
    rounds = choices.rounds or steps // choices.inner_steps
    inner_steps = choices.inner_steps or steps // choices.rounds
    is_overdetermined = choices.rounds and choices.inner_steps and rounds * inner_steps != steps
    if is_overdetermined or not rounds or not inner_steps:
        counts = {"--rounds": choices.rounds, "--inner-steps": choices.inner_steps}
        given = " with ".join(f"{option} {count}" for option, count in counts.items() if count)
        raise ConfigError(
            f"{given} cannot make --steps {steps}",
            code="conflicting-options",
            hint="--steps is the rounds times the inner steps, so omit one of these options",
        )
    return rounds, inner_steps
