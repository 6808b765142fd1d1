"""``torchbft invite``: issue one-time tokens, and set up the run with those who use them."""

from __future__ import annotations

import asyncio
import itertools
import math
import secrets
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import typer
from msgspec import UNSET
from msgspec.structs import replace

from torchbft.cli.admit import check_own_entry, edited_text
from torchbft.cli.invite_public import TOKEN_FILE, issue_public_token, revoke_public_token
from torchbft.cli.join import (
    ListenAddress,
    MetricsPort,
    PrivateData,
    TaskFile,
    Threads,
    Train,
    TrainingOptions,
    train_or_explain,
)
from torchbft.cli.options import Json, MemberName, run_file_in
from torchbft.cli.output import print_result
from torchbft.cli.quantities import parse_seconds
from torchbft.cli.run_options import given_options
from torchbft.net.ports import is_loopback
from torchbft.node.invitations.records import Invitation, InvitationStore
from torchbft.node.telemetry.status import read_status
from torchbft.primitives.console import print_status
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.ids import parse_peer_id
from torchbft.primitives.runspec import (
    MAX_MEMBERS,
    MAX_ROSTER,
    Member,
    RunSpec,
    load_run,
    new_member,
    read_run_text,
)
from torchbft.primitives.wording import format_time
from torchbft.runfile.runnable import (
    builtin_task,
    check_changeable,
    check_runnable,
    task_class,
)
from torchbft.signing.changes import last_signed, print_new_warnings, record_signed
from torchbft.signing.engines import install_missing_engine
from torchbft.signing.invitation.founding import FoundingHandler
from torchbft.signing.member_entry import with_member
from torchbft.signing.member_files import DEFAULT_RUN_FILE, find_member, write_atomic
from torchbft.signing.plain_settings import format_rows
from torchbft.signing.summary import signing_summary
from torchbft.signing.task_pin import refresh_pin
from torchbft.storage.keystore import member_entry
from torchbft.storage.lock import is_in_use
from torchbft.storage.peer_keys import PeerKeys
from torchbft.storage.run_archive import belongs_to_run

DEFAULT_GUESTS = 3
"""With the founder, the fewest members that tolerate a Byzantine one."""
MAX_LIFETIME_SECONDS = 366 * 86_400


@dataclass(frozen=True)
class _Inviter:
    """The member that runs the command."""

    run_file: Path
    run: RunSpec
    entry: Member
    directory: Path
    keys: PeerKeys

    @property
    def store(self) -> InvitationStore:
        return InvitationStore(self.directory, self.keys.identity)

    @property
    def is_founding(self) -> bool:
        """Whether the run file can still change: no other member signed it, and it never ran."""
        directory, run = self.directory, self.run
        has_run = (directory / "statements.log").exists() and belongs_to_run(directory, run.run_id)
        return not has_run and {*run.countersigned_by()} <= {self.entry.name}


