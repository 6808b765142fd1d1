"""Forecast how long a member takes for a schedule of rounds.

The constants lie between the results of ``benchmarks/pretraining.py --parts work`` on a fast and a
slow CPU, and that benchmark compares the forecast with real members. Work is in nanoseconds per
trained parameter, on two threads.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from torchbft.primitives.screening import PASSES_PER_BATCH, Screening, trial_models
from torchbft.runfile.planner.codecs import CodecProfile
from torchbft.runfile.planner.optimizers import ADAMW, OptimizerProfile

TYPICAL_PARAMETERS = 124_000_000
TYPICAL_STEP_SECONDS = 1 / 3
TYPICAL_LINK = 100.0
TYPICAL_MEMBERS = 4
SHORTEST_STEP = 0.005
"""The seconds that even a tiny model's step is assumed to take."""

OUTER_STEP_NS = 8.0
"""The outer step and the hash of its result."""
CHECK_NS = 6.0
"""A judge sets its own weights aside, and loads the old model and the candidate."""
APPROXIMATION_NS = 7.0
"""Besides reading the updates twice, a judge takes an outer step for each model of a trial."""
MEASURED_THREADS = 2
STAGE_SECONDS = 0.01
"""What any stage of that work takes even for a tiny model, as for its files and messages."""
THREAD_EXPONENT = 0.7
"""Twice the threads are taken to be 1.6 times as fast. Nothing was measured with over two."""

LINK_EFFICIENCY = 0.9
BLOCK_SECONDS = 0.1
"""Four delays of 25 ms, as within a continent: a statement, the proposal, and two votes."""
PLAIN_BLOCKS = 3
AUDIT_BYTES = 8.0
"""Per parameter, an auditor fetches the member's optimizer state, residual and weights."""

MIN_SCREENED_MEMBERS = 4
FORWARD_PASS = 1 / PASSES_PER_BATCH
"""Its share of a step."""
CHECK_BATCHES = 1.25
"""A judge confirms an alarm on further batches."""
FALSE_ALARMS = 0.01
"""The share of the rounds in which they cause a trial."""


@dataclass(frozen=True, kw_only=True)
class Job:
    """What is trained, and on what.

    Attributes:
        steps: The optimizer steps of each member.
        parameters: The trained parameters.
        step_seconds: One optimizer step, on a member's own device.
        link: A member's Mbit/s in each direction.
        screening: Its settings, if the job ``is_screened``.
        audit_rate: Replays per update.
        threads: Those of a member's host for torchbft's own work.
        block_seconds: The time to agree on one block of the ledger.
        work_factor: How many times longer than forecast torchbft's own work was seen to take.
        is_data_alike: The members are known to draw from the same data. Learning has no model
            otherwise, and the rounds are chosen as if they did.
    """

    steps: int
    parameters: int = TYPICAL_PARAMETERS
    step_seconds: float = TYPICAL_STEP_SECONDS
    link: float = TYPICAL_LINK
    members: int = TYPICAL_MEMBERS
    is_screened: bool = True
    screening: Screening = field(default_factory=Screening)
    audit_rate: float = 0.0
    threads: int = MEASURED_THREADS
    block_seconds: float = BLOCK_SECONDS
    work_factor: float = 1.0
    optimizer: OptimizerProfile = ADAMW
    is_data_alike: bool = True

    @property
    def has_judges(self) -> bool:
        """Whether rounds are screened. A run that tolerates no attacker has nothing to judge."""
        return self.is_screened and self.members >= MIN_SCREENED_MEMBERS

    @property
    def blocks(self) -> int:
        """The ledger's blocks in a round without a trial."""
        return PLAIN_BLOCKS + self.has_judges

    def work_seconds(self, nanoseconds: float) -> float:
        """Return the wall time of a stage with so much work for each parameter."""
        speed: float = (self.threads / MEASURED_THREADS) ** THREAD_EXPONENT
        return self.work_factor * (STAGE_SECONDS + self.parameters * nanoseconds / 1e9 / speed)


