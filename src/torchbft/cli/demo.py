"""``torchbft demo``: train on this machine with Byzantine members, and compare with baselines."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated, Any

import typer

from torchbft import attacks
from torchbft.cli.options import (
    TASK_CHOICES,
    Json,
    LedgerName,
    NewRunDirectory,
    Peers,
    Seed,
    Workers,
)
from torchbft.cli.output import outcome_exit_code, print_result
from torchbft.cli.run_options import RunOptions, with_run_options
from torchbft.local.attackers import NO_ATTACK, demo_workers
from torchbft.local.demo import format_summary, run_demo
from torchbft.local.presets import PRESETS, Preset
from torchbft.local.swarm import SwarmPlan, new_run_directory
from torchbft.primitives.errors import ConfigError
from torchbft.runfile.builtin_tasks import DEFAULT_LANGUAGE_MODEL
from torchbft.signing.engines import installed_engine


def _size_option(what: str, field: str) -> Any:
    """Return an option whose default depends on the task."""
    default = getattr(SwarmPlan, field)
    sizes = {task: preset.sizes.get(field) for task, preset in PRESETS.items()}
    *first, last = (f"{size} with --task {task}" for task, size in sizes.items() if size)
    others = f"{', '.join(first)}, or {last}"
    return typer.Option(help=f"{what}. Default: {default}, {others}.", min=1)


@with_run_options
def demo(
    *,
    data: Annotated[
        str, typer.Option("--task", "--data", help=f"Task to train: {TASK_CHOICES}.")
    ] = "digits",
    attack: Annotated[
        str, typer.Option(help=f"Attack to run: none, {', '.join(attacks.names())}.")
    ] = "sign_flip",
    byzantine: Annotated[int, typer.Option(help="Number of Byzantine members.", min=0)] = 2,
    peers: Peers = 7,
    rounds: Annotated[int | None, _size_option("Number of training rounds", "rounds")] = None,
    inner_steps: Annotated[int | None, _size_option("Local steps per round", "inner_steps")] = None,
    seed: Seed = 0,
    strength: Annotated[
        float | None, typer.Option(help="Strength of the attack. Default: depends on the attack.")
    ] = None,
    options: RunOptions,
    alpha: Annotated[
        float,
        typer.Option(help="Dirichlet concentration for private non-IID shards; 0 shares all data."),
    ] = 0.0,
    ledger: LedgerName = "embedded",
    encrypt: Annotated[
        bool, typer.Option(help="Encrypt updates. Consensus traffic is always encrypted.")
    ] = True,
    references: Annotated[bool, typer.Option(help="Also train the baselines.")] = True,
    out: NewRunDirectory = None,
    force: Annotated[
        bool, typer.Option("--force", help="Overwrite an earlier demo in --out.")
    ] = False,
    as_json: Json = False,
    batch_size: Annotated[int | None, _size_option("Samples per batch", "batch_size")] = None,
    model: Annotated[
        str | None,
        typer.Option(
            help="With --task lora: hub name or directory of a causal language model."
            f" Default: {DEFAULT_LANGUAGE_MODEL}."
        ),
    ] = None,
    text: Annotated[
        Path | None,
        typer.Option(help="With --task lora: text file to train on. Default: the Book of Genesis."),
    ] = None,
    workers: Workers = None,
) -> None:
    """Train a model on this machine while some members attack.

    Each member runs in its own processes. The seed selects the Byzantine members; the protocol does
    not know which or how many they are. The result is compared with one member that trains
    alone, and with three baselines that use a plain mean: under the same gradient attack, without
    an attack, and with the honest members only. With screening, it is also compared with the rule
    alone under that attack. The ledger is then verified offline and an HTML report is written.
    Exits with 3 if the run halted or no round counted, and with 1 if a check failed.

    Example: torchbft demo --attack alie --byzantine 2 --json

    To fine-tune a pretrained language model: torchbft demo --task lora --peers 4 --byzantine 1

    For reinforcement learning: torchbft demo --task rl --attack wrong_model
    """
    preset = PRESETS.get(data, Preset)
    if preset.is_large:  # read when torch loads; spinning threads waste most CPU on a busy machine
        os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
    # Reject bad options before anything is written.
    engine = installed_engine(ledger)
    if attack not in NO_ATTACK:
        attacks.get(attack)
    if data != "lora" and (model is not None or text is not None):
        raise ConfigError(
            f"applies only to --task lora, got --task {data}",
            code="conflicting-options",
            where="--model" if model is not None else "--text",
            hint="add --task lora",
        )
    overrides = {"rounds": rounds, "inner_steps": inner_steps, "batch_size": batch_size}
    sizes = {field: value for field, value in overrides.items() if value is not None}
    settings = {**options.settings(), **preset.sizes, **sizes}
    plan = SwarmPlan(
        out=out or new_run_directory("demo"),
        task=data,
        peers=peers,
        seed=seed,
        encrypt=encrypt,
        kind=engine,
        alpha=alpha,
        replace=force,
        model=model,
        text=text,
        workers=demo_workers(data, attack, peers, workers),
        **settings,
    )
    result = run_demo(plan, attack, byzantine, strength=strength, references=references)
    print_result(result, as_json=as_json, text=format_summary(result))
    raise typer.Exit(outcome_exit_code(result))