def invite(
    context: typer.Context,
    names: Annotated[
        list[str] | None,
        typer.Argument(metavar="[NAME]...", help="The members to invite. Each gets its own token."),
    ] = None,
    run_file: Annotated[
        Path, typer.Option("--run", help="The run file, or its directory.", callback=run_file_in)
    ] = DEFAULT_RUN_FILE,
    count: Annotated[
        int,
        typer.Option(
            help="Tokens whose holders choose their own names. Default without any NAME: 3 for a"
            " new run, otherwise 1.",
            min=0,
            max=MAX_ROSTER,
        ),
    ] = 0,
    expires: Annotated[
        str, typer.Option(metavar="TIME", help="How long an unused token is valid, such as 30m.")
    ] = "24h",
    revoke: Annotated[
        bool, typer.Option("--revoke", help="Revoke the tokens of these names, or all of them.")
    ] = False,
    wait: Annotated[
        bool, typer.Option(help="With --no-wait, only print the tokens; run again to accept them.")
    ] = True,
    train: Train = True,
    task: TaskFile = "",
    data: PrivateData = None,
    listen: ListenAddress = "",
    metrics: MetricsPort = 0,
    name: MemberName = "",
    threads: Threads = 1,
    as_json: Json = False,
    public: Annotated[
        bool,
        typer.Option("--public", help="Print one reusable token with which anyone may apply."),
    ] = False,
) -> None:
    """Invite members with one-time tokens, or a public one.

    Prints a token for each member, who runs torchbft join TOKEN. Whoever has a token can use it, so
    send it privately. Running the command again prints the same token for a named member who
    has not used it.

    For a new run, it then waits until all of them have joined and signed, saves the run file, and
    trains like torchbft join. Tokens of an earlier call that it does not print again are revoked.

    Once the run is signed, it returns at once. This member's node receives the other and votes for
    it, and the other members vote with torchbft members run.toml admit NAME.

    In a signed run with --preset public, a validator's --public token needs no votes.

    Example: torchbft invite bank-b lab-c shop-d --task task.py:Digits
    """
    guests = [str(parse_peer_id(given)) for given in names or ()]
    lifetime = parse_seconds(expires, "--expires", MAX_LIFETIME_SECONDS)
    run, (me, directory) = load_run(run_file), find_member(run_file, name)
    keys = PeerKeys.load(directory)
    keys.check(run, me, directory)
    inviter = _Inviter(run_file, run, member_entry(run, directory, me), directory, keys)
    if public:
        return _invite_public(inviter, context, revoke=revoke, as_json=as_json)
    if revoke:
        return _revoke(inviter, guests, as_json=as_json)
    is_founding = inviter.is_founding
    guests += [""] * (count if count or guests else DEFAULT_GUESTS if is_founding else 1)
    _check_guests(inviter, guests)
    options = TrainingOptions(task, data, listen, "", metrics, threads, train)
    if wait and not is_founding and _have_founded(inviter, guests):
        print_status(f"all guests have already signed; continuing with {run_file}")
        return train_or_explain(run_file, me, options, as_json=as_json)
    if not is_founding:
        _check_accepts_newcomers(inviter, guests)
        _print_tokens(inviter, _issue(inviter, guests, lifetime), as_json=as_json)
        return _explain_vote(inviter, guests)
    draft, trial = _checked_draft(inviter, guests, task)
    if wait:
        options.check(draft)
        options.check_port(inviter.entry)
        install_missing_engine(draft, inviter.entry)
    invitations = _issue(inviter, guests, lifetime)
    for old in inviter.store.load_all():
        if not old.run_id and old not in invitations:
            inviter.store.save(replace(old, revoked=True))
            print_status(f"note: revoked the earlier token for {old.holder or 'any name'}")
    _print_tokens(inviter, invitations, as_json=as_json)
    if not wait:
        return print_status("the tokens work while this command runs without --no-wait")
    _found(inviter, draft, trial, invitations, options.address(inviter.entry))
    train_or_explain(run_file, me, options, as_json=as_json)


def _invite_public(
    inviter: _Inviter, context: typer.Context, *, revoke: bool, as_json: bool
) -> None:
    if given_options(context, ["expires"]):
        what, hint = "a public token does not expire", "omit --expires, and end it with --revoke"
        raise ConfigError(what, code="conflicting-options", where="--public", hint=hint)
    if context.params["names"] or context.params["count"]:
        what, hint = "a public token is for anyone", "omit the names and --count, or --public"
        raise ConfigError(what, code="conflicting-options", where="--public", hint=hint)
    if not revoke:
        _check_accepts_newcomers(inviter, [])
    action = revoke_public_token if revoke else issue_public_token
    action(inviter.run, inviter.entry, inviter.directory, as_json=as_json)
    if inviter.is_founding and not revoke:
        print_status("note: adding founders changes the run; then run this again for a new token")


def _check_guests(inviter: _Inviter, guests: Sequence[str]) -> None:
    me, named = inviter.entry, [guest for guest in guests if guest]
    if not ((me.host and me.port) or inviter.run.relays):
        hint = "let a member with an open port invite"
        raise ConfigError(f"{me.name} has no address to dial", code="no-address", hint=hint)
    for guest in named:
        if guest == me.name or named.count(guest) > 1:
            what, hint = f"two members would be named {guest!r}", "list each other member once"
            raise ConfigError(what, code="name-taken", hint=hint)


