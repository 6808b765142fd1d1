"""``torchbft up``: train with several honest members on this machine."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from torchbft.cli.options import (
    TASK_CHOICES,
    Json,
    LedgerName,
    NewRunDirectory,
    Peers,
    Seed,
    Workers,
    installed_engine,
)
from torchbft.cli.output import outcome_exit_code, print_result, print_status
from torchbft.cli.run_options import RunOptions, with_run_options
from torchbft.local.outcome import assess_run, describe_compression
from torchbft.local.swarm import SwarmPlan, create_local_run, new_run_directory, run_swarm
from torchbft.primitives.errors import ConfigError
from torchbft.runfile.new_run import DEFAULT_CODEC

TIME_LIMIT_SECONDS = 7 * 86_400.0
"""One week, so that a forgotten run stops eventually."""


@with_run_options
def up(
    *,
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
) -> None:
    """Train a task with several honest members on this machine.

    Each member runs in its own processes. One that crashes is restarted and resumes. Press Ctrl-C
    to stop all members cleanly.

    Example: torchbft up --task task.py:Digits --peers 4 --out runs/mine
    """
    from torchbft.verify.run import verify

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
        **options.settings(),
    )
    local = create_local_run(plan)
    status, _ = run_swarm(local, local.names, seconds=TIME_LIMIT_SECONDS)
    settings = {"peers": peers, "folder": str(out), "rounds": plan.rounds, "seed": seed}
    result = assess_run(local, settings | {"engine": ledger}, (), status, None, verify(plan.out))
    text = f"{status}: {result['rounds_counted']} rounds"
    if status == "finished":
        text += f", same model on all peers: {'yes' if result['honest_roots_equal'] else 'NO'}"
    if result["accuracy"] is not None:
        text += f", accuracy {result['accuracy']:.1f} %"
    if result.get("reward") is not None:
        text += f", reward {result['reward']:.3f}\nrollouts: {result['rollout_result']}"
    if plan.codec not in (DEFAULT_CODEC, "float32"):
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
