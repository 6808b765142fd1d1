"""``torchbft verify``."""

from __future__ import annotations

from pathlib import Path

from torchbft.cli.output import ExitCode, Json, RunDirectory, emit, print_status, stop
from torchbft.verify.findings import Verdict


def verify(
    run_dir: RunDirectory = Path(),
    as_json: Json = False,
) -> None:
    """Prove a run's log offline, without trusting any peer.

    Signatures of the run file, every byte of every log, the chain of blocks and their
    certificates, every statement; then the rounds are read and aggregated again, and each root
    must be the one that a quorum signed. Ends with 1 and the place if anything is off. Rounds
    that cannot be aggregated again because the members at hand were away are listed, and so are
    rounds pruned under the disk budget, which the signed roots cover. Anybody can make up a whole
    run: compare the id that is printed with the one that you have from a member.

    Example: torchbft verify ./run --json
    """
    from torchbft.verify.run import verify as prove
    from torchbft.verify.run_directory import check_holds_run

    check_holds_run(run_dir)
    verdict = prove(run_dir)
    say_problems(verdict)
    if verdict.left_out:
        print_status(f"note: {verdict.left_out}")
    counts = ", ".join(f"{count:,} {name}" for name, count in verdict.checked.items())
    text = f"verified: run {verdict.run_id}: {counts}" if verdict.ok else told(verdict)
    if not verdict.ok and counts:
        print_status(f"what did hold: {counts}")
    data: dict[str, object] = {"ledger_verified": verdict.ok, "checked": verdict.checked}
    data["run_id"] = verdict.run_id
    data["head"] = verdict.head if verdict.ok else ""
    data |= {"problems": verdict.problems, "not_replayed": verdict.not_replayed}
    data["pruned"] = verdict.pruned
    emit(data, as_json=as_json, text=text)
    if not verdict.ok:
        raise stop(ExitCode.CHECK_FAILED)


def say_problems(verdict: Verdict) -> None:
    """Each problem with its place, for people."""
    for problem in verdict.problems:
        print_status(f"problem: {problem.where}: {problem.what}")


def told(verdict: Verdict) -> str:
    """A verdict that is not yes, in one line."""
    count = len(verdict.problems)
    if not count:
        return "NOT verified: there was nothing to check"
    return (
        f"NOT verified: {count} problem{'s' if count > 1 else ''}, first in"
        f" {verdict.problems[0].where}"
    )