def _have_founded(inviter: _Inviter, guests: Sequence[str]) -> bool:
    """Return whether this is the command that set up the run, repeated to resume training."""
    run, requests = (
        inviter.run,
        ((invitation, invitation.request) for invitation in inviter.store.load_all()),
    )
    founders = [request.name for request, used in requests if used and used.member in run.members]
    return sorted(founders) == sorted(guests) and not is_in_use(inviter.directory)


def _check_accepts_newcomers(inviter: _Inviter, guests: Sequence[str]) -> None:
    run, directory, me = inviter.run, inviter.directory, inviter.entry
    run.check_signed()
    check_changeable(run)
    status = read_status(directory / "status.json")
    if status and status.phase == "finished" and belongs_to_run(directory, run.run_id):
        hint = "start a new run: change the seed in the run file, and invite all members again"
        raise ConfigError(f"run {run.name!r} has finished", code="run-finished", hint=hint)
    if not me.validator:
        what = f"{me.name} does not vote, so it cannot propose a member"
        raise ConfigError(what, code="not-admissible", hint="let a validator invite")
    for guest in sorted({*guests} & {member.name for member in run.members}):
        print_status(
            f"note: {guest} is in the run file; a token helps only if it was removed. To start"
            " training, run torchbft join"
        )


def _checked_draft(inviter: _Inviter, guests: Sequence[str], task: str) -> tuple[RunSpec, RunSpec]:
    """Return the run file with a fresh pin, and the same with placeholders for the guests."""
    run, me = inviter.run, inviter.entry.name
    check_own_entry(run, me, inviter.keys)
    if run.stake is not UNSET and run.stake.on_chain:
        raise ConfigError(
            "each founding validator needs an address in [stake], which a token does not carry",
            code="stake-addresses",
            hint="found the run with torchbft request and admit; tokens work once it has started",
        )
    if others := sorted({member.name for member in run.members} - {me, *guests}):
        raise ConfigError(
            f"the run file lists {', '.join(others)}, who would not sign it",
            code="members-not-invited",
            where=str(inviter.run_file),
            hint="invite them too, or have everyone sign with torchbft admit first",
        )
    previous = last_signed(inviter.directory, me, run)
    trial = draft = refresh_pin(
        run, task, previous, force=False, is_vouched=bool(run.countersigned_by())
    )
    taken = {port for m in run.members for port in (m.port, m.ledger_address[1])}
    ports = (port for port in itertools.count(1, 2) if taken.isdisjoint((port, port + 1)))
    for guest in guests:  # placeholders, since only the number of members is known so far
        if all(member.name != guest for member in run.members):
            keys, has_vote = PeerKeys.generate(), len(trial.validators) < MAX_MEMBERS
            fields = {"host": inviter.entry.host, "port": next(ports), "validator": has_vote}
            entry = new_member(guest or secrets.token_hex(8), keys.identity, keys.voting, **fields)
            trial = with_member(trial, entry, "")
    check_runnable(trial)
    print_new_warnings(trial, previous)
    return replace(draft, signatures=()), trial


def _issue(inviter: _Inviter, guests: Sequence[str], lifetime: int) -> list[Invitation]:
    """Return an invitation for each guest: an earlier one that is still good, or a new one."""
    run, me, store, now = inviter.run, inviter.entry, inviter.store, time.time()
    run_id = "" if inviter.is_founding else run.run_id.hex()
    scope = me.host, me.port, run.relays, run.seed, run_id
    kept = [
        old
        for old in sorted(store.load_all(), key=lambda old: old.request is None)
        if (old.host, old.port, old.relays, old.seed, old.run_id) == scope
        and not old.is_expired(now)
        and not (run_id and (old.request or not old.name))
    ]
    invitations = []
    for guest in guests:
        if (invitation := next((old for old in kept if old.name == guest), None)) is not None:
            kept.remove(invitation)
        else:
            invitation = Invitation(
                host=me.host,
                port=me.port,
                name=guest,
                expires=math.ceil(now + lifetime),
                nonce=secrets.token_hex(32),
                seed=run.seed,
                run_id=run_id,
                relays=run.relays,
            )
            store.save(invitation)
        invitations.append(invitation)
    return invitations


