"""``torchbft up``: train a script or a task with several members on this machine."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from torchbft.cli.options import (
    TASK_CHOICES,
    Json,
    LedgerName,
    LocalPatterns,
    NewRunDirectory,
    Peers,
    Seed,
    Workers,
)
from torchbft.cli.output import outcome_exit_code, print_result
from torchbft.cli.planning import (
    InnerOptimizer,
    JobOptions,
    Link,
    Parameters,
    Steps,
    StepTime,
    Trainable,
)
from torchbft.cli.run_options import RunOptions, given_options, with_run_options
from torchbft.cli.up_script import SCRIPT_OPTIONS, ScriptOptions, up_script
from torchbft.local.fit import Footprint, fit_lines
from torchbft.local.outcome import assess_run, describe_compression
from torchbft.local.swarm import SwarmPlan, create_local_run, new_run_directory, run_swarm
from torchbft.primitives.console import print_status
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.user_code import user_code_errors
from torchbft.runfile.new_run import AUTO_CODECS
from torchbft.runfile.planner.summary import PlanSummary
from torchbft.runfile.planner.timing import TYPICAL_LINK
from torchbft.signing.engines import installed_engine

TIME_LIMIT_SECONDS = 7 * 86_400.0
"""One week, so that a forgotten run stops eventually."""


@with_run_options
def up(
    context: typer.Context,
    *,
    script: Annotated[
        Path | None, typer.Argument(metavar="[SCRIPT]", help="Your training script.")
    ] = None,
    arguments: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[-- ARGUMENT...]",
            help="Its arguments. {name}, {index}, {run}, {each} and {out} become the member's name,"
            " its number from 0, the run file, its value of --each, and a directory of its own.",
        ),
    ] = None,
    task: Annotated[str, typer.Option(help=f"Task to train: {TASK_CHOICES}.")] = "digits",
    peers: Peers = 4,
    seed: Seed = 0,
    options: RunOptions,
    ledger: LedgerName = "embedded",
    voters: Annotated[
        int, typer.Option(help="Number of members that are also validators; 0 means all.", min=0)
    ] = 0,
    out: NewRunDirectory = None,
    as_json: Json = False,
    workers: Workers = None,
    local: LocalPatterns = None,
    each: Annotated[
        list[str] | None,
        typer.Option(help="One member's own argument, such as its data. Repeat it for each."),
    ] = None,
    split: Annotated[
        bool,
        typer.Option("--split", help="Give each member a random part of the script's dataset."),
    ] = False,
    alpha: Annotated[
        float,
        typer.Option(help="Split the dataset by class; a skew of 0.3 is strong.", min=0),
    ] = 0.0,
    attack: Annotated[
        str, typer.Option(help="Also run the script while one member attacks, as with sign_flip.")
    ] = "",
    alone: Annotated[
        bool, typer.Option("--alone", help="Compare each site with itself alone, in the same time.")
    ] = False,
    link: Link = TYPICAL_LINK,
    samples: Annotated[
        int, typer.Option(help="Assign the samples of a shared dataset of this size.", min=0)
    ] = 0,
    private: Annotated[
        bool, typer.Option("--private", help="The real run will have private data.")
    ] = False,
    steps: Steps = "",
    parameters: Parameters = "",
    trainable: Trainable = "",
    step_time: StepTime = None,
    optimizer: InnerOptimizer = "",
) -> None:
    """Run your script or a task as four members on this machine.

    A script needs torchbft.join or a SwarmCallback, and no run file or keys. Its members share the
    cores and GPUs. If one fails, all are stopped. The result compares the script's own metrics,
    forecasts the time on a real link, and gives the command that creates the real run. With
    --alone, it shows each site alone, together and tuned, and answers whether to join.

    With --steps, it first times a few of the script's steps alone, and plans the real run. The
    members then rehearse that plan, or only the first steps of a long one.

    Without a script, the members train a --task, and one that crashes is restarted. Press Ctrl-C to
    stop all members cleanly.

    Example: torchbft up train.py --alpha 0.3 --attack sign_flip --alone -- --lr 0.1
    """
    engine = installed_engine(ledger)
    if voters > peers:
        what, hint = f"must be at most --peers ({peers}), got {voters}", "omit it to let all vote"
        raise ConfigError(what, code="too-many-voters", where="--voters", hint=hint)
    out = out or new_run_directory("up")
    plan = SwarmPlan(
        out,
        task,
        peers,
        seed,
        kind=engine,
        voters=voters,
        workers=workers or 0,
        local=tuple(local or ()),
        **options.settings(),
    )
    job = JobOptions.of(context)
    if script is not None:
        given = ScriptOptions(
            script,
            arguments or (),
            each or (),
            split=split,
            alpha=alpha,
            attack=attack,
            alone=alone,
            link=link,
            samples=samples,
            private=private,
            as_json=as_json,
        )
        raise typer.Exit(up_script(context, given, plan, job))
    if unused := given_options(context, SCRIPT_OPTIONS if job else (*SCRIPT_OPTIONS, "link")):
        hint = "name a script, or compare a task with torchbft demo --task"
        raise ConfigError(f"only a script can have {unused}", code="conflicting-options", hint=hint)
    summary = None
    if job is not None:
        planned, summary = job.with_task(task)[0].plan(plan, peers - plan.workers)
        plan = replace(plan, **planned)
        print_status("\n".join(summary.lines()))
    _up_task(plan, summary, as_json=as_json)


def _up_task(plan: SwarmPlan, summary: PlanSummary | None, *, as_json: bool) -> None:
    import torch

    from torchbft.pytorch.task import build_model
    from torchbft.verify.run import verify

    local = create_local_run(plan)
    with user_code_errors(plan.task):
        model = Footprint.of(build_model(local.task, local.run))
    torch.cuda.empty_cache()  # the members need the memory that this model had
    for line in fit_lines(local.run, model, plan.out, gpus=1):
        print_status(line)
    status, _ = run_swarm(local, local.names, seconds=TIME_LIMIT_SECONDS)
    settings = {
        "peers": plan.peers,
        "folder": str(plan.out),
        "rounds": plan.rounds,
        "seed": plan.seed,
    }
    result = assess_run(local, settings | {"engine": plan.kind}, (), status, None, verify(plan.out))
    result["plan"] = summary
    text = f"{status}: {result['rounds_counted']} rounds"
    if status == "finished":
        text += f", same model on all members: {'yes' if result['honest_roots_equal'] else 'NO'}"
    if result["accuracy"] is not None:
        text += f", accuracy {result['accuracy']:.1f} %"
    if result.get("reward") is not None:
        text += f", reward {result['reward']:.3f}\nrollouts: {result['rollout_result']}"
    if local.run.aggregation.codec not in AUTO_CODECS:
        text += f"\ncompression: {describe_compression(result)}"
    if "audit_result" in result:
        text += f"\naudits: {result['audit_result']}"
    print_result(result, as_json=as_json, text=f"{text}\nnext: torchbft report {plan.out}")
    if status == "halted":
        _print_trainer_log_tail(plan.out)
    raise typer.Exit(outcome_exit_code(result))


def _print_trainer_log_tail(run_dir: Path) -> None:
    """Print the last line of the first non-empty trainer log, which is usually the task's error."""
    for log in sorted(run_dir.glob("peers/*/trainer.log")):
        if lines := log.read_text(errors="replace").strip().splitlines():
            tail = lines[-2:] if lines[-1].lstrip().startswith("hint:") else lines[-1:]
            print_status(f"{log} ends with: " + "\n".join(tail))
            return
