"""Plan the rest of a run from the times that a member has measured."""

from __future__ import annotations

from dataclasses import dataclass, replace

import msgspec
from msgspec import structs

from torchbft.primitives.runspec import NEW_OUTER, RunSpec
from torchbft.runfile.planner import timing
from torchbft.runfile.planner.codecs import planned_codecs
from torchbft.runfile.planner.plan import Choices, Plan, best_plan, job_of, plan_of
from torchbft.runfile.planner.timing import Job

WORTHWHILE = 1.15
"""Other settings are advised if they are forecast to be so many times as fast."""
_LEAST_WORK_FACTOR = 0.1
_LEAST_TRANSFER_SECONDS = 1e-4


@dataclass(frozen=True)
class MeasuredRound:
    """The seconds of a member's mean round.

    Attributes:
        training: The steps, and the wait for slower members.
        block: One block of the ledger.
        transfer: The payloads, without the blocks that pass meanwhile.
        work: Encoding, aggregating and judging.
    """

    training: float
    block: float
    transfer: float
    work: float


def measured_job(run: RunSpec, parameters: int, steps: int, measured: MeasuredRound) -> Job:
    """Return the job for which the planner forecasts the measured round of several members."""
    step_seconds = measured.training / run.training.inner_steps
    job = replace(job_of(run, parameters, step_seconds, 1.0), block_seconds=measured.block)
    schedule = plan_of(run, job).schedule

    def work(factor: float) -> float:
        one = timing.round_time(replace(job, work_factor=factor), schedule)
        return one.encoding + one.judging + one.aggregating

    # Passes through the model are part of the work, and do not depend on the factor.
    factor = (measured.work - work(0)) / (work(1) - work(0))
    transfer = max(measured.transfer, _LEAST_TRANSFER_SECONDS)
    link = timing.round_time(job, schedule).transfer / transfer
    return replace(job, steps=steps, link=link, work_factor=max(factor, _LEAST_WORK_FACTOR))


def better_plan(run: RunSpec, job: Job) -> Plan | None:
    """Return the plan for the job's steps, unless the run's own settings are nearly as good."""
    own = plan_of(run, job).schedule
    own = replace(own, rounds=max(job.steps // own.inner_steps, 1))
    codecs = [own.codec]
    if run.outer.adaptive and not run.aggregation.aggregate_bits:
        codecs += planned_codecs(is_audited=bool(run.audit))
    # A run with a fixed outer optimizer reproduces a published algorithm.
    may_add_overlap = run.outer.adaptive and not own.overlap
    overlaps = (False, True) if may_add_overlap else (own.overlap,)
    best = best_plan(job, Choices(codecs=codecs, overlaps=overlaps))
    return best if best.speedup > WORTHWHILE * Plan(job, own).speedup else None


def changed_keys(run: RunSpec, plan: Plan) -> dict[str, str]:
    """Return the values, in TOML, that continue a run with a plan, apart from its rounds."""
    schedule = plan.schedule
    changes: dict[str, object] = {}
    if schedule.inner_steps != run.training.inner_steps:
        changes["training.inner_steps"] = schedule.inner_steps
    if schedule.overlap != run.training.is_overlapped:
        changes["training.overlap"] = schedule.overlap
    outer = plan.outer if run.outer.adaptive else None
    if schedule.codec.name != run.aggregation.codec:
        other = _with_codec(run, plan)
        changes["aggregation.codec"] = other.aggregation.codec
        outer = outer or other.outer
    for key in ("learning_rate", "momentum") if outer else ():
        if (value := getattr(outer, key)) != getattr(run.outer, key):
            changes[f"outer.{key}"] = value
    return {key: msgspec.json.encode(value).decode().strip('"') for key, value in changes.items()}


def _with_codec(run: RunSpec, plan: Plan) -> RunSpec:
    from torchbft.tensors.compression.presets import with_codec_preset

    aggregation = structs.replace(run.aggregation, codec=plan.schedule.codec.name)
    training = structs.replace(run.training, rounds=plan.schedule.rounds)
    run = structs.replace(run, aggregation=aggregation, training=training, outer=NEW_OUTER)
    return with_codec_preset(run)