def _print_tokens(inviter: _Inviter, invitations: Sequence[Invitation], *, as_json: bool) -> None:
    rows = [
        {
            "name": invitation.holder or None,
            "token": inviter.store.token(invitation).text(),
            "expires": invitation.expires,
            "used": invitation.request is not None,
        }
        for invitation in invitations
    ]
    if as_json:
        print_result({"invitations": rows}, as_json=True)
    for issued, row in () if as_json else zip(invitations, rows, strict=True):
        state = "used" if issued.request else f"valid until {format_time(issued.expires)}"
        print_status(f"token for {issued.holder or 'any name'} ({state}):")
        print_result(row, as_json=False, text=str(row["token"]))
    is_local = is_loopback(inviter.entry.host) and not inviter.run.relays
    options = "" if all(invitation.name for invitation in invitations) else " --name NAME"
    options += "" if is_local or inviter.run.relays else " --host HOST"
    if inviter.run.task.name and not builtin_task(inviter.run):
        options += f" --task FILE.py:{task_class(inviter.run)}"
    print_status(f"send each token privately; its holder runs: torchbft join TOKEN{options}")
    if is_local:
        print_status(
            f"note: this member's host is {inviter.entry.host}, so tokens work only on this"
            " machine; for other machines, create the run with torchbft init --host HOST"
        )


def _explain_vote(inviter: _Inviter, guests: Sequence[str]) -> None:
    guest = (guests[0] if len(guests) == 1 else "") or "NAME"
    print_status(
        f"once it has done so, the other members vote: torchbft members run.toml admit {guest}\n"
        f"hint: the form {guest}@DIGEST, which its join prints, also rules out a forged request"
    )
    if not is_in_use(inviter.directory):
        print_status(f"note: tokens work only while the node of {inviter.entry.name} is running")


def _revoke(inviter: _Inviter, names: Sequence[str], *, as_json: bool) -> None:
    store = inviter.store
    if not names and (inviter.directory / TOKEN_FILE).exists():
        print_status("note: the public token stays valid; to revoke it, add --public")
    chosen = [
        invitation for invitation in store.load_all() if not names or invitation.holder in names
    ]
    if unknown := sorted({*names} - {invitation.holder for invitation in chosen}):
        what = f"there is no token for {', '.join(unknown)}"
        raise ConfigError(what, code="token-unknown", hint="omit the names to revoke all tokens")
    for invitation in chosen:
        store.save(replace(invitation, revoked=True))
        if invitation.request and invitation.run_id:
            print_status(
                f"note: {invitation.holder} has already used its token; to keep it out, see"
                " torchbft members --help"
            )
    revoked = [invitation.holder or None for invitation in chosen]
    text = f"revoked: {', '.join(name or 'any name' for name in revoked) or 'nothing'}"
    print_result({"revoked": revoked}, as_json=as_json, text=text)


def _found(
    inviter: _Inviter,
    draft: RunSpec,
    trial: RunSpec,
    invitations: Sequence[Invitation],
    address: tuple[str, int] | None,
) -> None:
    """Wait until all guests have signed, and save the run file with its comments."""
    path, text = inviter.run_file, read_run_text(inviter.run_file)

    def save(run: RunSpec) -> None:
        if read_run_text(path) != text:
            raise ConfigError(
                "the file was edited while the members were signing it",
                code="run-changed",
                where=str(path),
                hint="run torchbft invite again, so that they sign the new settings",
            )
        print_status(f"run {run.run_id.hex()}\n{format_rows(signing_summary(run))}")
        write_atomic(path, edited_text(text, run, str(path)))
        record_signed(inviter.directory, run)

    handler = FoundingHandler(
        inviter.store, draft, inviter.entry, inviter.keys.identity, invitations
    )
    run = asyncio.run(handler.serve(address, save))
    print_status(f"all {len(run.members)} members have signed; saved {path}")
    print_new_warnings(run, trial)
