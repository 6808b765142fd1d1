"""A member's trainer in a run with rollouts: it generates, verifies, and trains on what passed.

Generation and verification are side jobs, each with its own copy of the trainable parameters. The
node opens a round only once this trainer has passed enough batches, and names them by their ticket
numbers.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec
import torch
from msgspec.structs import replace
from torch import Tensor, nn

from torchbft.features.rollouts.ledger.records import Order, Policy, Ticket
from torchbft.features.rollouts.ledger.transition import REVIEW_ROUNDS
from torchbft.features.rollouts.node import CHECK_JOB, GENERATE_JOB, RolloutJob
from torchbft.features.rollouts.trainer.batches import Rollouts, copy_policy, max_batch_bytes
from torchbft.features.rollouts.trainer.grpo import Group
from torchbft.features.rollouts.trainer.model_settings import (
    machine_epsilon,
    unsupported_settings,
)
from torchbft.features.rollouts.trainer.sampling import complete
from torchbft.features.rollouts.trainer.task import Task, sampler_of
from torchbft.primitives import wire
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.printable import printable_record
from torchbft.primitives.rl import MAX_TOLERANCE, Rl
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch import task as supervised
from torchbft.pytorch.data import check_dataset
from torchbft.pytorch.export.configuration import tokenizer_of
from torchbft.pytorch.export.model_config import update_model_config
from torchbft.pytorch.extensions.base import LossMeasure, TaskMember, TrainerExtension
from torchbft.pytorch.joining.inventory import ModelInventory
from torchbft.pytorch.joining.model_checks import check_model
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.links.base import RunOver, TrainerHook
from torchbft.pytorch.links.client import NodeClient
from torchbft.pytorch.links.jobs import JobSteps
from torchbft.pytorch.loading.member_data import MemberData, RoundReader
from torchbft.pytorch.randomness import forked_generators
from torchbft.pytorch.round.cycle import RoundCycle
from torchbft.pytorch.round.model_sync import ModelSync
from torchbft.storage.keystore import member_entry
from torchbft.tensors.quantized import keep_layout_
from torchbft.tensors.state import AgreedState

TRIAL_TICKETS = 8
"""A task is broken if none of this many small tickets gives anything to train on."""
TOLERANCE_EPSILONS = 128
"""The tolerance for a half-precision model at temperature 1, in machine epsilons."""

_log = logging.getLogger(__name__)
_log.addFilter(printable_record)


def check_rl_task(task: supervised.Task, run: RunSpec) -> None:
    """Raise ConfigError unless both or neither of a task and a run are for rollouts, and fit."""
    if isinstance(task, Task) == (run.rl is msgspec.UNSET):
        has_table = run.rl is not msgspec.UNSET
        raise ConfigError(
            f"{type(task).__name__} is {'not ' * has_table}a torchbft.rl.Task, but the run file"
            f" has {'an' if has_table else 'no'} [rl] table",
            code="rl-task-mismatch",
            where="task",
            hint="use the run's task, or create a run for this one with torchbft init --task",
        )
    if isinstance(task, Task) and run.rl is not msgspec.UNSET:
        sampler_of(task)
        if (size := max_batch_bytes(task, run)) > run.rl.max_batch_bytes:
            raise ConfigError(
                f"must be at least {size:,} for this task, got {run.rl.max_batch_bytes:,}",
                code="rollouts-too-large",
                where="rl.max_batch_bytes",
                hint="raise it or rl.batches_per_round, or lower training.batch_size",
            )


def try_rl_task(task: Task, run: RunSpec) -> RunSpec:
    """Generate, check and score a few prompts, to find a broken task before a run starts.

    Returns:
        The run. If it has the default tolerance, that is raised to suit the model's precision.

    Raises:
        ConfigError: The task is invalid, or a learner would reject an honest worker's rollouts.
    """
    rl = run.rl
    assert rl is not msgspec.UNSET
    with forked_generators():
        model = supervised.build_model(task, run).eval()
        keep_layout_(model)
        task.build_optimizer(model)
        if ignored := unsupported_settings(model):
            _log.warning("rollouts ignore %s in the generation_config", ", ".join(ignored))
        needed = min(TOLERANCE_EPSILONS * machine_epsilon(model) / task.temperature, MAX_TOLERANCE)
        if rl.tolerance == Rl().tolerance < needed:
            _log.warning("rl.tolerance is set to %.2g for this model's precision", needed)
            rl = replace(rl, tolerance=float(f"{needed:.2g}"))
        training = replace(run.training, inner_steps=1, accumulate=1, batch_size=2)
        small = replace(run, training=training, rl=replace(rl, batches_per_round=1))
        task.loss(model, _trial_groups(task, small, model, rl.tolerance), torch.Generator())
    return replace(run, rl=rl)


def _trial_groups(task: Task, run: RunSpec, model: nn.Module, tolerance: float) -> Sequence[Group]:
    for number in range(TRIAL_TICKETS):
        order = Order(Ticket(0, "trial", bytes([number]) * 32, 0), Policy(0, bytes(32)))
        work = Rollouts(task, run, order, model)
        checked = complete(work.verify(wire.encode(complete(work.generate())), tolerance))
        if checked.finding != "pass":
            raise ConfigError(
                f"learners would reject an honest worker: {checked.detail}",
                code="rollouts-not-reproducible",
                where=type(task).__name__,
                hint="the reward must be deterministic, and the model causal; for a model in"
                " reduced precision, set rl.tolerance as torchbft calibrate rollouts prints it",
            )
        if checked.groups:
            return checked.groups
    raise work.prompts.errors[0]


def training_batches(groups: Sequence[Group], run: RunSpec) -> Iterator[list[Group]]:
    """Yield a round's batches. If there are too few groups, they are used again."""
    training, stream = run.training, itertools.cycle(groups)
    for _ in range(training.inner_steps * training.accumulate if groups else 0):
        yield list(itertools.islice(stream, training.batch_size))


