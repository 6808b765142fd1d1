"""``torchbft keep``: choose the checkpoints that this member keeps besides the newest."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from torchbft.cli.options import Json, MemberName, RunFile
from torchbft.cli.output import print_result
from torchbft.cli.quantities import parse_bytes
from torchbft.primitives.console import print_status
from torchbft.primitives.metric_names import known_mode
from torchbft.primitives.runspec import RunSpec, load_run
from torchbft.primitives.wording import format_bytes
from torchbft.runfile.runnable import check_trains
from torchbft.signing.member_files import DEFAULT_RUN_FILE, find_member
from torchbft.signing.round_choice import parse_metric
from torchbft.storage.checkpoints import CHECKPOINTS_KEPT, recorded_rounds, stored_rounds
from torchbft.storage.peer_keys import PeerKeys
from torchbft.storage.retention import KeepPolicy, load_policy, update_policy
from torchbft.storage.run_archive import belongs_to_run


def keep(
    run_file: RunFile = DEFAULT_RUN_FILE,
    best: Annotated[
        str | None,
        typer.Option(
            metavar="[min:|max:]NAME",
            help="Keep the round with the best value of this metric, or none if it is empty. Unless"
            " the name or a prefix says which is best, both extremes are kept. Default: loss.",
        ),
    ] = None,
    rounds: Annotated[
        list[int] | None,
        typer.Option("--round", metavar="N", help="Also keep this round. May be repeated.", min=0),
    ] = None,
    every: Annotated[
        int | None, typer.Option(metavar="K", help="Also keep every K-th round; 0 for none.", min=0)
    ] = None,
    release: Annotated[
        list[int] | None,
        typer.Option(metavar="N", help="Undo --round for this round. May be repeated.", min=0),
    ] = None,
    budget: Annotated[
        str,
        typer.Option(
            metavar="SIZE",
            help="Disk space for these checkpoints, such as 50GB. Default: as much as the run"
            " allows for updates.",
        ),
    ] = "",
    name: MemberName = "",
    as_json: Json = False,
) -> None:
    """Choose which rounds this member keeps, and list them.

    A member always has its three newest checkpoints. It also keeps the best round, and those that
    you name here, for torchbft export and torchbft continue. If they exceed the budget, the best
    comes first, then the named rounds, then the newest of --every. The choice is local, and applies
    at once, also during a run.

    Example: torchbft keep run.toml --best accuracy --every 10
    """
    run = load_run(run_file)
    check_trains(run)
    me, directory = find_member(run_file, name)
    PeerKeys.load(directory)
    policy = load_policy(directory, run)
    changes: dict[str, object] = {}
    if best is not None:
        changes["best"], changes["mode"] = parse_metric(best)
    if rounds or release:
        changes["rounds"] = sorted({*policy.rounds, *(rounds or ())} - {*(release or ())})
    if every is not None:
        changes["every"] = every
    if budget:
        changes["budget_bytes"] = parse_bytes(budget, "--budget")
    if changes:
        policy = update_policy(directory, run, **changes)
    stored = _stored(directory, run)
    newest = max([0, *stored, *recorded_rounds(directory)])
    for number in rounds or ():
        if number < newest and number not in stored:
            print_status(f"warning: round {number} has passed, and has no checkpoint to keep")
    data = {"name": me, "policy": policy, "budget_bytes": policy.budget(run), "stored": stored}
    text = f"{_describe(policy, run)}\nstored rounds: {', '.join(map(str, stored)) or 'none'}"
    print_result(data, as_json=as_json, text=text)


def _stored(directory: Path, run: RunSpec) -> list[int]:
    folder = directory / "checkpoints"
    has_any = belongs_to_run(directory, run.run_id) and folder.is_dir()
    return [number - 1 for number in stored_rounds(folder) if number] if has_any else []


def _describe(policy: KeepPolicy, run: RunSpec) -> str:
    parts = []
    if policy.best:
        extremes = {"min": "lowest", "max": "highest", "auto": "lowest and that with the highest"}
        extreme = extremes[known_mode(policy.best, policy.mode)]
        parts.append(f"the round with the {extreme} {policy.best}")
    if policy.rounds:
        parts.append(f"round {', '.join(map(str, policy.rounds))}")
    if policy.every:
        parts.append(f"one round in {policy.every}")
    newest = f"keeps the newest {CHECKPOINTS_KEPT} checkpoints"
    within = f", and within {format_bytes(policy.budget(run))}: {'; '.join(parts)}"
    return newest + (within if parts else "")
