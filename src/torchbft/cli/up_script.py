"""The part of ``torchbft up`` that runs the user's own script."""

from __future__ import annotations

import math
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Any

import msgspec
import typer

from torchbft.cli.output import ExitCode, outcome_exit_code, print_result
from torchbft.cli.planning import JobOptions
from torchbft.cli.run_options import RunOptions, given_options
from torchbft.local.outcome import assess_run
from torchbft.local.scripts import probe
from torchbft.local.scripts.comparison import Comparison, ScriptRun, check_attack
from torchbft.local.scripts.launcher import Script
from torchbft.local.scripts.timing import forecast_round
from torchbft.local.scripts.verdict import STAY, UNKNOWN, join_verdict
from torchbft.local.swarm import SwarmPlan, create_script_run
from torchbft.node.telemetry.health import LEFT_OUT_CODES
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
    JoinVerdict,
    RehearsalSummary,
)
from torchbft.runfile.planner.summary import PlanSummary

SCRIPT_OPTIONS = ("each", "split", "alpha", "attack", "alone", "samples", "private")
MAX_WHOLE_STEPS = 800
"""A planned job of at most so many steps is rehearsed in full. That is a run's default length."""
SHORT_ROUNDS, SHORT_INNER_STEPS = 10, 20
_UNEQUAL_STARTS = (
    "the runs began with different weights. If the script resumes from a file that it saves, put"
    " {out} into that path; otherwise seed its initialization"
)
_FIXED_SCHEDULE = (
    "the lone member could not use its extra steps, probably because the learning rate schedule has"
    " a fixed length. Take that length from the rounds and inner_steps of swarm.run.training"
)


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
    parts = peers if options.is_split else 0
    script = Script(options.path, options.arguments, options.each, parts, not options.as_json)
    with report_if_slow("loading PyTorch"):
        from torchbft.report.html import render
        from torchbft.verify.run import verify
    if options.attack:
        check_attack(plan, options.attack)
    data = Data(samples=options.samples) if options.samples else Data(mode="private")
    real = None
    if job is not None:
        plan, real = _planned(job, plan, script, data)
    comparison = _compare(Comparison(create_script_run(plan, data), script), options, real)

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
        result, as_json=options.as_json, text="\n".join(_lines(result, summary, comparison.runs))
    )
    return ExitCode.CHECK_FAILED if main.status == "stopped" else outcome_exit_code(result)


def _compare(
    comparison: Comparison, options: ScriptOptions, real: PlanSummary | None
) -> Comparison:
    try:
        if options.alone:
            comparison.run_alone(options.link, real)
        if options.attack:
            comparison.run_attacked(options.attack)
        comparison.run_together()
    finally:
        if comparison.runs and not _has_finished(comparison.runs.get(TOGETHER)):
            print_status(
                "warning: the members' honest run did not finish, so any model that the script"
                " has saved outside {out} may be from a comparison"
            )
    return comparison


def _has_finished(run: ScriptRun | None) -> bool:
    return run is not None and run.status != "halted"


def _summarize(
    context: typer.Context, options: ScriptOptions, comparison: Comparison, real: PlanSummary | None
) -> RehearsalSummary:
    main = comparison.runs[TOGETHER]
    plan = main.local.plan
    curves = comparison.curves()
    samples = 0 if options.private else options.samples or _shared_samples(comparison.script, main)
    return RehearsalSummary(
        curves,
        forecast_round(main.view, options.link),
        notes=[*_notes(comparison, curves, is_shared=bool(samples)), *_length_notes(plan, real)],
        init_command=_init_command(context, samples, real),
        plan=real,
        times=comparison.times(),
        verdict=_verdict(comparison, curves) if options.alone else None,
    )


def _verdict(comparison: Comparison, curves: Curves) -> JoinVerdict:
    if not comparison.has_equal_starts:
        return JoinVerdict(UNKNOWN, _UNEQUAL_STARTS)
    rounds = comparison.runs[TOGETHER].view.rounds_used()
    verdict = join_verdict(curves, comparison.times(), comparison.timing, rounds)
    if comparison.has_fixed_schedule and verdict.answer != STAY:  # it is unfair to the lone member
        return JoinVerdict(UNKNOWN, _FIXED_SCHEDULE)
    return verdict


def _planned(
    job: JobOptions, plan: SwarmPlan, script: Script, data: Data
) -> tuple[SwarmPlan, PlanSummary]:
    """Measure what the job lacks, and plan it. Return the rehearsal's settings, and the plan."""
    job.plan(plan, plan.peers)  # rejects conflicting options before the script runs
    if not job.is_known and job.steps >= probe.ROUNDS:
        step = probe.measure_script(plan, script, data, job.steps)
        parameters = job.parameters or step.parameters
        job = replace(job, parameters=parameters, step_seconds=job.step_seconds or step.seconds)
    planned, summary = job.plan(plan, plan.peers)
    plan = replace(plan, **planned)
    if job.steps > MAX_WHOLE_STEPS:
        plan = replace(
            plan,
            rounds=min(plan.rounds, SHORT_ROUNDS),
            inner_steps=min(plan.inner_steps, SHORT_INNER_STEPS),
        )
    return plan, summary


