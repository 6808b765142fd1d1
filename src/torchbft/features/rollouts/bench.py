"""Reinforcement learning by learners and workers that take turns in one process.

There is no ledger and no network, but the sampler, the checks, the codec and the aggregation are
those of a run. Every batch is as stale as allowed, which a real run reaches only at times.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import count

import msgspec

from torchbft.bench.in_process import Cohort, train_batches
from torchbft.features.rollouts.attacks import RolloutAttack
from torchbft.features.rollouts.ledger.records import Order, Policy, RolloutBatch, Ticket
from torchbft.features.rollouts.trainer.batches import Rollouts, copy_policy
from torchbft.features.rollouts.trainer.grpo import Group
from torchbft.features.rollouts.trainer.member import training_batches
from torchbft.features.rollouts.trainer.sampling import complete
from torchbft.features.rollouts.trainer.task import Task
from torchbft.primitives import wire
from torchbft.primitives.digests import sha256
from torchbft.primitives.runspec import RunSpec
from torchbft.pytorch.joining.start_state import initial_state
from torchbft.pytorch.links.base import RoundStart
from torchbft.pytorch.round.local_round import LocalRound
from torchbft.pytorch.task import TaskStep, build_model, evaluate
from torchbft.tensors.aggregation import get
from torchbft.tensors.state import AgreedState


@dataclass(frozen=True)
class RlResult:
    """The last two states, the final held-out reward, and the workers that were caught."""

    previous: AgreedState
    state: AgreedState
    reward: float
    suspended: tuple[str, ...]


class _Workers:
    """Workers that take the tickets in turn, until they are caught."""

    def __init__(
        self, task: Task, run: RunSpec, hooks: Mapping[str, RolloutAttack | None], checks: bool
    ) -> None:
        assert run.rl is not msgspec.UNSET
        self._task, self._run, self._rl, self._hooks = task, run, run.rl, hooks
        self._turns, self._numbers, self._checks = deque(hooks), count(), checks
        self.model, self.suspended = copy_policy(build_model(task, run)), list[str]()

    def share(self, policy: Policy) -> list[Group]:
        """Return one learner's groups for a round. ``model`` must hold the policy."""
        batches: list[Sequence[Group]] = []
        while len(batches) < self._rl.batches_per_round:
            name, number = self._turns[0], next(self._numbers)
            self._turns.rotate(-1)
            seed = sha256("bench/ticket", bytes.fromhex(self._run.seed), wire.encode(number))
            order = Order(Ticket(number, name, seed, policy.version), policy)
            groups = self._groups(Rollouts(self._task, self._run, order, self.model))
            if groups is not None:
                batches.append(groups)
        return [group for groups in batches for group in groups]

    def _groups(self, work: Rollouts) -> Sequence[Group] | None:
        name = work.order.ticket.worker
        hook = self._hooks[name]
        data = hook.forge_rollouts(work) if hook else wire.encode(complete(work.generate()))
        if data is None:
            return None
        if not self._checks:
            return work.trust(wire.decode(data, RolloutBatch, limit=len(data)))
        checked = complete(work.verify(data, self._rl.tolerance))
        if checked.finding != "pass":
            self._turns.remove(name)
            self.suspended.append(name)
            return None
        return checked.groups


def simulate_rl(
    task: Task,
    run: RunSpec,
    *,
    staleness: int = 0,
    rule: str = "mean",
    f: int = 0,
    workers: Mapping[str, RolloutAttack | None] | None = None,
    checks: bool = True,
) -> RlResult:
    """Train the run's learners. The defaults give the synchronous reference without attackers.

    Args:
        task: The task.
        run: A run with an ``[rl]`` table.
        staleness: How many rounds old the policy of each batch is.
        rule: The aggregation rule.
        f: The f that the rule is called with.
        workers: Each worker's attack, or None if it is honest. At least one must be.
        checks: False trains on the workers' tokens and rewards without verifying them.
    """
    pool = _Workers(task, run, workers or {"worker": None}, checks)
    model = build_model(task, run)
    initial = initial_state(model, run)
    rounds = {}
    steps = {}
    for member in run.contributors:
        own = copy_policy(model)
        optimizer = task.build_optimizer(own)
        rounds[member.name] = LocalRound(own, [optimizer], (), run, start=initial)
        steps[member.name] = TaskStep(task, own, optimizer, run, member.name)
    cohort = Cohort(run, initial, rounds, get(rule), f)
    history: deque[AgreedState] = deque(maxlen=staleness + 1)

    def take_steps(name: str, start: RoundStart) -> None:
        groups = pool.share(Policy(history[0].round, history[0].root()))
        train_batches(rounds[name], steps[name], start, training_batches(groups, run))

    for _ in range(run.training.rounds):
        history.append(cohort.state)
        history[0].load_into(pool.model)
        cohort.settle(cohort.train(take_steps))
    cohort.state.load_into(model)
    return RlResult(history[-1], cohort.state, -evaluate(task, model)[0], tuple(pool.suspended))


def train_rl_alone(task: Task, run: RunSpec) -> float:
    """Return the reward of one learner that trains on its own share of fresh rollouts.

    It takes one learner's steps with the task's optimizer, without a codec or an outer step.
    """
    pool, model = _Workers(task, run, {"worker": None}, checks=False), build_model(task, run)
    step = TaskStep(task, model, task.build_optimizer(model), run, run.contributors[0].name)
    for number in range(run.training.rounds):
        pool.model.load_state_dict(model.state_dict())
        groups = pool.share(Policy(number, bytes(32)))
        for index, batch in enumerate(training_batches(groups, run)):
            step(batch, round=number, index=index, base=number * run.training.inner_steps)
    return -evaluate(task, model)[0] + 0.0