class _PolicyCopy:
    """The model of one kind of side job."""

    def __init__(self, source: nn.Module) -> None:
        self._model, self._root = copy_policy(source), b""
        self._sync = ModelSync(self._model)

    def load(self, job: RolloutJob) -> nn.Module:
        if self._root != job.order.policy.root:
            self._root = b""
            self._sync.load(AgreedState.load(job.policy, trusted=True))
            self._root = job.order.policy.root
        return self._model


class RolloutMember:
    """Answers the node's rollout jobs, and holds the groups that passed.

    Args:
        task: The task.
        run: The run.
        model: The trainer's model, before a session has put hooks on it.
        is_learner: Whether the member contributes updates.
        hook: Simulates an attacker through its methods ``forge_rollouts`` and ``judge_rollouts``.
    """

    def __init__(
        self, task: Task, run: RunSpec, model: nn.Module, is_learner: bool, hook: TrainerHook | None
    ) -> None:
        assert run.rl is not msgspec.UNSET
        self._task, self._run, self._model, self._hook = task, run, model, hook
        self.is_learner, self._tolerance = is_learner, run.rl.tolerance
        self._generating = _PolicyCopy(model)
        self._checking = _PolicyCopy(model) if is_learner else self._generating
        self._passed: dict[int, tuple[int, Sequence[Group]]] = {}
        """By ticket number: the round in which a batch was checked, and its groups."""
        self._trained: list[Group] = []

    def generate(self, request: bytes) -> JobSteps:
        """Handle a generation job."""
        job = wire.decode(request, RolloutJob, limit=len(request))
        work = Rollouts(self._task, self._run, job.order, self._generating.load(job))
        if (forge := getattr(self._hook, "forge_rollouts", None)) is not None:
            return wire.encode(forge(work))
        batch = yield from work.generate()
        if not self.is_learner:  # a learner logs them when it checks a batch
            work.prompts.log_errors(f"batch {job.order.ticket.number}")
        return wire.encode(wire.encode(batch))

    def check(self, request: bytes) -> JobSteps:
        """Handle a verification job."""
        job = wire.decode(request, RolloutJob, limit=len(request))
        ticket = job.order.ticket
        if not Path(job.policy).exists():  # this member copied a later state
            return b""
        work = Rollouts(self._task, self._run, job.order, self._checking.load(job))
        with Path(job.batch).open("rb") as file:  # a worker can name any payload, such as a model
            data = file.read(max_batch_bytes(self._task, self._run) + 1)
        checked = yield from work.verify(data, self._tolerance)
        self._passed = {k: v for k, v in self._passed.items() if v[0] + REVIEW_ROUNDS >= job.round}
        if checked.finding == "pass":
            work.prompts.log_errors(f"batch {ticket.number}")
            self._passed[ticket.number] = job.round, checked.groups
        else:
            what = f"{checked.finding}: {checked.detail}"
            _log.warning("rejected batch %d from %s: %s", ticket.number, ticket.worker, what)
        judge = getattr(self._hook, "judge_rollouts", lambda finding: finding)
        return wire.encode(judge(checked.finding))

    def member_data(self, run: RunSpec, cycle: RoundCycle, *args: Any, **kwargs: Any) -> MemberData:
        """Return a ``MemberData`` whose batches are the groups that each round names."""

        def read() -> Iterator[list[Group]]:
            numbers = (cycle.start.batches if cycle.start else None) or ()
            self._trained = [x for n in numbers for x in self._passed.get(n, (0, ()))[1]]
            return training_batches(self._trained, run)

        class RolloutData(MemberData):
            def reader(self, *source: object) -> RoundReader:
                return read

        return RolloutData(run, cycle, *args, **kwargs)

    def scoring_loss(self, model: nn.Module, draws_B: Tensor) -> Tensor | float:
        """Return the loss on some of the groups that this member last trained on, for credit."""
        groups = [self._trained[x % len(self._trained)] for x in draws_B.tolist() if self._trained]
        return self._task.loss(model, groups, torch.default_generator) if groups else 0.0

    def serve(self, node: NodeClient, folder: Path | None) -> RunOver:
        """Take part only as a worker: run jobs until the run is over. The caller then leaves."""
        if folder is not None:
            update_model_config(self._model, folder, self._run, tokenizer_of(self._task))
        node.start(initial_state(self._model, self._run, folder))
        over = node.next_round()
        assert isinstance(over, RunOver), "a member that does not contribute gets no round"
        return over


