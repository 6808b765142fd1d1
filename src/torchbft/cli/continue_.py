"""``torchbft continue``: make a new run that starts from a signed model of this one."""

from __future__ import annotations

from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from torchbft.cli.join import ListenAddress
from torchbft.cli.options import Best, BestMetric, Json, MemberName, RoundNumber, RunFile
from torchbft.cli.output import ExitCode, print_result
from torchbft.net.listening import ListenSetting
from torchbft.primitives.console import print_status, report_if_slow
from torchbft.primitives.errors import ConfigError, StorageError
from torchbft.primitives.printable import shell_path
from torchbft.primitives.runspec import Member, RunSpec, load_run
from torchbft.runfile.runnable import check_trains
from torchbft.signing.changes import LAST_SIGNED_FILE, changed_settings
from torchbft.signing.member_files import DEFAULT_RUN_FILE, find_member
from torchbft.signing.round_choice import RoundChoice
from torchbft.storage.lock import DirectoryLock
from torchbft.storage.peer_keys import PeerKeys
from torchbft.storage.run_archive import STARTED_RUN_FILE, belongs_to_run
from torchbft.verify.run_directory import check_files, earlier_run_directory

if TYPE_CHECKING:
    from torchbft.signing.continuation.agreement import Signer
    from torchbft.signing.continuation.proposal import Proposal
    from torchbft.verify.signed_ledger import SignedLedger

Rounds = Annotated[
    int | None, typer.Option(help="Rounds of the new run. Default: as many as before.", min=1)
]
Settings = Annotated[
    list[str] | None,
    typer.Option(
        "--set",
        metavar="KEY=VALUE",
        help="Change a key of the run file, such as outer.learning_rate=0.5, or remove it with an"
        " empty value. May be repeated.",
    ),
]
ChangedTask = Annotated[
    str, typer.Option(help="Pin a changed task, as file.py:Class. Its model must stay the same.")
]
Proposer = Annotated[
    str, typer.Option("--from", metavar="NAME", help="Consider only this member's proposal.")
]
OfferFile = Annotated[
    Path | None,
    typer.Option("--file", help="Take the proposal from a copy of another member's new run file."),
]
Yes = Annotated[
    bool, typer.Option("--yes", help="Sign without asking. To accept a proposal, also name --from.")
]
Grace = Annotated[
    float,
    typer.Option("--wait", help="Seconds to wait for the others once a quorum has signed.", min=0),
]


def continue_(
    run_file: RunFile = DEFAULT_RUN_FILE,
    number: RoundNumber = None,
    best: Best = False,
    metric: BestMetric = "",
    rounds: Rounds = None,
    settings: Settings = None,
    task: ChangedTask = "",
    proposer: Proposer = "",
    file: OfferFile = None,
    yes: Yes = False,
    grace: Grace = 60.0,
    listen: ListenAddress = "",
    name: MemberName = "",
    as_json: Json = False,
) -> None:
    """Start a new run from this one's last, best or any round.

    One member proposes the new run, by passing a round or a setting. The others run this command
    without options at about the same time. Each checks the starting model against its own ledger,
    sees what changes, and is asked to sign. Members and keys stay the same.

    Once a quorum has signed, the new run replaces run.toml, and the old one moves to earlier/. Then
    start your script or torchbft join as before. End a run that is in progress with torchbft stop.

    Example: torchbft continue run.toml --best --rounds 20 --set outer.learning_rate=0.5
    """
    choice = RoundChoice(number, best, metric)
    changes = [*(settings or ()), *([f"training.rounds={rounds}"] if rounds else ())]
    is_proposing = choice.is_given or bool(changes or task)
    me, directory = find_member(run_file, name)
    if proposer == me:
        what, hint = f"--from names this member, {me}", "to propose a run, pass --rounds instead"
        raise ConfigError(what, code="conflicting-options", hint=hint)
    keys = PeerKeys.load(directory)
    latest, offered = _latest_and_offer(run_file, directory, file)
    _check_options(is_proposing, proposer, file, is_blind=yes and offered is None)
    with ExitStack() as stack:
        stack.callback(_lock(directory).release)
        with report_if_slow("loading PyTorch and checking the ledger"):
            from torchbft.runfile.continuation import final_members
            from torchbft.signing.continuation import agreement, proposal
            from torchbft.signing.continuation.exchange import ProposalExchange, with_signatures

            ledger, abandoned = _read_ledger(latest, run_file.parent, me)
        parent = ledger.run
        members = final_members(parent, ledger.state)
        address = _address(members, me, proposer, listen)
        signer = agreement.Signer(ledger, directory, yes, abandoned)
        chosen = None
        if is_proposing:
            chosen = proposal.propose(ledger, directory, choice, changes, task, abandoned)
        elif offered is not None and not proposer:
            if file is None and me in offered.countersigned_by():
                print_status(
                    f"note: you have already signed {run_file}, which has not started here; to"
                    " replace it with another member's new proposal, pass --from NAME"
                )
            chosen = proposal.check_offer(offered, ledger, directory)
        if chosen is not None and not signer.agrees(chosen):
            print_status("not signed; nothing has changed")
            raise typer.Exit(ExitCode.CHECK_FAILED)

        exchange = ProposalExchange(parent, members, me, keys.identity, address)
        stack.enter_context(exchange)
        chosen = chosen or signer.await_proposal(exchange, proposer)
        run = with_signatures(chosen.run.signed(me, keys.identity), ())
        is_late = not is_proposing and offered is not None and agreement.has_quorum(run)
        run = agreement.collect_signatures(exchange, run, 0.0 if is_late else grace)
        _finish(run_file, signer, chosen, run, as_json=as_json)