def _length_notes(rehearsal: SwarmPlan, real: PlanSummary | None) -> Iterator[str]:
    steps = rehearsal.rounds * rehearsal.inner_steps
    if real is not None and steps < real.rounds * real.inner_steps:
        yield f"the members rehearsed only the first {steps} steps, in {rehearsal.rounds} rounds"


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


def _has_own_data(script: Script) -> bool:
    """Return whether the members' data may differ, judging by the command line."""
    return bool(script.parts) or any(
        mark in word for word in script.arguments for mark in ("{each}", "{index}", "{name}")
    )


def _shared_samples(script: Script, run: ScriptRun) -> int:
    """Return the size of the dataset if the script is written for a shared one, or else 0."""
    first = run.results[0]
    return 0 if first.is_private or _has_own_data(script) else first.samples


def _notes(comparison: Comparison, curves: Curves, *, is_shared: bool) -> Iterator[str]:
    script = comparison.script
    runs = comparison.runs
    first = runs[TOGETHER].results[0]
    for label, run in runs.items():
        if run.status != "finished":
            yield f"the run {label!r} {run.status} early; see torchbft status {run.view.run_dir}"
    if ALONE not in runs and not comparison.has_equal_starts:
        yield _UNEQUAL_STARTS
    if ATTACKED in runs:
        yield "the rule keeps other updates under attack, so that run can end better by chance"
    if not first.is_seeded:
        yield (
            "the script sets no seed, so it was given one. In a real run, every member needs the"
            " same initial weights: call torch.manual_seed first, or load them from one file"
        )
    if first.is_private == is_shared:
        yield f"for the real run, remove private={is_shared} from torchbft.join"
    if not curves.keys() - {"training loss"}:
        yield "to compare models, return a held-out metric from swarm.on_round"
    yield from _left_out_notes(script, runs[TOGETHER])
    if ALONE not in runs and _has_own_data(script):
        yield "to see whether joining pays, add --alone"
    elif ALONE not in runs:
        yield (
            "to see whether joining pays, add --alone, and give each member its own data: a part of"
            " a dataset with --split or --alpha 0.3, or a file with --each"
        )
    elif not _has_own_data(script):
        yield "the member alone had the whole dataset; --split gives each member a part"
    if comparison.timing and comparison.together.run.is_gossip:
        yield "the members' time is forecast for rounds on the ledger, and gossip needs less"


def _left_out_notes(script: Script, rehearsal: ScriptRun) -> Iterator[str]:
    """Name the members that hardly count. Nobody attacks, so their data may be the cause."""
    run = rehearsal.local.run
    if not _has_own_data(script) or run.is_gossip:
        return
    arguments: dict[str, str] = dict(zip(rehearsal.local.names, script.each, strict=False))
    for finding in health_of(rehearsal.view).findings:
        if finding.code in LEFT_OUT_CODES:
            name = finding.member
            member = f"{name} ({arguments[name]})" if name in arguments else name
            yield f"the model learns little from {member}; before anyone signs, see {GUIDE}"


def _init_command(context: typer.Context, samples: int, real: PlanSummary | None) -> str:
    """Return the command that creates a real run with the given settings."""
    words = ["torchbft", "init", "--name", "NAME", "--host", "HOST"]
    words += ["--samples", str(samples)] if samples else ["--private"]
    if real is not None:
        words += ["--steps", str(real.steps), "--parameters", str(real.parameters)]
        words += ["--step-time", f"{real.step_seconds:g}", "--link", f"{real.link:g}"]
        words += ["--members", str(real.members)]
    for name in (*(field.name for field in fields(RunOptions)), "ledger", "local"):
        value = context.params[name]
        if not (option := given_options(context, [name])):
            continue
        if isinstance(value, bool):
            words.append(option if value else option.replace("--", "--no-"))
            continue
        for item in value if isinstance(value, list | tuple) else [value]:
            words += [option, str(item)]
    return shlex.join(words)


def _left_out_line(run: ScriptRun) -> str:
    answer = who_was_left_out(run.view, left_out(run.view, run.view.matrix()))
    return answer.reason if answer.state != NOBODY else str(answer)


def _lines(
    result: dict[str, Any], summary: RehearsalSummary, runs: dict[str, ScriptRun]
) -> Iterator[str]:
    same = "yes" if result["honest_roots_equal"] else "NO"
    rounds = result["rounds_counted"]
    yield f"\n{result['status']}: {rounds} rounds, same model on all members: {same}"
    yield from result["health"][TOGETHER].lines()
    yield f"left out: {_left_out_line(runs[TOGETHER])}"
    if ATTACKED in runs:
        attacker = runs[ATTACKED].local.names[-1]
        yield f"protected while {attacker} attacks: {result['health'][ATTACKED].protected}"
        yield f"left out while {attacker} attacks: {_left_out_line(runs[ATTACKED])}"
        yield from (f"under attack: {x.text}" for x in result["health"][ATTACKED].findings)
    yield from summary.lines()
    yield f"report: {result['report']}"
    yield f"to create the real run: {summary.init_command}"
    if (verdict := summary.verdict) is not None:
        yield f"\nanswer: {verdict.heading}"
        yield f"why: {verdict.reason}"
