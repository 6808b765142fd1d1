"""Run a script together, under attack and alone, and compare its own metrics.

The members' honest run comes last. A script may save to any path, and this way the files that
remain are those of that run.
"""

from __future__ import annotations

import math
import re
import shutil
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from torchbft import attacks
from torchbft.local.attackers import check_topology, install_attack
from torchbft.local.scripts.differences import SiteDifferences
from torchbft.local.scripts.launcher import Script, run_script
from torchbft.local.scripts.member import DIFFERENCE_ERRORS, ScriptResult
from torchbft.local.scripts.timing import RehearsalTiming, StepCost
from torchbft.local.scripts.verdict import NO_METRIC
from torchbft.local.swarm import LocalRun, SwarmPlan, create_script_run, read_peer_phase
from torchbft.primitives.console import print_status
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.metric_names import quality_metric
from torchbft.primitives.runspec import Data
from torchbft.primitives.site_facts import SiteFacts
from torchbft.primitives.spelling import choices_hint
from torchbft.primitives.wording import plural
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
from torchbft.runfile.planner.optimizers import OPTIMIZERS
from torchbft.runfile.planner.plan import Choices
from torchbft.runfile.planner.summary import PlanSummary
from torchbft.storage.checkpoints import checkpoint_name, stored_rounds

LOWER_RATE = 0.5
"""A longer run whose learning rate falls below this share of the short run's has a fixed schedule.
One that follows the run's length gives both the same rate in each round."""
OTHER_SITES = "sites"
"""The directory for the lone runs of the members after the first."""