class RolloutExtension(TrainerExtension):
    """Registers the rollout jobs, and trains on the groups that passed."""

    check_task = staticmethod(check_rl_task)
    _member: RolloutMember | None = None

    def prepare_task(self, member: TaskMember) -> RunOver | None:
        """Register the jobs. A member that is only a worker runs them until the run is over.

        Raises:
            ConfigError: The link cannot carry side jobs.
        """
        run = self._run
        task = member.task
        node = member.node
        folder = member.folder
        assert isinstance(task, Task), "check_task has passed"
        if not node.sends_jobs:
            raise ConfigError(
                f"rollouts need a node process, but the link is a {type(node.link).__name__}",
                code="rl-needs-node",
                hint="to try the task on one machine: torchbft up --task file.py:Class --peers 1",
            )
        check_dataset(task.train_set, samples=run.data.samples, digest=run.data.digest)
        check_model(ModelInventory.of(member.model), (), ())
        entry = member_entry(run, folder, member.name) if folder else run.member(member.name)
        self._member = RolloutMember(task, run, member.model, entry.contributor, member.hook)
        node.jobs.register(GENERATE_JOB, self._member.generate)
        node.jobs.register(CHECK_JOB, self._member.check)
        return None if entry.contributor else self._member.serve(node, folder)

    def data_factory(self) -> Callable[..., MemberData] | None:
        """Supply the groups as batches."""
        return self._member.member_data if self._member else None

    def loss_measure(self) -> LossMeasure:
        """Measure a model on the groups that this member last trained on."""
        assert self._member is not None, "prepare_task has been called"
        return LossMeasure(self._member.scoring_loss, range(self._run.data.samples))
