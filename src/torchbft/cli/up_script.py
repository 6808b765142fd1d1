"""The part of ``torchbft up`` that runs the user's own script."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import msgspec
import typer

from torchbft.cli.output import ExitCode, outcome_exit_code, print_result
from torchbft.cli.planning import PLANNED_OPTIONS, JobOptions
from torchbft.cli.run_options import given_options
from torchbft.cli.up_real_run import ROUND_OPTIONS, RealRun
from torchbft.local.outcome import assess_run
from torchbft.local.scripts import probe
from torchbft.local.scripts.comparison import Comparison, ScriptRun, check_attack
from torchbft.local.scripts.launcher import Script
from torchbft.local.scripts.site_answers import UNEQUAL_STARTS, answer_sites
from torchbft.local.scripts.timing import forecast_on_link
from torchbft.local.scripts.verdict import JOIN_WITH
from torchbft.local.swarm import SwarmPlan, create_script_run
from torchbft.node.telemetry.health import LEFT_OUT_CODES, Finding
from torchbft.primitives.console import print_status, report_if_slow
from torchbft.primitives.diversity import GUIDE
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import Data
from torchbft.primitives.signals import sigterm_interrupts
from torchbft.report.answers import NOBODY, left_out, who_was_left_out
from torchbft.report.health import health_of
from torchbft.report.rehearsal import (
    ALONE,
    ATTACKED,
    SUMMARY_FILE,
    TOGETHER,
    Curves,
    RehearsalSummary,
)
from torchbft.runfile.planner.codecs import profile_of
from torchbft.runfile.planner.plan import Choices
from torchbft.runfile.planner.summary import PlanSummary

SCRIPT_OPTIONS = ("each", "split", "alpha", "attack", "alone", "samples", "private")
MAX_WHOLE_STEPS = 800
"""A planned job of at most so many steps is rehearsed in full. That is a run's default length."""
SHORT_ROUNDS, SHORT_INNER_STEPS = 10, 20


@dataclass(frozen=True)
class ScriptOptions:
    """The arguments of ``up`` that concern a script."""

    path: Path
    arguments: Sequence[str]
    each: Sequence[str]
    split: bool
    alpha: float
    attack: str
    alone: bool
    link: float
    samples: int
    private: bool
    as_json: bool

    @property
    def is_split(self) -> bool:
        """Whether each member gets a part of the script's dataset."""
        return self.split or bool(self.alpha)


@sigterm_interrupts()
def up_script(
    context: typer.Context, options: ScriptOptions, plan: SwarmPlan, job: JobOptions | None
) -> int:
    """Rehearse a script, report on it, and return the exit code."""
    _check_options(context, options, plan)
    peers = len(options.each) or plan.peers
    # The script may change its working directory.
    plan = replace(plan, out=plan.out.absolute(), task="script", peers=peers, alpha=options.alpha)
    plan = _with_member_weights(plan, options.each)
    parts = peers if options.is_split else 0
    script = Script(options.path, options.arguments, options.each, parts, not options.as_json)
    with report_if_slow("loading PyTorch"):
        from torchbft.report.html import render
        from torchbft.verify.run import verify
    if options.attack:
        check_attack(plan, options.attack)
    if job is not None:
        job.plan(plan, plan.peers)  # rejects conflicting options before the script runs
    data = _data(options, plan, script)
    real = RealRun(plan) if job is None else _planned(job, plan, script, data)
    plan = _shortened(real)
    comparison = Comparison(create_script_run(plan, data), script)
    _compare(comparison, options, real.plan, _free_job(context, options).choices(plan))

    main = comparison.runs[TOGETHER]
    summary = _summarize(context, options, comparison, real)
    (plan.out / SUMMARY_FILE).write_bytes(msgspec.json.encode(summary))
    with report_if_slow("verifying the run"):
        verdict = verify(plan.out)
    (plan.out / "report.html").write_text(render(main.view, verdict), encoding="utf-8")
    settings = {"peers": peers, "folder": str(plan.out), "rounds": plan.rounds, "seed": plan.seed}
    result = assess_run(main.local, settings, (), main.status, None, verdict)
    result |= msgspec.structs.asdict(summary)
    result["health"] = {label: health_of(run.view) for label, run in comparison.runs.items()}
    print_result(
        result, as_json=options.as_json, text="\n".join(_lines(result, summary, comparison))
    )
    return ExitCode.CHECK_FAILED if main.status == "stopped" else outcome_exit_code(result)


def _data(options: ScriptOptions, plan: SwarmPlan, script: Script) -> Data:
    """Return the real run's data. The rehearsal has the same, since the defences depend on it."""
    if options.samples:
        return Data(samples=options.samples)
    return Data(mode="private") if options.private else probe.data_of(plan, script)


