"""The options that state a job, and the plan that ``init`` and ``up`` make of it."""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Annotated, Any

import typer

from torchbft.cli.forecast import size_from_options
from torchbft.cli.quantities import parse_count
from torchbft.cli.run_options import given_options
from torchbft.primitives.children import safe_child_imports
from torchbft.primitives.console import report_if_slow
from torchbft.primitives.errors import ConfigError, PreconditionError
from torchbft.primitives.user_code import user_code_errors
from torchbft.runfile.new_run import DEFAULT_CODEC, RunSettings
from torchbft.runfile.planner import timing
from torchbft.runfile.planner.codecs import MASK, TWO_BITS, CodecProfile, planned_codecs, profile_of
from torchbft.runfile.planner.optimizers import ADAMW, OPTIMIZERS, OptimizerProfile
from torchbft.runfile.planner.plan import Choices, Plan, best_plan
from torchbft.runfile.planner.summary import PlanSummary
from torchbft.runfile.planner.timing import Job

if TYPE_CHECKING:
    from torchbft.pytorch.task import Task

MAX_STEPS = 10**9
STEP_SECONDS = 1e-6, 86_400.0
LINKS = 1e-3, 1e7
PLANNED_OPTIONS = ("rounds", "inner_steps", "codec", "overlap")

Steps = Annotated[
    str,
    typer.Option(
        metavar="COUNT",
        help="Each member's optimizer steps, such as 20000. The planner then chooses the rounds,"
        " the codec, the outer optimizer and overlap. Other options override it.",
    ),
]
Parameters = Annotated[
    str, typer.Option(metavar="COUNT", help="The model's parameters, such as 124M or 7B.")
]
Trainable = Annotated[
    str, typer.Option(metavar="COUNT", help="Trainable parameters, such as 20M. Default: all.")
]
StepTime = Annotated[
    float | None,
    typer.Option(metavar="SECONDS", help="The time of one optimizer step on a member's device."),
]
InnerOptimizer = Annotated[
    str,
    typer.Option(
        metavar="NAME",
        help="The script's optimizer: muon, or adamw for any other."
        " Default: what a task or a rehearsal shows, or adamw.",
    ),
]
Link = Annotated[
    float,
    typer.Option(metavar="MBIT/S", help="The slowest member's link speed, in each direction."),
]


