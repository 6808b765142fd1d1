"""``torchbft verify-evidence``: decide an audit's evidence file offline."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from torchbft.cli.options import Json
from torchbft.cli.output import ExitCode, print_error, print_result
from torchbft.primitives.console import print_status, report_if_slow
from torchbft.primitives.errors import ConfigError, DecodeError
from torchbft.primitives.runspec import RunSpec, load_run
from torchbft.primitives.user_code import user_code_errors
from torchbft.runfile.runnable import builtin_task
from torchbft.storage.peer_keys import WEIGHTS_FILE

if TYPE_CHECKING:
    from torchbft.features.audit.trainer.evidence import EvidenceFile


def verify_evidence(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The evidence file.")],
    task: Annotated[
        str, typer.Option(help="Your copy of the task, as file.py:Class. Not needed if built in.")
    ] = "",
    run: Annotated[
        Path | None,
        typer.Option(
            help="The run file or run directory that the evidence must belong to. Default: the"
            " run whose peers/ directory holds FILE, if there is one."
        ),
    ] = None,
    as_json: Json = False,
) -> None:
    """Decide offline whether an audit's evidence proves a fault.

    Checks the member's own signature and every hash, then replays the one accused step in exact
    arithmetic. It trusts no auditor, and runs no code but a built-in task or the one in --task,
    whose SHA-256 must match the run file. Exits with 0 if the fault is proven, and with 1 if it is
    not or the file is damaged. Anyone can fabricate a run, so pass --run or compare the run id.

    Example: torchbft verify-evidence run/peers/peer-1/evidence/peer-3.evidence --task task.py:Mine
    """
    with report_if_slow("loading PyTorch"):
        from torchbft.features.audit.trainer.evidence import read_evidence

    try:
        evidence = read_evidence(file)
        _check_origin(evidence, run_file := _run_file(file, run))
        with report_if_slow("loading the task and replaying the step"):
            fault = _replay(evidence, task, _weights_directory(file))
    except DecodeError as error:
        print_error(error)
        print_result({"proven": False, "error": error.code}, as_json=as_json)
        raise typer.Exit(ExitCode.CHECK_FAILED) from None
    claim, run_id = evidence.claim, evidence.run.run_id.hex()
    data = {
        "proven": fault is not None,
        "member": claim.member,
        "round": claim.round,
        "step": evidence.step,
        "fault": fault or "",
        "run_id": run_id,
    }
    text = f"proven: in round {claim.round}, {claim.member} {fault}"
    if fault is None:
        text = f"NOT proven: the replay agrees with {claim.member} in round {claim.round}"
    print_result(data, as_json=as_json, text=f"{text}\nrun {run_id}")
    if run_file is None:
        print_status(
            "note: anyone can fabricate a run; compare this run id, or pass --run run.toml"
        )
    if fault is None:
        raise typer.Exit(ExitCode.CHECK_FAILED)


def _run_file(evidence: Path, given: Path | None) -> Path | None:
    if given is not None:
        return given / "run.toml" if given.is_dir() else given
    peers = next((path for path in evidence.resolve().parents[2:3] if path.name == "peers"), None)
    return found if peers and (found := peers.parent / "run.toml").is_file() else None


def _check_origin(evidence: EvidenceFile, run_file: Path | None) -> None:
    """Check that the evidence is from the expected run, and signed by the member that it names."""
    run, name = evidence.run, evidence.claim.member
    if run_file is not None and (expected := load_run(run_file).run_id) != run.run_id:
        raise DecodeError(
            f"the evidence is from run {run.run_id.hex()[:16]}…, not from {expected.hex()[:16]}…",
            where=str(run_file),
            hint="pass the run that it belongs to with --run",
            code="evidence-other-run",
        )

    def is_signed(keys: list[str]) -> bool:
        return any(evidence.signed.is_signed_by(bytes.fromhex(key)) for key in keys)

    if is_signed([member.voting for member in run.members if member.name == name]):
        return
    if run_file is not None:
        from torchbft.verify.run import verify_ledger

        verdict = verify_ledger(run_file.parent)
        is_same = verdict.ok and verdict.run_id == run.run_id.hex()
        if is_same and verdict.audits and is_signed([*verdict.audits.voting_keys.get(name, ())]):
            return
    raise DecodeError(
        f"the opening is not signed with a known key of {name}",
        hint="if that member was admitted or rotated its key during the run, pass the run directory"
        " with --run, so that its key can be read from the ledger",
        code="evidence-not-signed",
    )


def _weights_directory(file: Path) -> Path:
    """Return where to find a continued run's initial weights: beside the file, or its member's."""
    directory = file.resolve().parent
    return directory if (directory / WEIGHTS_FILE).exists() else directory.parent


def _replay(evidence: EvidenceFile, spec: str, folder: Path) -> str | None:
    from torchbft.features.audit.trainer.evidence import find_fault
    from torchbft.features.audit.trainer.replica import Replica
    from torchbft.features.audit.trainer.trial import check_exact_version, check_replayable
    from torchbft.pytorch.data import check_dataset
    from torchbft.pytorch.task import load_task

    run, spec = evidence.run, spec or _builtin_task(evidence.run)
    check_exact_version(run)
    with user_code_errors(spec):
        task = load_task(spec, run.task.digest)
        check_dataset(task.train_set, samples=run.data.samples, digest=run.data.digest)
        replica = Replica(task, run, folder=folder)
        check_replayable(replica, run)  # a broken installation must not look like a fault
        return find_fault(evidence, replica)


def _builtin_task(run: RunSpec) -> str:
    if builtin := builtin_task(run):
        return builtin
    raise ConfigError(
        f"the run's task {run.task.name[:60]!r} (SHA-256 {run.task.digest[:16]}…) is not built in",
        code="task-required",
        where="--task",
        hint="review your copy of its source, then pass --task file.py:Class",
    )
