"""Run a script together, under attack and alone, and compare its own metrics."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from torchbft import attacks
from torchbft.local.attackers import check_topology, install_attack
from torchbft.local.scripts.launcher import Script, run_script
from torchbft.local.scripts.member import ScriptResult
from torchbft.local.swarm import LocalRun, SwarmPlan, create_script_run, read_peer_phase
from torchbft.primitives.console import print_status
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import Data
from torchbft.primitives.spelling import choices_hint
from torchbft.report.rehearsal import Curves, LinkForecast
from torchbft.report.run_view import RunView, load_run_view, median
from torchbft.runfile.planner.timing import BLOCK_SECONDS, transfer_seconds

TOGETHER, ATTACKED, ALONE = "together", "attacked", "alone"


@dataclass(frozen=True)
class ScriptRun:
    """One run of the script that has ended. The first member is honest in all of them."""

    local: LocalRun
    results: list[ScriptResult]
    view: RunView

    @property
    def status(self) -> str:
        """``finished``, ``halted``, or ``stopped`` if the script has left before the end."""
        phase = read_peer_phase(self.local, self.local.names[0])
        return phase if phase in ("finished", "halted") else "stopped"


def check_attack(plan: SwarmPlan, attack: str) -> None:
    """Raise ConfigError unless the attack needs only a script's updates, and can be tolerated."""
    from torchbft.attacks.gradient.view import VectorAttack

    usable = [
        name
        for name in attacks.names()
        if issubclass(kind := attacks.get(name), VectorAttack)
        and kind.batch is VectorAttack.batch
        and not kind.needs_loss
    ]
    if attack not in usable:
        what = f"{attack[:40]!r} is not an attack that a script can run"
        hint = choices_hint(attack, usable)
        raise ConfigError(what, code="unsupported-attack", where="--attack", hint=hint)
    if plan.peers < 4:
        what = f"it takes four members to tolerate an attacker, got {plan.peers}"
        raise ConfigError(what, code="too-many-byzantine", where="--attack", hint="raise --peers")
    check_topology(plan, "gradient", plan.names[-1:])


def rehearse(
    plan: SwarmPlan, script: Script, data: Data, attack: str, *, alone: bool
) -> dict[str, ScriptRun]:
    """Run the script with honest members, and then in the other chosen ways."""
    runs = {TOGETHER: run_as(plan, script, data, f"as {plan.peers} members")}
    if runs[TOGETHER].status == "halted":
        return runs
    if attack:
        how = f"again, while {plan.names[-1]} attacks with {attack}"
        runs[ATTACKED] = run_as(replace(plan, out=plan.out / ATTACKED), script, data, how, attack)
    if alone:
        runs[ALONE] = run_as(plain_training(plan), script, data, "as the first member alone")
    return runs


def plain_training(plan: SwarmPlan) -> SwarmPlan:
    """Return a run of one member, in which the rounds leave the script's own steps as they are."""
    return SwarmPlan(
        plan.out / ALONE,
        plan.task,
        peers=1,
        seed=plan.seed,
        alpha=plan.alpha,
        rounds=plan.rounds,
        inner_steps=plan.inner_steps,
        batch_size=plan.batch_size,
        accumulate=plan.accumulate,
        plain_outer=True,
        screening=False,
    )


def run_as(plan: SwarmPlan, script: Script, data: Data, how: str, attack: str = "") -> ScriptRun:
    """Run the script as the plan's members. ``how`` says so to the user."""
    local = create_script_run(plan, data)
    print_status(f"starting {script.path} {how}; to follow it: torchbft status {plan.out}")
    oracle = install_attack(local, attack, plan.names[-1:], None) if attack else None
    try:
        results = run_script(local, script)
    finally:
        if oracle is not None:
            oracle.close()
    return ScriptRun(local, results, load_run_view(plan.out))


def metric_curves(runs: dict[str, ScriptRun]) -> Curves:
    """Return what the first member's script has measured, or else its training loss."""
    measured: Curves = {}
    trained: Curves = {}
    for label, run in runs.items():
        peer = run.view.peers[run.local.names[0]]
        for number, ended in sorted(peer.rounds.items()):
            values = peer.metrics[number].sites.get(peer.name, {}) if number in peer.metrics else {}
            point = run.view.rounds_used(number) - 1
            for name, value in values.items():
                measured.setdefault(name, {}).setdefault(label, []).append((point, value))
            if ended.train_loss is not None and math.isfinite(ended.train_loss):
                curve = trained.setdefault("training loss", {}).setdefault(label, [])
                curve.append((point, ended.train_loss))
    return measured or trained


def forecast_round(view: RunView, megabits: float) -> LinkForecast | None:
    """Add the time on a real link to the median round of this machine, if one was measured."""
    costs = view.measured_costs()
    if not costs:
        return None
    sent = median(cost.sent_control + cost.sent_payload for cost in costs) or 0.0
    blocks = median(cost.blocks for cost in costs) or 0.0
    return LinkForecast(
        megabits,
        sent,
        training=median(cost.train for cost in costs) or 0.0,
        checking=median(cost.consensus for cost in costs) or 0.0,
        network=transfer_seconds(sent, megabits) + blocks * BLOCK_SECONDS,
    )
