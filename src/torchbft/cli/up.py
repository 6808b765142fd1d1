"""``torchbft up``: a swarm of honest peers on this machine."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from torchbft.cli.demo import judge, raise_for
from torchbft.cli.local import SwarmPlan, create_local_run, fresh_folder, run_swarm
from torchbft.cli.options import (
    A_TASK,
    DEFAULT_CODEC,
    DEFAULT_RULE,
    CodecName,
    InnerSteps,
    LocalLedger,
    Peers,
    Rounds,
    RuleName,
    Seed,
    engine_here,
)
from torchbft.cli.output import Json, emit, print_status
from torchbft.primitives.errors import ConfigError

UP_SECONDS = 7 * 86_400.0
"""A local swarm runs until it is done; a week bounds what is forgotten in a corner."""


def up(
    task: Annotated[str, typer.Option(help=A_TASK)] = "digits",
    peers: Peers = 4,
    rounds: Rounds = 40,
    inner_steps: InnerSteps = 20,
    seed: Seed = 0,
    rule: RuleName = DEFAULT_RULE,
    codec: CodecName = DEFAULT_CODEC,
    ledger: LocalLedger = "embedded",
    voters: Annotated[
        int, typer.Option(help="How many of the peers vote; all contribute. 0: all vote.", min=0)
    ] = 0,
    out: Annotated[Path | None, typer.Option(help="Folder of the run.")] = None,
    as_json: Json = False,
) -> None:
    """Train a task with peers in processes of their own on this machine, all of them honest.

    Peers that die are started again and resume. Control-C stops all of them cleanly.

    Example: torchbft up --task task.py:Digits --peers 4 --out runs/mine
    """
    from torchbft.verify.run import verify

    kind = engine_here(ledger)
    if voters > peers:
        raise ConfigError(f"{voters} of {peers} peers cannot vote", hint="--voters 4 --peers 5")
    plan = SwarmPlan(
        out=fresh_folder(out, "up"),
        task=task,
        peers=peers,
        seed=seed,
        rounds=rounds,
        inner_steps=inner_steps,
        rule=rule,
        codec=codec,
        kind=kind,
        voters=voters,
    )
    local = create_local_run(plan)
    status, _ = run_swarm(local, local.names, seconds=UP_SECONDS)
    facts: dict[str, Any] = {
        "peers": peers,
        "folder": str(plan.out),
        "rounds": rounds,
        "seed": seed,
        "engine": ledger,
    }
    result = judge(local, facts, (), status, None, verify(plan.out))
    accuracy = result["accuracy"]
    equal = "yes" if result["honest_roots_equal"] else "NO"
    text = (
        f"{status}: {result['rounds_counted']} rounds"
        + (f", the same model at all peers: {equal}" if status == "finished" else "")
        + (f", accuracy {accuracy:.1f} %" if accuracy is not None else "")
        + f"\nnext: torchbft report {plan.out}"
    )
    emit(result, as_json=as_json, text=text)
    if status == "halted":
        say_last_words(plan.out)
    raise_for(result)


def say_last_words(out: Path) -> None:
    """The last line of a trainer of a halted swarm: most often an error of its task."""
    logs = {log: log.read_text(errors="replace") for log in out.glob("peers/*/trainer.log")}
    for log in sorted(log for log, written in logs.items() if written.strip())[:1]:
        print_status(f"{log} ends with: {logs[log].strip().splitlines()[-1]}")
