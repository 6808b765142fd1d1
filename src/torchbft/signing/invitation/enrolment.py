"""The guest's side of an invitation: from a token to a run file that this member has confirmed.

The inviter is not trusted. Whatever it sends is checked, and shown before anything is signed.
"""

from __future__ import annotations

import asyncio
import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from torchbft.net.guests import MAX_REPLY_BYTES, GuestClient, GuestRejectedError
from torchbft.net.ports import format_address, free_ports, is_loopback
from torchbft.net.proxy import hop_hint
from torchbft.net.sockets import describe_failure
from torchbft.node.invitations.handler import (
    NEW_TOKEN_HINT,
    PROOF_DOMAIN,
    Query,
    Rejection,
    RunOffer,
    expired_error,
    text_digest,
)
from torchbft.node.invitations.request import candidate_id, sign_request
from torchbft.node.invitations.token import Token
from torchbft.primitives import wire
from torchbft.primitives.console import print_status
from torchbft.primitives.errors import ConfigError, DecodeError
from torchbft.primitives.ids import parse_peer_id
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import (
    SIGN_DOMAIN,
    Member,
    RunSpec,
    dump_run,
    load_run,
    new_member,
    parse_run,
)
from torchbft.primitives.toml import decode_toml
from torchbft.runfile.builtin_tasks import DOWNLOADS
from torchbft.runfile.runnable import builtin_task, check_runnable
from torchbft.signing.changes import (
    changed_settings,
    format_changes,
    last_signed,
    print_new_warnings,
    record_signed,
)
from torchbft.signing.engines import install_missing_engine, is_engine_missing
from torchbft.signing.member_entry import DEFAULT_PORT, check_dialable, role_fields
from torchbft.signing.member_files import DEFAULT_RUN_FILE, to_toml, write_atomic
from torchbft.signing.plain_settings import format_rows
from torchbft.signing.prompts import DeclinedError, is_confirmed
from torchbft.signing.summary import signing_summary
from torchbft.storage.keystore import own_entry, rotated_keys, save_contact
from torchbft.storage.peer_keys import KEY_FILES, PeerKeys

POLL_SECONDS = 1.0
"""Pause between two queries. The inviter allows one handshake per second."""
CONTACT_SECONDS = 20.0
"""How long the first contact is retried. It covers the start of the inviter's node."""
MAX_REJECTIONS = 3
"""Rejected handshakes at first contact after which the token counts as unknown."""
RECEIPT_FILE = "used-token.toml"
"""In the peer directory: the public guest key of the token by which this member joined."""
_NOT_ADMITTED = ("name-taken", "not-admissible", "token-used", "token-expired", "token-revoked")
"""Rejections after which the inviter has not stored the guest's keys."""


@dataclass(frozen=True)
class GuestOptions:
    """The options of ``torchbft join TOKEN`` that describe the new member. None means not given."""

    name: str = ""
    directory: Path | None = None
    host: str | None = None
    port: int | None = None
    ledger_port: int | None = None
    vote: bool | None = None
    behind_nat: bool = False
    yes: bool = False
    role: str | None = None