def _compare(
    comparison: Comparison, options: ScriptOptions, real: PlanSummary | None, choices: Choices
) -> None:
    try:
        if options.alone:
            comparison.run_alone(options.link, real, choices)
        if options.attack:
            comparison.run_attacked(options.attack)
        comparison.run_together()
    finally:
        if comparison.runs and not _has_finished(comparison.runs.get(TOGETHER)):
            print_status(
                "warning: the members' honest run did not finish, so any model that the script"
                " has saved outside {out} may be from a comparison"
            )


def _has_finished(run: ScriptRun | None) -> bool:
    return run is not None and run.status != "halted"


def _summarize(
    context: typer.Context, options: ScriptOptions, comparison: Comparison, real: RealRun
) -> RehearsalSummary:
    main = comparison.runs[TOGETHER]
    first = main.local.names[0]
    curves = comparison.curves(first)
    answers = answer_sites(comparison)
    if answers.verdict and answers.verdict.answer == JOIN_WITH and comparison.timing:
        advised = comparison.timing.planned().job
        job = _free_job(context, options)
        job = replace(job, steps=advised.steps, parameters=advised.parameters)
        job = replace(job, step_seconds=advised.step_seconds, optimizer=advised.optimizer)
        real = replace(_with_plan(job, real.settings), is_advised=True)
    samples = main.local.run.data.samples
    settings = replace(real.settings, local=main.local.plan.local)
    real = replace(real, settings=settings, samples=samples)
    if real.plan is not None and not samples:
        real = replace(real, plan=real.plan.for_private_data())
    return RehearsalSummary(
        curves,
        forecast_on_link(main.view, options.link),
        notes=[*_notes(comparison, curves, is_shared=bool(samples)), *answers.notes],
        init_command=real.command(context),
        plan=real.plan,
        times=comparison.times(first),
        verdict=answers.verdict,
        sites=answers.gains,
        unrehearsed=real.unrehearsed(context, main.local.run),
        under_attack=[*_attack_lines(comparison)],
        differences=comparison.differences(main.local).lines(),
    )


def _free_job(context: typer.Context, options: ScriptOptions) -> JobOptions:
    """Return a job of any size, whose rounds are left to the planner."""
    kept = (name for name in PLANNED_OPTIONS if name not in ROUND_OPTIONS)
    explicit = [name for name in kept if given_options(context, [name])]
    return JobOptions(1, 1, 1.0, options.link, has_link=True, explicit=explicit)


def _planned(job: JobOptions, plan: SwarmPlan, script: Script, data: Data) -> RealRun:
    """Measure what the job lacks, and plan it."""
    if not (job.is_known and job.optimizer) and job.steps >= probe.ROUNDS:
        step = probe.measure_script(plan, script, data, job.steps)
        parameters = job.parameters or step.parameters
        job = replace(job, parameters=parameters, step_seconds=job.step_seconds or step.seconds)
        job = replace(job, optimizer=job.optimizer or step.optimizer)
    return _with_plan(job, plan)


def _with_plan(job: JobOptions, plan: SwarmPlan) -> RealRun:
    planned, summary = job.plan(plan, plan.peers)
    return RealRun(replace(plan, **planned), plan=summary)


def _shortened(real: RealRun) -> SwarmPlan:
    """Return the rehearsal's settings."""
    plan = real.settings
    if real.plan is None or real.plan.steps <= MAX_WHOLE_STEPS:
        return plan
    rounds = min(plan.rounds, max(SHORT_ROUNDS, profile_of(real.plan.codec).least_rounds))
    return replace(plan, rounds=rounds, inner_steps=min(plan.inner_steps, SHORT_INNER_STEPS))


def _with_member_weights(plan: SwarmPlan, each: Sequence[str]) -> SwarmPlan:
    """Let ``--member-weight`` name a member by its value of ``--each``."""
    if not plan.member_weights:
        return plan
    members: dict[str, str] = dict(zip(each, plan.names, strict=False))
    weights = {members.get(name, name): weight for name, weight in plan.member_weights.items()}
    return replace(plan, member_weights=weights)


def _check_options(context: typer.Context, options: ScriptOptions, plan: SwarmPlan) -> None:
    path = options.path
    if not path.is_file() or path.suffix in (".ipynb", ".toml", ".sh"):
        hint = "run torchbft up train.py -- ARGUMENTS, or torchbft up --task file.py:Class"
        what = "is not a Python script" if path.exists() else "no such file"
        raise ConfigError(what, code="bad-path", where=str(path), hint=hint)
    each = options.each
    uses_each = any("{each}" in word for word in options.arguments)
    is_other_count = each and given_options(context, ["peers"]) and len(each) != plan.peers
    is_private = options.private or options.is_split
    for is_wrong, what, hint in (
        (
            given_options(context, ["task", "workers"]),
            "a script has no --task or --workers",
            "omit them",
        ),
        (
            bool(each) != uses_each,
            "--each and {each} need each other",
            "for example: --each a --each b -- --data {each}",
        ),
        (is_other_count, f"--each names {len(each)} members, not {plan.peers}", "omit --peers"),
        (
            options.samples and is_private,
            "--samples is for data that all members share",
            "omit it, or --private, --split and --alpha",
        ),
        (
            plan.audit and not options.samples,
            "audits need shared data",
            "add --samples with the size of the dataset",
        ),
        (
            not math.isfinite(options.alpha),
            "--alpha must be finite",
            "for example: --alpha 0.3",
        ),
    ):
        if is_wrong:
            raise ConfigError(what, code="conflicting-options", hint=hint)