def _check_options(is_proposing: bool, proposer: str, file: Path | None, *, is_blind: bool) -> None:
    if is_proposing + bool(proposer) + bool(file) > 1:
        what = "a run is either proposed here, or taken --from a member or a --file"
        raise ConfigError(what, code="conflicting-options", hint="use only one of the three")
    if is_blind and not (is_proposing or proposer):
        what = "--yes alone would sign whatever any member proposes"
        hint = "add --from NAME, or the same options as the proposer"
        raise ConfigError(what, code="conflicting-options", hint=hint)


def _latest_and_offer(
    run_file: Path, directory: Path, file: Path | None
) -> tuple[RunSpec, RunSpec | None]:
    """Return the run whose files this member holds, and a continuation of it that is on disk.

    The run file is already that continuation if it was copied, or is shared with another member.
    """
    run = load_run(run_file)
    check_trains(run)
    offered = load_run(file) if file else None
    if belongs_to_run(directory, run.run_id):
        return run, offered
    earlier = earlier_run_directory(run_file.parent, run.parent.run_id) if run.parent else directory
    for path in (earlier / "run.toml", directory / STARTED_RUN_FILE, directory / LAST_SIGNED_FILE):
        with suppress(ConfigError):
            parent = load_run(path)
            parent.check_signed()
            if run.parent and belongs_to_run(directory, parent.run_id):
                return parent, offered or run
    raise ConfigError(
        "this member's files belong to another run",
        where=str(run_file),
        hint="use the run file with which this member last trained, which every member has. Then"
        " pass a new one with --file, or make your changes with --set",
        code="run-mismatch",
    )


def _read_ledger(latest: RunSpec, run_dir: Path, me: str) -> tuple[SignedLedger, RunSpec | None]:
    """Return the ledger to continue, and the run that this abandons, if any.

    A continued run without a signed round has no model of its own, so its parent is continued.
    """
    from torchbft.verify.signed_ledger import SignedLedger

    check_files(run_dir)
    try:
        return SignedLedger(latest, run_dir, me), None
    except ConfigError as error:
        if error.code != "no-signed-round":
            raise
        if not latest.parent:
            hint = (
                "train this run first; if it has ended, create a new run with torchbft init in a"
                " new directory"
            )
            raise ConfigError(error.what, where=error.where, hint=hint, code=error.code) from None
        earlier = earlier_run_directory(run_dir, latest.parent.run_id)
        if not earlier.is_dir():
            raise
    print_status(
        f"note: this member has no signed round of run {latest.run_id.hex()[:16]}…, so the run"
        f" before it, {shell_path(earlier)}, is continued, with that run's settings and members"
    )
    return SignedLedger(load_run(earlier / "run.toml"), run_dir, me), latest


def _lock(directory: Path) -> DirectoryLock:
    try:
        with report_if_slow("waiting for this member's node to stop"):
            return DirectoryLock(directory)
    except StorageError as error:
        if error.code != "directory-locked":
            raise
        hint = (
            "if the run is still in progress, end it with torchbft stop; then wait for your script"
            " and its node to exit, or run torchbft leave"
        )
        raise StorageError(error.what, where=error.where, hint=hint, code=error.code) from None


def _address(
    members: tuple[Member, ...], me: str, proposer: str, listen: str
) -> tuple[str, int] | None:
    """Return the address that this member binds, if any, after checking the names."""
    by_name = {member.name: member for member in members}
    for name in (name for name in (me, proposer) if name and name not in by_name):
        what = f"{name[:40]!r} is not among the run's final members"
        raise ConfigError(what, code="unknown-member", hint=f"those are: {', '.join(by_name)}")
    return ListenSetting.parse(listen).of_node(by_name[me])


def _finish(
    run_file: Path,
    signer: Signer,
    chosen: Proposal,
    run: RunSpec,
    *,
    as_json: bool,
) -> None:
    from torchbft.signing.continuation.handover import hand_over

    ledger = signer.ledger
    earlier = hand_over(run_file, signer.directory, ledger, run, chosen.start, signer.abandoned)
    signers = run.countersigned_by()
    print_status(f"signed by {len(signers)} of {len(run.members)} members; wrote {run_file}")
    print_status(f"the previous run is now {shell_path(earlier)}, for export, report and verify")
    if missing := [member.name for member in run.members if member.name not in signers]:
        print_status(f"send a copy to {', '.join(missing)}, for torchbft continue --file COPY")
    print_status(f"next: {'torchbft join' if run.task.name else 'run your script'}, as before")
    data = {
        "run_id": run.run_id.hex(),
        "parent": run.parent,
        "parent_directory": str(earlier),
        "signed_by": signers,
        "changes": changed_settings(ledger.run, run),
    }
    print_result(data, as_json=as_json, text=run.run_id.hex())