@dataclass(frozen=True)
class JobOptions:
    """What the user has stated, or a rehearsal has measured. 0 is unknown.

    Attributes:
        has_link: The link's speed was stated, and is not just the default.
        explicit: The options that the planner must leave alone.
        has_rollouts: The task is reinforcement learning, which has no overlap.
    """

    steps: int
    parameters: int
    step_seconds: float
    link: float
    has_link: bool
    explicit: Collection[str]
    has_rollouts: bool = False
    optimizer: OptimizerProfile | None = None
    is_private: bool = False

    @staticmethod
    def of(context: typer.Context, *, reads_size: bool = False) -> JobOptions | None:
        """Read the command line. Return None without ``--steps``. Raises ConfigError.

        ``reads_size`` says that the command has another use for the model's size.
        """
        given = context.params
        check_speeds(given["step_time"], given["link"])
        size = size_from_options(given["parameters"], given["trainable"])
        if not given_options(context, ["steps"]):
            size_options = [] if reads_size else ["parameters", "trainable"]
            if unused := given_options(context, [*size_options, "step_time", "optimizer"]):
                raise needs_steps_error(unused)
            return None
        steps = parse_count(given["steps"], "--steps")
        if steps > MAX_STEPS:
            what = f"must be at most {MAX_STEPS:,}, got {given['steps']!r}"
            hint = "count each member's optimizer steps, and not its samples or tokens"
            raise ConfigError(what, code="invalid-quantity", where="--steps", hint=hint)
        return JobOptions(
            steps,
            size.trainable_parameters if size else 0,
            given["step_time"] or 0.0,
            given["link"],
            has_link=bool(given_options(context, ["link"])),
            explicit=[name for name in PLANNED_OPTIONS if given_options(context, [name])],
            optimizer=named_optimizer(given["optimizer"]),
            is_private=given["private"],
        )

    @property
    def is_known(self) -> bool:
        """Whether enough is known to forecast the speed-up."""
        return bool(self.parameters and self.step_seconds)

    def with_task(self, spec: str) -> tuple[JobOptions, Task]:
        """Load a task, and add what it shows. Raises ConfigError if it is broken."""
        with report_if_slow("loading PyTorch and the task"), user_code_errors(spec):
            from torchbft.features.rollouts.trainer.task import Task as RlTask
            from torchbft.pytorch.round.optimizers.kind import optimizer_profile
            from torchbft.pytorch.task import load_task

            task = load_task(spec)
            with safe_child_imports():
                model = task.build_model()
                optimizer = self.optimizer or optimizer_profile([task.build_optimizer(model)])
            weights = model.parameters()
            parameters = self.parameters or sum(x.numel() for x in weights if x.requires_grad)
        found = replace(self, parameters=parameters, optimizer=optimizer)
        return replace(found, has_rollouts=isinstance(task, RlTask)), task

    def plan(self, settings: RunSettings, members: int) -> tuple[dict[str, Any], PlanSummary]:
        """Return the planned arguments of ``RunSettings``, and their summary.

        Raises:
            ConfigError: The explicit options do not fit the steps, or name no codec.
        """
        plan = best_plan(self._job(settings, members), self.choices(settings))
        planned = plan.settings()
        if not settings.has_adaptive_outer:  # such a run reproduces a published algorithm
            del planned["outer"]
        return planned, self._summary(plan, settings)

    def _job(self, settings: RunSettings, members: int) -> Job:
        """A missing size or step time is in proportion to the other, as for a typical model."""
        per_second = timing.TYPICAL_PARAMETERS / timing.TYPICAL_STEP_SECONDS
        seconds = self.step_seconds or (self.parameters or timing.TYPICAL_PARAMETERS) / per_second
        return Job(
            steps=self.steps,
            parameters=self.parameters or math.ceil(seconds * per_second),
            step_seconds=seconds if self.step_seconds else max(seconds, timing.SHORTEST_STEP),
            link=self.link,
            members=members,
            is_screened=settings.screening is not False and not settings.trust_all,
            audit_rate=settings.audit.rate if settings.audit else 0.0,
            optimizer=self.optimizer or ADAMW,
            is_data_alike=not self.is_private,
        )

    def choices(self, settings: RunSettings) -> Choices:
        """Return what the options leave to the planner."""
        may_choose = settings.has_adaptive_outer and not (self.has_rollouts or settings.rl)
        is_overlap_open = may_choose and not settings.public and "overlap" not in self.explicit
        return Choices(
            rounds=settings.rounds if "rounds" in self.explicit else 0,
            inner_steps=settings.inner_steps if "inner_steps" in self.explicit else 0,
            codecs=self._codecs(settings, may_choose=may_choose),
            overlaps=(False, True) if is_overlap_open else (settings.overlap,),
        )

    def _codecs(self, settings: RunSettings, *, may_choose: bool) -> tuple[CodecProfile, ...]:
        """A guess about the job is no reason for a lossy codec."""
        is_explicit = "codec" in self.explicit and settings.codec != DEFAULT_CODEC
        if may_choose and self.is_known and not is_explicit:
            if settings.public:
                return TWO_BITS, MASK
            return planned_codecs(is_audited=bool(settings.audit))
        try:
            return (profile_of(settings.codec_name),)
        except PreconditionError as error:
            raise ConfigError(
                error.what, code=error.code, where="--codec", hint=error.hint
            ) from None

    def _summary(self, plan: Plan, settings: RunSettings) -> PlanSummary:
        stated = {"--parameters": self.parameters, "--step-time": self.step_seconds}
        assumed = [option for option, x in (stated | {"--link": self.has_link}).items() if not x]
        is_fitted = settings.has_adaptive_outer and not self.has_rollouts
        return PlanSummary.of(plan, assumed, has_forecast=self.is_known and is_fitted)


def check_speeds(step_time: float | None, link: float) -> None:
    """Raise ConfigError unless ``--step-time`` and ``--link`` are in range."""
    for option, value, (low, high), hint in (
        ("--step-time", step_time, STEP_SECONDS, "give the seconds of one step, such as 0.3"),
        ("--link", link, LINKS, "give the speed in Mbit/s, such as 100 or 0.5"),
    ):
        if value is not None and not low <= value <= high:
            what = f"must be between {low:g} and {high:g}, got {value:g}"
            raise ConfigError(what, code="invalid-quantity", where=option, hint=hint)


def named_optimizer(name: str) -> OptimizerProfile | None:
    """Return the profile that ``--optimizer`` names, if it is given. Raises ConfigError."""
    if name and name.lower() not in OPTIMIZERS:
        what = f"must be {' or '.join(OPTIMIZERS)}, got {name!r}"
        hint = "give adamw for any optimizer that does not orthogonalize its updates"
        raise ConfigError(what, code="invalid-choice", where="--optimizer", hint=hint)
    return OPTIMIZERS.get(name.lower())


def needs_steps_error(options: str) -> ConfigError:
    """Return the error for options that only the planner reads."""
    what = f"without --steps nothing is planned, so {options} would have no effect"
    hint = "add --steps with each member's optimizer steps, such as --steps 20000"
    return ConfigError(what, code="conflicting-options", hint=hint)