def _notes(comparison: Comparison, curves: Curves, *, is_shared: bool) -> Iterator[str]:
    script = comparison.script
    runs = comparison.runs
    first = runs[TOGETHER].results[0]
    for label, run in runs.items():
        if run.status != "finished":
            yield f"the run {label!r} {run.status} early; see torchbft status {run.view.run_dir}"
    if ALONE not in runs and not comparison.has_equal_starts:
        yield UNEQUAL_STARTS
    if comparison.kept:
        names = ", ".join(comparison.kept)
        yield f"some buffers ({names}) differ, so each site keeps its own, with --local"
    if ATTACKED in runs:
        yield "the attacked run is one sample, and chance can make it better or worse"
    if not first.is_seeded:
        yield (
            "the script sets no seed, so it was given one. In a real run, every member needs the"
            " same initial weights: call torch.manual_seed first, or load them from one file"
        )
    if first.is_private == is_shared:
        yield f"for the real run, remove private={is_shared} from torchbft.join"
    if is_shared:
        yield "all members had the same dataset. If each will have its own, add --private"
    if not curves.keys() - {"training loss"}:
        yield "to compare models, return a held-out metric from swarm.on_round"
    yield from _left_out_notes(script, runs[TOGETHER])
    if ALONE not in runs and script.has_own_data:
        yield "to see whether joining pays, add --alone"
    elif ALONE not in runs:
        yield (
            "to see whether joining pays, add --alone, and give each member its own data: a part of"
            " a dataset with --split or --alpha 0.3, or a file with --each"
        )
    elif not script.has_own_data:
        yield "the member alone had the whole dataset; --split gives each member a part"
    if comparison.timing and comparison.together.run.is_gossip:
        yield "the members' time is forecast for rounds on the ledger, and gossip needs less"


def _left_out_notes(script: Script, rehearsal: ScriptRun) -> Iterator[str]:
    """Name the members that hardly count. Nobody attacks, so their data may be the cause."""
    run = rehearsal.local.run
    if not script.has_own_data or run.is_gossip:
        return
    arguments: dict[str, str] = dict(zip(rehearsal.local.names, script.each, strict=False))
    for finding in health_of(rehearsal.view).findings:
        if finding.code in LEFT_OUT_CODES:
            name = finding.member
            member = f"{name} ({arguments[name]})" if name in arguments else name
            yield f"the model learns little from {member}; before anyone signs, see {GUIDE}"


def _left_out_line(run: ScriptRun) -> str:
    answer = who_was_left_out(run.view, left_out(run.view, run.view.matrix()))
    return answer.reason if answer.state != NOBODY else str(answer)


def _attack_lines(comparison: Comparison) -> Iterator[str]:
    if (run := comparison.runs.get(ATTACKED)) is None:
        return
    health = health_of(run.view)
    attacker = run.local.names[-1]
    lines = [
        f"defences on while {attacker} attacks: {health.protected}",
        f"left out while {attacker} attacks: {_left_out_line(run)}",
        *(f"under attack: {finding.text}" for finding in health.findings),
    ]
    yield from map(comparison.with_site_names, lines)


def _lines(
    result: dict[str, Any], summary: RehearsalSummary, comparison: Comparison
) -> Iterator[str]:
    same = "yes" if result["honest_roots_equal"] else "NO"
    rounds = result["rounds_counted"]
    yield f"\n{result['status']}: {rounds} rounds, same model on all members: {same}"
    heading = "left out without an attacker" if summary.under_attack else "left out"
    left_out_line = f"{heading}: {_left_out_line(comparison.runs[TOGETHER])}"
    health = result["health"][TOGETHER]
    if summary.differences:
        differ = Finding("sites-differ", "the sites differ, as listed below")
        health = msgspec.structs.replace(health, findings=(*health.findings, differ))
    yield from map(comparison.with_site_names, [*health.lines(), left_out_line])
    yield from summary.under_attack
    yield from summary.lines()
    if summary.sites is not None:
        yield from summary.sites.lines()
    yield f"report: {result['report']}"
    yield f"to create the real run: {summary.init_command}"
    if summary.unrehearsed:
        yield f"not rehearsed: {'; '.join(summary.unrehearsed)}"
    if (verdict := summary.verdict) is not None:
        yield f"\nanswer: {verdict.heading}"
        yield f"why: {verdict.reason}"