def enrol(
    token: Token,
    options: GuestOptions,
    check: Callable[[RunSpec, Member], bool],
    check_agreed: Callable[[RunSpec], None],
) -> tuple[Path, str]:
    """Use a token, and return the path of the run file and this member's name.

    Nothing is written, and the token stays unused, until ``check`` has accepted the run. Calling
    this again in the same directory continues where it stopped.

    Args:
        token: The token.
        options: The new member's settings.
        check: Raises if this machine cannot take part in a run as this member. Returns whether
            a node starts next, in which case a newcomer first waits for the members' votes. It must
            download nothing.
        check_agreed: The other checks. They run once the user has agreed, before it is announced.

    Raises:
        ConfigError: The token is rejected, or the inviter misbehaves.
        DeclinedError: The user does not agree to the run.
    """
    name = _own_name(token, options.name)
    run_file = (options.directory or Path()) / DEFAULT_RUN_FILE
    directory = run_file.parent / "peers" / name
    if has_joined(run_file, name, token.guest_key):
        return run_file, name
    has_keys = (directory / KEY_FILES[0]).exists()
    if time.time() >= token.expires and not has_keys:
        raise expired_error(token.expires)
    keys = PeerKeys.load(directory) if has_keys else PeerKeys.generate()
    member = _own_entry(token, options, name, keys, directory)
    inviter = InviterLink(token, keys.identity)
    inviter.ask()
    enrolment = _Enrolment(inviter, run_file, member, keys, options.yes, check, check_agreed)
    starts_node = enrolment.check_run(inviter.run)
    run = enrolment.complete()
    save_receipt(directory, token.guest_key, run)
    if starts_node:
        inviter.wait_for_votes()
    return run_file, name


def has_joined(run_file: Path, name: str, guest: SigningKey) -> bool:
    """Return whether a member has already joined with the token of this key, and say so."""
    with suppress(OSError):
        receipt = (run_file.parent / "peers" / name / RECEIPT_FILE).read_bytes()
        if guest.public.hex().encode() in receipt and run_file.exists():
            print_status(f"{name} has already joined with this token; continuing with {run_file}")
            return True
    return False


def save_receipt(directory: Path, guest: SigningKey, run: RunSpec) -> None:
    """Record that the member of a peer directory has joined with the token of this key."""
    text = f'guest = "{guest.public.hex()}"\nrun_id = "{run.run_id.hex()}"\n'
    write_atomic(directory / RECEIPT_FILE, text)


def _own_name(token: Token, name: str) -> str:
    if not (token.name or name):
        what, hint = "the token does not name a member", "choose a name with --name"
        raise ConfigError(what, code="name-required", hint=hint)
    if token.name and name not in ("", token.name):
        what = f"the token is for {token.name!r}, not for {name!r}"
        raise ConfigError(what, code="token-for-another", hint=f"omit --name, or {NEW_TOKEN_HINT}")
    return parse_peer_id(token.name or name)


def _own_entry(
    token: Token, options: GuestOptions, name: str, keys: PeerKeys, directory: Path
) -> Member:
    """Build this member's entry from the options, then its earlier entry, then the defaults."""
    fields: dict[str, Any] = {"port": DEFAULT_PORT}
    if (earlier := own_entry(directory)) and (earlier[0].host or not options.host):
        fields = {k: getattr(earlier[0], k) for k in ("host", "port", "ledger_port", "validator")}
    elif token.relays and (options.host, options.port, options.ledger_port) == (None, None, None):
        fields = {"host": "", "port": 0}
    elif is_loopback(token.host) and options.host is None:
        fields["host"] = token.host
        if options.port is None:  # several members share this machine
            fields["port"], fields["ledger_port"] = free_ports(2)
    given = {"host": options.host, "port": options.port, "ledger_port": options.ledger_port}
    fields |= {k: v for k, v in (*given.items(), ("validator", options.vote)) if v is not None}
    if options.behind_nat:
        if (options.vote and not token.relays) or any(
            value is not None for value in given.values()
        ):
            what = "a member behind NAT has no --host, --port, --ledger-port or --vote"
            raise ConfigError(what, code="conflicting-options", hint="omit them, or --behind-nat")
        has_vote = bool(token.relays) and options.vote is not False
        fields = {"host": "", "port": 0, "validator": has_vote}
    elif "host" not in fields or options.host == "":
        raise ConfigError(
            "the other members need this machine's address",
            code="host-required",
            where="--host",
            hint="pass --host HOST [--port PORT], or --behind-nat if it has no open port",
        )
    if fields["host"]:
        check_dialable(fields["host"])
    if earlier and options.role is None:
        fields |= {"contributor": earlier[0].contributor, "rollouts": earlier[0].rollouts}
    fields |= role_fields(options.role)
    voting = (keys.voting, *rotated_keys(directory))[-1]
    return new_member(name, keys.identity, voting, **fields)


