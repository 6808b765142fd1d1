"""``torchbft up``: train with several honest peers on this machine."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from torchbft.cli.audits import AuditRate, AuditTolerances, Exact, audit_table
from torchbft.cli.gossip import TopologyOption, parse_topology
from torchbft.cli.local import SwarmPlan, create_local_run, new_run_directory, run_swarm
from torchbft.cli.options import (
    DEFAULT_CODEC,
    DEFAULT_RULE,
    AdaptiveSteps,
    CodecName,
    InnerSteps,
    Json,
    LedgerName,
    Overlap,
    Peers,
    Rounds,
    RuleName,
    Seed,
    TaskName,
    WithCredit,
    WithStake,
    installed_engine,
)
from torchbft.cli.outcome import assess_run, describe_compression, outcome_exit_code
from torchbft.cli.output import print_result, print_status
from torchbft.cli.rl import MaxStaleness, Workers, rl_table
from torchbft.primitives.errors import ConfigError

TIME_LIMIT_SECONDS = 7 * 86_400.0
"""One week, so that a forgotten run stops eventually."""


def up(
    task: TaskName = "digits",
    peers: Peers = 4,
    rounds: Rounds = 40,
    inner_steps: InnerSteps = 20,
    seed: Seed = 0,
    rule: RuleName = DEFAULT_RULE,
    codec: CodecName = DEFAULT_CODEC,
    ledger: LedgerName = "embedded",
    voters: Annotated[
        int, typer.Option(help="Number of peers that are also validators; 0 means all.", min=0)
    ] = 0,
    out: Annotated[
        Path | None, typer.Option(help="Run directory. Default: a new one in runs/.")
    ] = None,
    as_json: Json = False,
    audit_rate: AuditRate = None,
    exact: Exact = False,
    audit_tolerances: AuditTolerances = "",
    credit: WithCredit = False,
    stake: WithStake = False,
    topology: TopologyOption = "",
    overlap: Overlap = False,
    adaptive_steps: AdaptiveSteps = False,
    workers: Workers = None,
    max_staleness: MaxStaleness = None,
) -> None:
    """Train a task with several honest peers on this machine.

    Each peer runs in its own processes. A peer that crashes is restarted and resumes. Press Ctrl-C
    to stop all peers cleanly.

    Example: torchbft up --task task.py:Digits --peers 4 --out runs/mine
    """
    from torchbft.verify.run import verify

    engine = installed_engine(ledger)
    if voters > peers:
        what, hint = f"must be at most --peers ({peers}), got {voters}", "omit it to let all vote"
        raise ConfigError(what, code="too-many-voters", where="--voters", hint=hint)
    plan = SwarmPlan(
        out=out or new_run_directory("up"),
        task=task,
        peers=peers,
        seed=seed,
        rounds=rounds,
        inner_steps=inner_steps,
        rule=rule,
        codec=codec,
        kind=engine,
        voters=voters,
        audit=audit_table(audit_rate, exact, audit_tolerances),
        credit=credit,
        stake=stake,
        gossip=parse_topology(topology),
        overlap=overlap,
        adaptive_steps=adaptive_steps,
        workers=workers or 0,
        rl=rl_table(max_staleness),
    )
    local = create_local_run(plan)
    status, _ = run_swarm(local, local.names, seconds=TIME_LIMIT_SECONDS)
    settings = {"peers": peers, "folder": str(plan.out), "rounds": rounds, "seed": seed}
    result = assess_run(local, settings | {"engine": ledger}, (), status, None, verify(plan.out))
    text = f"{status}: {result['rounds_counted']} rounds"
    if status == "finished":
        text += f", same model on all peers: {'yes' if result['honest_roots_equal'] else 'NO'}"
    if result["accuracy"] is not None:
        text += f", accuracy {result['accuracy']:.1f} %"
    if result.get("reward") is not None:
        text += f", reward {result['reward']:.3f}\nrollouts: {result['rollout_result']}"
    if codec != DEFAULT_CODEC:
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