@dataclass(frozen=True)
class Schedule:
    """The settings that the planner chooses."""

    rounds: int
    inner_steps: int
    codec: CodecProfile
    overlap: bool

    @property
    def steps(self) -> int:
        """Each member's steps in all rounds."""
        return self.rounds * self.inner_steps


@dataclass(frozen=True)
class RoundTime:
    """The seconds of one member's mean round.

    Attributes:
        encoding: The trainer's own work, besides judging.
        judging: The check and the round's share of the trials, with their passes through the model.
        auditing: Replays of other members' steps.
        aggregating: The node's work.
    """

    training: float
    encoding: float
    judging: float
    auditing: float
    transfer: float
    voting: float
    aggregating: float

    @property
    def interruptions(self) -> float:
        """The time that the trainer itself is busy with, so that overlap cannot hide it."""
        return self.encoding + self.judging + self.auditing

    @property
    def exchange(self) -> float:
        """The time in which the trainer either waits or, with overlap, trains on older weights."""
        return self.transfer + self.voting + self.aggregating


def transfer_seconds(size: float, link: float) -> float:
    """Return the time for so many bytes to cross a link of so many Mbit/s."""
    return 8 * size / (1e6 * link * LINK_EFFICIENCY)


def node_ns(codec: CodecProfile, updates: int) -> float:
    """Return the node's work from the payloads to the next model."""
    return OUTER_STEP_NS + updates * (codec.receive_ns + codec.aggregate_ns)


def check_ns(codec: CodecProfile, updates: int) -> float:
    """Return a judge's work for one check, without its passes through the model."""
    return CHECK_NS + updates * codec.judge_ns


def round_time(job: Job, schedule: Schedule) -> RoundTime:
    """Forecast the mean round."""
    codec = schedule.codec
    training = schedule.inner_steps * job.step_seconds
    bytes_per_parameter = (job.members - 1) * codec.bits / 8 + job.audit_rate * AUDIT_BYTES
    judging = 0.0
    blocks: float = job.blocks
    if job.has_judges:
        trials = _trials_per_round(job, schedule)
        judging = _check_seconds(job, codec) + trials * _trial_seconds(job, codec)
        blocks += trials
    return RoundTime(
        training=training,
        encoding=job.work_seconds(codec.encode_ns),
        judging=judging,
        auditing=job.audit_rate * training,
        transfer=transfer_seconds(job.parameters * bytes_per_parameter, job.link),
        voting=blocks * job.block_seconds,
        aggregating=job.work_seconds(node_ns(codec, job.members)),
    )


def run_seconds(job: Job, schedule: Schedule) -> float:
    """Forecast the time from the first step to the signed final model."""
    one = round_time(job, schedule)
    hidden = min(one.exchange, one.training) if schedule.overlap else 0.0
    whole = one.training + one.interruptions + one.exchange
    return schedule.rounds * whole - (schedule.rounds - 1) * hidden


def _trials_per_round(job: Job, schedule: Schedule) -> float:
    """The beacon draws some, and the last round has one."""
    affordable = job.screening.affordable_models(schedule.inner_steps)
    return min(affordable / trial_models(job.members) + FALSE_ALARMS + 1 / schedule.rounds, 1.0)


def _check_seconds(job: Job, codec: CodecProfile) -> float:
    """It measures the old model's loss, and the candidate's gradient."""
    passes = (FORWARD_PASS + 1) * job.step_seconds
    return CHECK_BATCHES * (passes + job.work_seconds(check_ns(codec, job.members)))


def _trial_seconds(job: Job, codec: CodecProfile) -> float:
    """It approximates every model but the old one, and measures them."""
    models = trial_models(job.members)
    passes = models * job.screening.batches * FORWARD_PASS * job.step_seconds
    approximating = APPROXIMATION_NS + 2 * job.members * codec.judge_ns
    return passes + (models - 1) * job.work_seconds(approximating)
