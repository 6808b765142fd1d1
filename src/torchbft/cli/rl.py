"""The options for reinforcement learning, and its part of the results of ``demo`` and ``up``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer

from torchbft import attacks
from torchbft.cli.options import check_choice
from torchbft.cli.output import print_status
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.rl import MAX_STALENESS, Rl
from torchbft.primitives.runspec import Member, RunSpec

if TYPE_CHECKING:
    from torchbft.cli.local import LocalRun, SwarmPlan
    from torchbft.report.run_view import RunView
    from torchbft.verify.findings import Verdict

ROLES: Mapping[str, Mapping[str, bool]] = {
    "both": {},
    "learner": {"rollouts": False},
    "worker": {"contributor": False},
}
"""The fields of a ``Member`` for each value of ``--role``."""
DEMO_SIZES = {"rounds": 16, "inner_steps": 4, "batch_size": 8}
DEMO_LEARNERS = 4

Role = Annotated[
    str | None,
    typer.Option(help="In reinforcement learning: learner, worker, or both (the default)."),
]
Workers = Annotated[
    int | None,
    typer.Option(
        help="In reinforcement learning: how many of the peers only generate rollouts, and open no"
        " port. The others learn and generate. Default: 0, or all but 4 in a demo of an attack by"
        " workers.",
        min=0,
    ),
]
MaxStaleness = Annotated[
    int | None,
    typer.Option(
        help="In reinforcement learning: how many rounds old a rollout's policy may be."
        f" Default: {Rl().max_staleness}.",
        min=0,
        max=MAX_STALENESS,
    ),
]


def rl_table(max_staleness: int | None) -> Rl | msgspec.UnsetType:
    """Return the ``[rl]`` table for ``--max-staleness``. Pinning a task adds a default one."""
    return msgspec.UNSET if max_staleness is None else Rl(max_staleness=max_staleness)


def role_fields(role: str | None) -> Mapping[str, bool]:
    """Return the fields of a member entry for ``--role``. Raises ConfigError if it is unknown."""
    check_choice("--role", role or "both", tuple(ROLES))
    return ROLES[role or "both"]


def check_role(run: RunSpec, member: Member) -> None:
    """Raise ConfigError if a member has a role that only reinforcement learning knows."""
    if run.rl is msgspec.UNSET and (member.rollouts is False or not member.contributor):
        raise _needs_rl("--role")


def _needs_rl(option: str) -> ConfigError:
    hint = "omit it, or use a torchbft.rl.Task, such as the built-in task rl"
    what = "applies only to reinforcement learning"
    return ConfigError(what, code="conflicting-options", where=option, hint=hint)


def check_workers(plan: SwarmPlan, task: object) -> None:
    """Raise ConfigError if a local run cannot have its workers."""
    from torchbft.pytorch.rl.task import Task

    if plan.workers and not isinstance(task, Task):
        raise _needs_rl("--workers")
    if plan.workers >= plan.peers:
        what = f"must be less than --peers ({plan.peers}), got {plan.workers}"
        raise ConfigError(what, code="no-members", where="--workers", hint="one peer must learn")


def _is_by_workers(attack: str) -> bool:
    return attack in ("none", "") or hasattr(attacks.get(attack), "forge_rollouts")


def demo_workers(data: str, attack: str, peers: int, given: int | None) -> int:
    """Return how many peers of a demo only generate. Attacks by learners need them to learn."""
    if given is not None:
        return given
    return max(peers - DEMO_LEARNERS, 0) if data == "rl" and _is_by_workers(attack) else 0


def suspects(plan: SwarmPlan, attack: str, byzantine: int) -> Sequence[PeerId]:
    """Return the peers among which a demo chooses its attackers.

    Raises:
        ConfigError: The attack does not fit the task.
    """
    is_supervised = plan.task != "rl" and ".py:" not in plan.task
    if is_supervised and attacks.get(attack).kind == "rollout":
        what, hint = f"{attack} attacks reinforcement learning", "add --data rl"
        raise ConfigError(what, code="unsupported-attack", where="--attack", hint=hint)
    learners = max(plan.peers - plan.workers, 0)
    wanted = plan.names[learners:] if _is_by_workers(attack) else plan.names[:learners]
    return wanted if len(wanted) >= byzantine else plan.names


def rl_results(view: RunView, verdict: Verdict, honest: Sequence[PeerId]) -> dict[str, Any]:
    """Return the ``--json`` keys about rollouts, or none if the run has no rollouts."""
    if (record := verdict.rollouts) is None:
        return {}
    latest = (view.peers[name].last_evaluation for name in honest if name in view.peers)
    losses = [(one.round, one.loss) for one in latest if one and one.loss is not None]
    return {
        "reward": -max(losses)[1] + 0.0 if losses else None,
        "suspended": list(record.suspended),
        "max_staleness": record.max_staleness,
        "max_staleness_seen": record.max_staleness_seen,
        "rollouts": {member.name: msgspec.structs.asdict(member) for member in record.members},
        "rollout_result": record.describe(),
    }


def baseline_rewards(local: LocalRun, *, references: bool) -> dict[str, float | None]:
    """Return the initial policy's reward, and those of synchronous training and of one learner."""
    from torchbft.bench.rl import simulate_rl, train_rl_alone
    from torchbft.pytorch.rl.task import Task
    from torchbft.pytorch.task import build_model, evaluate

    if not isinstance(task := local.task, Task):
        return {}
    before = -evaluate(task, build_model(task, local.run))[0] + 0.0
    reference = alone = None
    if references:
        print_status("training baseline: synchronous, plain mean, no attack…")
        reference = simulate_rl(task, local.run).reward
        print_status("training baseline: one learner alone…")
        alone = train_rl_alone(task, local.run)
    return {"reward_before": before, "reference_reward": reference, "alone_reward": alone}


def summary_rows(result: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return the rows about rollouts for a text summary."""
    labels = {
        "reward": "torchbft",
        "reward_before": "before training",
        "reference_reward": "synchronous, plain mean, no attack",
        "alone_reward": "one learner alone",
    }
    known = [f"{result[key]:.3f}  {x}" for key, x in labels.items() if result.get(key) is not None]
    rows = [("" if index else "reward:", text) for index, text in enumerate(known)]
    return [*rows, ("rollouts:", result["rollout_result"])]