class InviterLink:
    """Repeats ``query`` until the inviter answers, and keeps its last offer and run file."""

    offer: RunOffer
    run: RunSpec

    def __init__(self, token: Token, identity: SigningKey, guest: SigningKey | None = None) -> None:
        guest = guest or token.guest_key
        self.token = token
        self.where = "the inviter"
        if token.host:
            self.where += f" at {format_address(token.host, token.port)}"
        self.query = Query(identity.public, identity.sign(PROOF_DOMAIN, guest.public))
        self._client = GuestClient(guest, token.host, token.port, token.inviter, token.relays)
        self._shown = ""
        self._shown_at = time.monotonic()

    def ask(self) -> None:
        """Get the next offer. After the first one, an outage of the inviter is waited out."""
        began, failures, rejections = time.monotonic(), 0, 0
        while (error := self.try_to_ask()) is not None:
            failures, rejections = failures + 1, rejections + isinstance(error, GuestRejectedError)
            is_late = time.monotonic() - began >= CONTACT_SECONDS
            if self.query.known is None and (is_late or rejections >= MAX_REJECTIONS):
                raise self._contact_error(error)
            if failures == MAX_REJECTIONS:
                print_status(f"waiting for {self.where} ({describe_failure(error)})")
            time.sleep(POLL_SECONDS)

    def pause(self) -> None:
        """Say whom the last offer waits for, if that is news, and wait until the next query."""
        if (waiting_for := " ".join(self.offer.waiting_for.split())) not in ("", self._shown):
            self._shown = waiting_for
            print_status(f"waiting for {waiting_for}")
            self._shown_at = time.monotonic()
        # Each query is a new connection, and a wait for a person may take hours.
        minutes = (time.monotonic() - self._shown_at) // 60
        time.sleep(POLL_SECONDS * min(1 + minutes, 5))

    def wait_for_votes(self) -> None:
        """Return once the guest is voted in. If the inviter is gone, the node finds out instead."""
        answered = time.monotonic()
        while self.offer.waiting_for and time.monotonic() - answered < CONTACT_SECONDS:
            self.pause()
            if self.try_to_ask() is None:
                answered = time.monotonic()

    def try_to_ask(self) -> Exception | None:
        """Send the query once. Return a connection error, and raise a rejection."""
        try:
            data = asyncio.run(self._client.ask(wire.encode(self.query)))
            kind: Any = RunOffer | Rejection
            reply: RunOffer | Rejection = wire.decode(data, kind, limit=MAX_REPLY_BYTES)
        except (OSError, UnicodeError, GuestRejectedError) as error:
            return error
        except DecodeError as error:
            raise self.misbehaviour(f"sent a malformed reply: {error}") from None
        if isinstance(reply, Rejection):
            hint = reply.hint and f"the inviter writes: {reply.hint!r}"  # it is not our advice
            raise ConfigError(reply.what, code=reply.code, where=self.where, hint=hint)
        if reply.run or self.query.known is None:
            try:
                self.run = parse_run(reply.run)
            except ConfigError as error:
                raise self.misbehaviour(f"sent an invalid run file: {error.what}") from None
            self.query = replace(self.query, known=text_digest(reply.run))
        self.offer = reply
        return None

    def entry(self) -> Member:
        """Return the inviter's entry, which must have the token's key."""
        with suppress(DecodeError):
            entry = decode_toml(self.offer.inviter, Member)
            if entry.identity == self.token.inviter.hex():
                return replace(entry, host=self.token.host, port=self.token.port)
        raise self.misbehaviour("sent an invalid entry of its own")

    def misbehaviour(self, what: str) -> ConfigError:
        """Return the error for something that an honest inviter of this version never does."""
        hint = "check that you both run the same version of torchbft; if so, do not trust it"
        return ConfigError(what, code="bad-inviter", where=self.where, hint=hint)

    def _contact_error(self, error: Exception) -> ConfigError:
        if time.time() >= self.token.expires:
            return expired_error(self.token.expires)
        if isinstance(error, GuestRejectedError):
            what = "does not know this token: it was altered, or another member listens there"
            return ConfigError(what, code="token-unknown", where=self.where, hint=NEW_TOKEN_HINT)
        return ConfigError(
            f"cannot be reached ({describe_failure(error)})",
            code="inviter-unreachable",
            where=self.where,
            hint=hop_hint(error)
            or "a token works only while torchbft invite or the inviter's node is running, and"
            " reachable; if the run has started without you, someone else used the token",
        )


