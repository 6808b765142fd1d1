"""``torchbft verify``: check a run directory offline."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from torchbft.cli.chain import check_anchors
from torchbft.cli.options import Json, RunDirectory
from torchbft.cli.output import ExitCode, print_result
from torchbft.primitives.console import print_status
from torchbft.primitives.wording import plural
from torchbft.verify.findings import Verdict
from torchbft.verify.run_directory import check_holds_run

UNFINISHED = "the run has not finished in these logs, so a member may have later rounds"


def verify(
    run_dir: RunDirectory = Path(),
    as_json: Json = False,
    anchor: Annotated[
        str,
        typer.Option(
            metavar="RPC_URL", help="Also compare the run with the checkpoints in its contract."
        ),
    ] = "",
    ledger_only: Annotated[
        bool, typer.Option("--ledger-only", help="Check only the signed log, and no model.")
    ] = False,
) -> None:
    """Verify a run offline, without trusting any member.

    Checks the run file's signatures, every log record, the chain of blocks and their quorum
    certificates. Then it repeats the aggregation of each round and compares the resulting model
    root with the one that a quorum signed. Exits with 1 and prints the location of any problem.

    It names the newest checkpoint that passed, with its member, round and root. A finished run
    fails unless its last model is stored or can be rebuilt, and a halted run exits with 3.

    Rounds that cannot be replayed are listed: those that the members in DIR missed, and those
    pruned under the disk budget. Their signed roots are still checked. Anyone can fabricate a
    consistent run, so compare the printed run id with one that you got from a member.

    Example: torchbft verify ./run --json
    """
    from torchbft.report.standings import describe_standings
    from torchbft.verify.run import verify as verify_run
    from torchbft.verify.run import verify_ledger

    check_holds_run(run_dir)
    verdict = verify_ledger(run_dir) if ledger_only else verify_run(run_dir)
    anchored = check_anchors(run_dir, verdict, anchor) if anchor and verdict.ok else None
    if anchored is not None:
        verdict = replace(verdict, problems=anchored.problems)
    print_problems(verdict)
    for note in filter(None, ("" if ledger_only else verdict.left_out, verdict.unchecked)):
        print_status(f"note: {note}")
    if verdict.ok and not verdict.finished:
        print_status(f"note: {UNFINISHED}")
    for weakness in verdict.weaknesses:
        print_status(f"warning: {weakness}")
    counts = ", ".join(f"{count:,} {name}" for name, count in verdict.checked.items())
    if not verdict.ok and counts:
        print_status(f"checks that passed: {counts}")
    last = verdict.last_signed
    data = {
        "ledger_verified": verdict.ok,
        "finished": verdict.finished,
        "halted": verdict.halted,
        "checked": verdict.checked,
        "run_id": verdict.run_id,
        "head": verdict.head if verdict.ok else "",
        "problems": verdict.problems,
        "not_replayed": verdict.not_replayed,
        "pruned": verdict.pruned,
        "unchecked": verdict.unchecked,
        "weaknesses": verdict.weaknesses,
        "model": verdict.model,
        "signed_round": last.round if last else None,
        "signed_root": last.root if last else "",
        "audits": verdict.audits,
        "standings": verdict.standings,
    }
    data |= {key: one for key, one in verdict.summaries.items() if hasattr(one, "describe")}
    if verdict.accounts is not None:
        data["accounts"] = verdict.accounts.accounts
    text = describe_failure(verdict)
    if verdict.ok:
        what = "verified the ledger only" if ledger_only else "verified"
        if not verdict.finished:
            what += ", but the run has halted" if verdict.halted else " so far"
        text = f"{what}: run {verdict.run_id}: {counts}"
        text += "" if ledger_only else f"\n{verdict.model_summary}"
        for key, one in verdict.summaries.items():
            text += f"\n{key}: {one.describe()}" if hasattr(one, "describe") else ""
        text += "".join(f"\n{line}" for line in describe_standings(verdict.standings))
        text += f"\n{anchored.summary}" if anchored else ""
    if anchor:
        data["anchor"] = anchored
    print_result(data, as_json=as_json, text=text)
    if not verdict.ok:
        raise typer.Exit(ExitCode.CHECK_FAILED)
    if verdict.halted and not ledger_only:
        raise typer.Exit(ExitCode.HALTED)


def print_problems(verdict: Verdict) -> None:
    """Print each problem and its location to stderr."""
    for problem in verdict.problems:
        print_status(f"problem: {problem.where}: {problem.what}")


def describe_failure(verdict: Verdict) -> str:
    """Return a one-line summary of a failed verification."""
    if not verdict.problems:
        return "NOT verified: no blocks to check"
    if verdict.problems[0].code == "not-started":
        return "nothing to verify yet: the run has not started"
    count, first = len(verdict.problems), verdict.problems[0].where
    return f"NOT verified: {plural(count, 'problem')}, first in {first}"
