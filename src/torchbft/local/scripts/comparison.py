"""Run a script together, under attack and alone, and compare its own metrics.

The members' honest run comes last. A script may save to any path, and this way the files that
remain are those of that run.
"""

from __future__ import annotations

import math
import statistics
from dataclasses import dataclass, field, replace

from torchbft import attacks
from torchbft.local.attackers import check_topology, install_attack
from torchbft.local.scripts.launcher import Script, run_script
from torchbft.local.scripts.member import ScriptResult
from torchbft.local.scripts.timing import RehearsalTiming, StepCost
from torchbft.local.scripts.verdict import NO_METRIC
from torchbft.local.swarm import LocalRun, SwarmPlan, create_script_run, read_peer_phase
from torchbft.primitives.console import print_status
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.metric_names import quality_metric
from torchbft.primitives.runspec import Data
from torchbft.primitives.spelling import choices_hint
from torchbft.report.rehearsal import (
    ALONE,
    ATTACKED,
    POOLED,
    SAME_TIME,
    TOGETHER,
    Curves,
    TimedRun,
)
from torchbft.report.run_view import RunView, load_run_view
from torchbft.runfile.planner.summary import PlanSummary
from torchbft.storage.checkpoints import checkpoint_name, stored_rounds

LOWER_RATE = 0.5
"""A longer run whose learning rate falls below this share of the short run's has a fixed schedule.
One that follows the run's length gives both the same rate in each round."""
_LONGER_RUNS = {
    SAME_TIME: "as the first member alone",
    POOLED: "as one machine with all the data",
}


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

    @property
    def steps(self) -> int:
        """Each member's steps in the rounds that counted."""
        return self.view.rounds_used() * self.local.plan.inner_steps

    def step_cost(self) -> StepCost | None:
        """Return what a step has cost, if a round after the first was timed. That one warms up."""
        from torchbft.tensors.state import AgreedState

        seconds = [cost.train for cost in self.view.measured_costs() if cost.round and cost.train]
        if not seconds:
            return None
        checkpoints = self.local.peer_directory(self.local.names[0]) / "checkpoints"
        latest = checkpoints / checkpoint_name(stored_rounds(checkpoints)[-1])
        parameters = AgreedState.load(latest, trusted=True).layout.parameter_count
        step = statistics.median_low(seconds) / self.local.plan.inner_steps
        return StepCost(parameters, float(f"{step:.3g}"))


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


@dataclass
class Comparison:
    """The runs of one script.

    Attributes:
        together: The members' honest run, which has not started.
        runs: Those that have ended, by label.
        timing: Known once the script has run alone.
        has_failed_longer: The script has failed when it ran alone with more steps.
    """

    together: LocalRun
    script: Script
    runs: dict[str, ScriptRun] = field(default_factory=dict)
    timing: RehearsalTiming | None = None
    has_failed_longer: bool = False

    def run_alone(self, link: float, real: PlanSummary | None) -> None:
        """Run one machine for a member's steps, and then for the members' time on that link."""
        plan = plain_training(self.together.plan)
        self._run_aside(ALONE, plan, self.script, "as the first member alone")
        if quality_metric([*self.curves()]) is None:
            print_status(f"warning: --alone will give no answer, because {NO_METRIC}")
        if (step := self.runs[ALONE].step_cost()) is None:
            return
        self.timing = RehearsalTiming.of(self.together.run, step, link, real)
        inner_steps = max(round(self.timing.affordable_steps / plan.rounds), plan.inner_steps)
        scripts = {SAME_TIME: self.script} if inner_steps > plan.inner_steps else {}
        if self.script.parts:
            scripts[POOLED] = replace(self.script, parts=0)
        for label, script in scripts.items():
            how = f"{_LONGER_RUNS[label]}, for {plan.rounds * inner_steps:,} steps"
            try:
                self._run_aside(label, replace(plan, inner_steps=inner_steps), script, how)
            except ConfigError:  # as when its schedule has a fixed length
                print_status("warning: the script fails with more steps; going on without them")
                self.has_failed_longer = True
                return

    def run_attacked(self, attack: str) -> None:
        """Run the members while the last of them attacks."""
        plan = self.together.plan
        local = create_script_run(replace(plan, out=plan.out / ATTACKED), self.together.run.data)
        how = f"while {plan.names[-1]} attacks with {attack}"
        self.runs[ATTACKED] = run_as(local, replace(self.script, is_shown=False), how, attack)

    def run_together(self) -> None:
        """Run the honest members. Call it last."""
        how = f"as {len(self.together.names)} members"
        self.runs = {TOGETHER: run_as(self.together, self.script, how), **self.runs}

    def _run_aside(self, label: str, plan: SwarmPlan, script: Script, how: str) -> None:
        plan = replace(plan, out=self.together.plan.out / label)
        local = create_script_run(plan, Data(mode="private"))
        self.runs[label] = run_as(local, replace(script, is_shown=False), how)

    @property
    def has_equal_starts(self) -> bool:
        """Whether the first member began every run with the same weights."""
        first, *others = (run.results[0].weight_sum for run in self.runs.values())
        return all(math.isclose(first, other, rel_tol=1e-4) for other in others)

    @property
    def has_fixed_schedule(self) -> bool:
        """Whether the longer run failed, or had a far lower learning rate halfway through."""
        if self.has_failed_longer:
            return True
        if SAME_TIME not in self.runs:
            return False
        short, long = (self.runs[label].results[0].rates for label in (ALONE, SAME_TIME))
        rates = [*zip(short, long, strict=False)][: len(short) // 2 + 1]
        return any(longer < LOWER_RATE * usual for usual, longer in rates)

    def times(self) -> dict[str, TimedRun]:
        """Return the steps of each run without an attacker, and their time on real machines."""
        if (timing := self.timing) is None:
            return {}
        times = {}
        for label, run in self.runs.items():
            if label == TOGETHER:
                times[label] = TimedRun(run.steps, timing.seconds * run.steps / timing.steps)
            elif label != ATTACKED:
                times[label] = TimedRun(run.steps, timing.seconds_alone(run.steps))
        return times

    def curves(self) -> Curves:
        """Return what the first member's script has measured, or else its training loss."""
        measured: Curves = {}
        trained: Curves = {}
        for label, run in self.runs.items():
            peer = run.view.peers[run.local.names[0]]
            for number, ended in sorted(peer.rounds.items()):
                sites = peer.metrics[number].sites if number in peer.metrics else {}
                point = run.view.rounds_used(number) - 1
                for name, value in sites.get(peer.name, {}).items():
                    measured.setdefault(name, {}).setdefault(label, []).append((point, value))
                if ended.train_loss is not None and math.isfinite(ended.train_loss):
                    curve = trained.setdefault("training loss", {}).setdefault(label, [])
                    curve.append((point, ended.train_loss))
        return measured or trained


def plain_training(plan: SwarmPlan) -> SwarmPlan:
    """Return a run of one member, in which the rounds leave the script's own steps as they are."""
    return SwarmPlan(
        plan.out,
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


def run_as(local: LocalRun, script: Script, how: str, attack: str = "") -> ScriptRun:
    """Run the script as a run's members. ``how`` says so to the user."""
    print_status(f"starting {script.path} {how}")
    if script.is_shown:
        logs = local.peer_directory("NAME") / "trainer.log"
        print_status(f"this is the output of {local.names[0]}; each member's is in {logs}")
    oracle = install_attack(local, attack, local.names[-1:], None) if attack else None
    try:
        results = run_script(local, script)
    finally:
        if oracle is not None:
            oracle.close()
    return ScriptRun(local, results, load_run_view(local.plan.out))