def other_run_error(run_file: Path, old: RunSpec) -> ConfigError:
    """Return the error for a directory whose run file a guest would overwrite."""
    return ConfigError(
        f"already holds another run ({old.name!r}, id {old.run_id.hex()[:16]}…)",
        code="run-exists",
        where=str(run_file),
        hint="pass --dir with another directory, or move this file away",
    )


@dataclass(frozen=True)
class _Enrolment:
    """The steps after the inviter's first offer."""

    inviter: InviterLink
    run_file: Path
    member: Member
    keys: PeerKeys
    yes: bool
    check: Callable[[RunSpec, Member], bool]
    check_agreed: Callable[[RunSpec], None]

    @property
    def directory(self) -> Path:
        return self.run_file.parent / "peers" / self.member.name

    def complete(self) -> RunSpec:
        """Become a member or a candidate, and return the run file after saving it."""
        inviter, run, me = self.inviter, self.inviter.run, self.member
        print_status(f"{inviter.entry().name} invites {me.name} to run {run.name!r}")
        is_founder = any(member.voting == me.voting for member in run.members)
        if inviter.offer.stage == "running" and not is_founder:
            return self._apply_for_vote(run)
        self._send_request(run)
        run = self._sign(run)
        write_atomic(self.run_file, dump_run(run))
        with suppress(ConfigError):
            inviter.try_to_ask()  # so that the founder knows that this member has the file
        print_status(f"all {len(run.members)} members have signed; saved {self.run_file}")
        return run

    def check_run(self, run: RunSpec) -> bool:
        """Check that the run can be saved and joined here, and return the result of ``check``."""
        if self.run_file.exists():
            old, inviter = load_run(self.run_file), self.inviter.token.inviter.hex()
            signers = {old.member(name).identity for name in old.countersigned_by()}
            if old.run_id != run.run_id and not (old.seed == run.seed and signers <= {inviter}):
                raise other_run_error(self.run_file, old)
        is_engine_missing(run, self.member)  # raises for a wrong one; a missing one is built later
        return self.check(run, self.member)

    def _send_request(self, run: RunSpec) -> None:
        """Save the keys and the entry, and only then bind the token to them."""
        directory, member, inviter = self.directory, self.member, self.inviter
        is_new = not directory.exists()
        if not (directory / KEY_FILES[0]).exists():
            self.keys.save(directory)
        if not (own_entry(directory) and rotated_keys(directory)):  # it lists the first voting key
            write_atomic(directory / "member.toml", to_toml(member))
        request = to_toml(sign_request(run, member, self.keys.identity))
        inviter.query = replace(inviter.query, request=request)
        try:
            inviter.ask()
        except ConfigError as error:
            if is_new and error.code in _NOT_ADMITTED:  # or the next name would be ambiguous
                shutil.rmtree(directory)
            raise
        inviter.query = replace(inviter.query, request="")

    def _apply_for_vote(self, run: RunSpec) -> RunSpec:
        run.check_signed()
        change = sign_request(run, self.member, self.keys.identity).to_change(run, "request")
        self._confirm(run, "Ask to join this run?")
        self._send_request(run)
        save_contact(self.directory, self.inviter.entry())
        if not self.run_file.exists() or load_run(self.run_file) != run:
            write_atomic(self.run_file, dump_run(run))
        print_status(
            f"saved {self.run_file}; the inviter has voted for {self.member.name}. Ask the other"
            f" members to run:\n  torchbft members run.toml admit {candidate_id(change)}"
        )
        return run

    def _sign(self, checked: RunSpec) -> RunSpec:
        """Wait for the complete roster, sign it, and return it once every member has signed."""
        inviter = self.inviter
        signed: RunSpec | None = None
        while True:
            run, stage = inviter.run, inviter.offer.stage
            if stage != "gathering" and (signed is None or signed.run_id != run.run_id):
                self._check_roster(run, signed)
                if replace(run, members=checked.members).run_id != checked.run_id:
                    self.check_run(checked := run)
                if self.member.name not in run.countersigned_by():
                    self._confirm(run, "Sign this run file?")
                record_signed(self.directory, signed := run)
                signature = self.keys.identity.sign(SIGN_DOMAIN, run.run_id)
                inviter.query = replace(inviter.query, signature=signature)
            elif stage == "running":
                self._check_unanimous(run)
                return run
            else:
                inviter.pause()
            inviter.ask()

    def _check_roster(self, run: RunSpec, signed: RunSpec | None) -> None:
        me, inviter = self.member, self.inviter
        if all(replace(member, power=me.power) != me for member in run.members):
            raise inviter.misbehaviour(f"sent a run file without {me.name!r} as requested")
        if all(member.identity != inviter.token.inviter.hex() for member in run.members):
            raise inviter.misbehaviour("sent a run file in which it is not a member")
        if signed is not None and self.yes:
            keys = ", ".join(change.key for change in changed_settings(signed, run)[:8])
            raise ConfigError(
                f"changed the run file after you signed it: {keys}",
                code="run-changed",
                where=inviter.where,
                hint="run torchbft join TOKEN again, without --yes, to review the changes",
            )
        check_runnable(run)

    def _check_unanimous(self, run: RunSpec) -> None:
        """A quorum is not enough: a member that has not signed may have signed another file."""
        if missing := sorted({member.name for member in run.members} - {*run.countersigned_by()}):
            raise ConfigError(
                f"declared the run file final without the signature of {', '.join(missing)}",
                code="signatures-missing",
                where=self.inviter.where,
                hint=f"ask them whether they were shown run {run.run_id.hex()[:16]}… too",
            )

    def _confirm(self, run: RunSpec, question: str) -> None:
        """Show the run, and return only if the user agrees to it."""
        show_run(run, self.member, self.directory)
        print_status(
            f"the run id is {run.run_id.hex()}\ncompare it with the other members directly: only"
            " that shows that these keys are theirs"
        )
        if self.yes or is_confirmed(question, run):
            self.check_agreed(run)
            return install_missing_engine(run, self.member)
        self.inviter.query = replace(self.inviter.query, signature=None, declined=True)
        self.inviter.try_to_ask()
        raise DeclinedError


def show_run(run: RunSpec, member: Member, directory: Path) -> None:
    """Print the run that a guest is about to agree to."""
    rows = signing_summary(run)
    place = f"at {format_address(member.host, member.port)}" if member.host else "behind NAT"
    if run.relays and not member.host:
        place = "through the relays, with no open port"
    rows["you"] = f"{member.name} {place}{'' if member.validator else ', without a vote'}"
    if download := DOWNLOADS.get(builtin_task(run)):
        rows["downloads"] = f"{download}, once you agree"
    if is_engine_missing(run, member):
        rows["installs"] = "CometBFT, once you agree; its build takes several minutes"
    print_status(format_rows(rows))
    if previous := last_signed(directory, member.name, run):
        print_status(format_changes(run, previous))
    print_new_warnings(run, previous)
    if heavy := [
        f"{member.name} has {member.power}" for member in run.members if member.power != 1
    ]:
        print_status(f"warning: votes are weighted: {', '.join(heavy)}")