@dataclass(frozen=True)
class ScriptRun:
    """One run of the script that has ended. Its first member is honest."""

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
        return StepCost(parameters, float(f"{step:.3g}"), OPTIMIZERS[self.results[0].optimizer])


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
        runs: Those that have ended, by label. The lone ones are the first member's.
        lone_runs: Each member's lone runs, by label.
        timing: Known once the script has run alone.
        kept: The values of ``--local`` that were added for the sites' own constants.
        has_failed_longer: The script has failed when it ran alone with more steps.
    """

    together: LocalRun
    script: Script
    runs: dict[str, ScriptRun] = field(default_factory=dict)
    lone_runs: dict[PeerId, dict[str, ScriptRun]] = field(default_factory=dict)
    timing: RehearsalTiming | None = None
    kept: list[str] = field(default_factory=list)
    has_failed_longer: bool = False

    @property
    def compared(self) -> tuple[PeerId, ...]:
        """The members that run alone. If all have the same data, one stands for them."""
        return self.together.names[: None if self.script.has_own_data else 1]

    def site_name(self, name: PeerId) -> str:
        """Return what the user calls a member."""
        if not (each := self.script.each):
            return name
        given = each[self.together.names.index(name)]
        is_clear = given.strip() and given.isprintable() and each.count(given) == 1
        return given if is_clear else name

    def with_site_names(self, text: str) -> str:
        """Add the user's name to each member that a text mentions, except in a path."""
        for name in self.together.names:
            if (site := self.site_name(name)) != name:
                named = f"{site} ({name})".replace("\\", "\\\\")
                text = re.sub(rf"(?<![/(]){name}\b", named, text)
        return text

    def run_alone(self, link: float, real: PlanSummary | None, choices: Choices) -> None:
        """Run each site for a member's steps, and then for the members' time on that link."""
        plan = plain_training(self.together.plan)
        first, *others = self.compared
        self._run_lone(ALONE, first, plan)
        if quality_metric([*self.curves(first)]) is None:
            print_status(f"warning: --alone will give no answer, because {NO_METRIC}")
            others = []
        if (step := self.runs[ALONE].step_cost()) is None:
            return
        run, is_alike = self.together.run, not self.script.has_own_data
        self.timing = RehearsalTiming.of(run, step, link, real, choices, is_data_alike=is_alike)
        for name in others:
            self._run_lone(ALONE, name, plan)
        inner_steps = max(round(self.timing.affordable_steps / plan.rounds), plan.inner_steps)
        longer = replace(plan, inner_steps=inner_steps)
        try:
            for name in (first, *others) if inner_steps > plan.inner_steps else ():
                self._run_lone(SAME_TIME, name, longer)
            if self.script.parts:
                self._run_lone(POOLED, first, longer)
        except ConfigError:  # as when its schedule has a fixed length
            print_status("warning: the script fails with more steps; going on without them")
            self.has_failed_longer = True

    def run_attacked(self, attack: str) -> None:
        """Run the members while the last of them attacks."""
        plan = self.together.plan
        local = create_script_run(replace(plan, out=plan.out / ATTACKED), self.together.run.data)
        how = f"while {plan.names[-1]} attacks with {attack}"
        script = replace(self.script, is_shown=False)
        self.runs[ATTACKED] = self._run_members(local, script, how, attack)

    def run_together(self) -> None:
        """Run the honest members. Call it last."""
        how = f"as {plural(len(self.together.names), 'member')}"
        script = replace(self.script, measures_sites=bool(self.lone_runs))
        self.runs = {TOGETHER: self._run_members(self.together, script, how), **self.runs}

    def differences(self, local: LocalRun) -> SiteDifferences:
        """Return what differs between the sites, once their scripts have ended."""
        return SiteDifferences({self.site_name(x): local.peer_directory(x) for x in local.names})

    def _run_members(
        self, local: LocalRun, script: Script, how: str, attack: str = ""
    ) -> ScriptRun:
        """If the members stop because of their own constants, start again with those as local."""
        try:
            return run_as(local, script, how, attack)
        except ConfigError as error:
            if error.code not in DIFFERENCE_ERRORS:
                raise
            differences = self.differences(local)
            constants = differences.constants()
            if not constants or error.code != "initial-weights-mismatch":
                raise _different_sites(differences, error) from None
        print_status(f"some buffers ({', '.join(constants)}) differ, so each site gets its own")
        self.kept += constants
        is_together = local is self.together
        self.together = _with_local(self.together, constants)
        local = self.together if is_together else _with_local(local, constants)
        return self._run_members(local, script, how, attack)

    def _run_lone(self, label: str, name: PeerId, plan: SwarmPlan) -> None:
        index = self.together.names.index(name)
        out = plan.out / OTHER_SITES / name if index else plan.out
        plan = replace(plan, out=out / label, lone_name=name)
        script = replace(self.script, is_shown=False, first_index=index)
        who = f"{self.site_name(name)} alone"
        if label == POOLED:
            script = replace(script, parts=0)
            who = "one machine with all the data"
        how = f"as {who}, for {plan.rounds * plan.inner_steps:,} steps"
        run = run_as(create_script_run(plan, Data(mode="private")), script, how)
        self.lone_runs.setdefault(name, {})[label] = run
        if not index:
            self.runs[label] = run

    def _runs_of(self, name: PeerId) -> dict[str, ScriptRun]:
        shared = {x: run for x, run in self.runs.items() if x in (TOGETHER, ATTACKED)}
        return shared | self.lone_runs.get(name, {})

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

    def facts(self, name: PeerId) -> SiteFacts:
        """Return what was measured at a member after the honest run."""
        return self.runs[TOGETHER].results[self.together.names.index(name)].facts

    def test_samples(self, name: PeerId) -> int:
        """Return how many samples a member's script says that it evaluates, or 0."""
        reports = self.runs[TOGETHER].view.peers[name].metrics.values()
        return max((report.samples.get(name, 0) for report in reports), default=0)

    def times(self, name: PeerId) -> dict[str, TimedRun]:
        """Return the steps of each run without an attacker, and their time on real machines."""
        if (timing := self.timing) is None:
            return {}
        times = {}
        for label, run in self._runs_of(name).items():
            if label == TOGETHER:
                times[label] = TimedRun(run.steps, timing.seconds * run.steps / timing.steps)
            elif label != ATTACKED:
                times[label] = TimedRun(run.steps, timing.seconds_alone(run.steps))
        return times

    def curves(self, name: PeerId) -> Curves:
        """Return what a member's script has measured, or else its training loss."""
        measured: Curves = {}
        trained: Curves = {}
        for label, run in self._runs_of(name).items():
            peer = run.view.peers[name]
            for number, ended in sorted(peer.rounds.items()):
                sites = peer.metrics[number].sites if number in peer.metrics else {}
                point = run.view.rounds_used(number) - 1
                for metric, value in sites.get(name, {}).items():
                    measured.setdefault(metric, {}).setdefault(label, []).append((point, value))
                if ended.train_loss is not None and math.isfinite(ended.train_loss):
                    curve = trained.setdefault("training loss", {}).setdefault(label, [])
                    curve.append((point, ended.train_loss))
        return measured or trained


def _different_sites(differences: SiteDifferences, error: ConfigError) -> ConfigError:
    """Print all differences, of which the member that failed first has named only one."""
    if not (lines := differences.lines()):
        return error
    for line in lines:
        print_status(f"difference: {line}")
    what = "the sites cannot train together, because of the differences above"
    return ConfigError(what, code=error.code, hint="correct them, and run torchbft up again")


def _with_local(local: LocalRun, patterns: Sequence[str]) -> LocalRun:
    """Create a run anew. The lone runs in its directory stay."""
    plan = local.plan
    shutil.rmtree(plan.out / "peers")
    (plan.out / "run.toml").unlink()
    plan = replace(plan, local=(*plan.local, *patterns), replace=False)
    return create_script_run(plan, local.run.data)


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
