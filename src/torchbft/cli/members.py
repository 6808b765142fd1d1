"""``torchbft members``: vote for a membership change during a run."""

from __future__ import annotations

import os
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from torchbft.cli.membership_view import MembershipView, load_membership
from torchbft.cli.options import Json, MemberName, RunFile
from torchbft.cli.output import print_result
from torchbft.cli.own_entry import AddressOptions, create_successor, move
from torchbft.node import admin
from torchbft.node.invitations.candidates import find_candidate, is_candidate_name
from torchbft.node.invitations.request import MAX_REQUEST_BYTES, parse_request
from torchbft.node.telemetry.status import read_status
from torchbft.primitives import wire
from torchbft.primitives.console import print_status
from torchbft.primitives.errors import ConfigError, DecodeError
from torchbft.primitives.formats import Format
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import VOTED_DOMAIN, Hex32, Hex64, RunSpec, load_run, voted_body
from torchbft.primitives.toml import decode_toml
from torchbft.protocols.round.ledger.changes import (
    Admit,
    Change,
    Remove,
    Replace,
    Rotate,
    describe_change,
)
from torchbft.runfile.runnable import check_changeable
from torchbft.signing.member_files import find_member, read_untrusted, to_toml, write_atomic
from torchbft.storage import keystore
from torchbft.storage.peer_keys import PeerKeys


class MembershipAction(StrEnum):
    """The kinds of membership change."""

    ADMIT = "admit"
    REMOVE = "remove"
    ROTATE = "rotate"
    MOVE = "move"
    REPLACE = "replace"


class KeyFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """``NAME.key.toml``: a member's next public voting key, certified by its identity key."""

    run: str
    run_id: Hex32
    name: wire.Name
    voting: Hex32
    certificate: Hex64


def members(
    run_file: RunFile,
    action: Annotated[
        MembershipAction,
        typer.Argument(metavar="admit|remove|rotate|move|replace", help="The change."),
    ],
    target: Annotated[
        str,
        typer.Argument(
            metavar="TARGET",
            help="For admit, the name of a newcomer that used a token, or a request file. For"
            " remove, a member's name. For rotate, another member's key file, or your own name to"
            " generate a new key. For move, your own name. For replace, a successor's request file,"
            " or on the successor's machine the lost member's name.",
        ),
    ],
    withdraw: Annotated[
        bool, typer.Option("--withdraw", help="Withdraw the vote, unless the change has passed.")
    ] = False,
    name: MemberName = "",
    as_json: Json = False,
    host: Annotated[
        str | None, typer.Option(help="For move and replace: the new address that others dial.")
    ] = None,
    port: Annotated[
        int | None, typer.Option(help="For move and replace: the new port.", min=1, max=65_535)
    ] = None,
    ledger_port: Annotated[
        int | None,
        typer.Option(help="The same for CometBFT's port; 0 means --port + 1.", min=0, max=65_535),
    ] = None,
) -> None:
    """Add, remove, move or replace a member, or rotate a key.

    This changes the membership during a run, without modifying the run file. Once a quorum has
    voted for a change, it takes effect at the end of the round. This member's node repeats the vote
    every round until then; if the node is not running, it votes when it starts. Rotating your own
    key generates a new key and writes NAME.key.toml for the other members to vote on.

    A move takes no votes: your node announces its new address when it next starts. If a member's
    machine or keys are lost, replace NAME creates new keys and writes NAME.request.toml. Once a
    quorum has voted for that file, the new keys take the member's place.

    Example: torchbft members run.toml admit clinic-e.request.toml
    """
    run, address = load_run(run_file), AddressOptions(host, port, ledger_port)
    _check_action(run, action)
    is_name = is_candidate_name(target) and not Path(target).is_file()
    is_own = action is MembershipAction.MOVE or (action is MembershipAction.REPLACE and is_name)
    if is_own and (withdraw or name not in ("", target)):
        what = f"{action} {target} acts as {target} and is not a vote, so it takes no"
        hint = "omit the option; a vote for a replacement names the successor's request file"
        raise ConfigError(
            f"{what} --withdraw or other --name", code="conflicting-options", hint=hint
        )
    if is_own:
        run.check_signed()  # an entry is saved for one run id
        change_entry = move if action is MembershipAction.MOVE else create_successor
        return change_entry(run, run_file, target, address, as_json)
    if address != AddressOptions():
        what, hint = "a vote takes no address", "omit --host, --port and --ledger-port"
        raise ConfigError(what, code="conflicting-options", hint=hint)
    return _vote(run, run_file, name, action, target, withdraw=withdraw, as_json=as_json)


def _check_action(run: RunSpec, action: MembershipAction) -> None:
    """Raise ConfigError if the run's ledger would never accept this kind of change."""
    check_changeable(run)
    needs = {"move": Format.has_moves, "replace": Format.has_replacements}.get(action)
    hint = "admit the member under a new name, and then remove the old one"
    if not run.format.has(needs):
        what = f"{action} needs a run of version 4, and this one has version {run.version}"
        raise ConfigError(what, code="needs-version-4", hint=hint)
    if action is MembershipAction.REPLACE and run.stake:
        what = "stake belongs to an identity key, so a run with stake cannot replace a member"
        raise ConfigError(what, code="not-replaceable", hint=hint)


def _vote(
    run: RunSpec,
    run_file: Path,
    name: str,
    action: MembershipAction,
    target: str,
    *,
    withdraw: bool,
    as_json: bool,
) -> None:
    me, directory = find_member(run_file, name)
    identity = PeerKeys.load(directory).identity
    change: Change
    if action is MembershipAction.REMOVE:
        change = _removal(target)
    elif action is MembershipAction.ADMIT:
        change = _admission(run, directory, target)
    elif action is MembershipAction.REPLACE:
        change = Replace(_requested(run, target))
    elif target == me:
        change = _own_rotation(run, directory, identity, run_file.parent / f"{me}.key.toml")
    else:
        change = _rotation(run, target)
    withdrawn = withdraw and keystore.remove_proposal(directory, change)
    if withdraw:
        text = "vote withdrawn" if withdrawn else "no such vote to withdraw"
    else:
        keystore.save_proposal(directory, change)
        text = f"voted for: {describe_change(change)}"
        if reason := _vote_error(load_membership(run, directory), me, change):
            print_status(f"warning: {reason}, so this vote has no effect now")
            text = f"saved, but not counted: {describe_change(change)}"
    is_running = admin.wake_node(directory)
    if not is_running:
        print_status(f"the node of {me} is not running; it reads its votes when it starts")
    # Earlier changes may have moved the quorum, so prefer the node's view over the run file.
    status = read_status(directory / "status.json")
    needed = (status.quorum if status else 0) or run.validator_faults.quorum
    counts = (
        c.votes for c in (status.votes if status else ()) if c.change == describe_change(change)
    )
    before = f", and the ledger had {votes} before this" if (votes := next(counts, 0)) else ""
    print_status(f"{needed} votes are needed{before}; torchbft status shows which are missing")
    data = {
        "name": me,
        "change": describe_change(change),
        "withdrawn": withdrawn,
        "needed": needed,
        "node": is_running,
    }
    print_result(data, as_json=as_json, text=text)


def _vote_error(membership: MembershipView, me: str, change: Change) -> str | None:
    """Return why a vote has no effect now, or None. The node keeps it, in case that changes."""
    is_admission = isinstance(change, Admit)
    if is_admission == (change.name in membership.members):
        return f"{change.name} is {'already' if is_admission else 'not'} a member"
    return membership.vote_error(me)


def _removal(name: str) -> Remove:
    try:
        return Remove(msgspec.convert(name, wire.Name))
    except msgspec.ValidationError:
        raise ConfigError(
            f"{name!r} is not a valid member name", code="invalid-peer-name"
        ) from None


def _admission(run: RunSpec, directory: Path, target: str) -> Admit:
    if is_candidate_name(target) and not os.path.lexists(target):
        return find_candidate(directory, target)
    return _requested(run, target)


def _requested(run: RunSpec, path: str) -> Admit:
    request = parse_request(read_untrusted(Path(path), MAX_REQUEST_BYTES), path)
    return request.to_change(run, path)


def _own_rotation(run: RunSpec, directory: Path, identity: SigningKey, out: Path) -> Rotate:
    """Return this member's pending rotation, or generate a key and write its file to ``out``."""
    me = directory.name
    for change in keystore.load_proposals(directory):
        if isinstance(change, Rotate) and change.name == me:
            return change
    public = keystore.create_rotated_key(directory).public
    certificate = identity.sign(VOTED_DOMAIN, voted_body(run.run_id, me, public))
    key_file = KeyFile(
        run=run.name,
        run_id=run.run_id.hex(),
        name=me,
        voting=public.hex(),
        certificate=certificate.hex(),
    )
    write_atomic(out, to_toml(key_file))
    print_status(f"wrote {out}; other members run: torchbft members run.toml rotate {out.name}")
    return Rotate(me, public, certificate)


def _rotation(run: RunSpec, path: str) -> Rotate:
    try:
        key = decode_toml(read_untrusted(Path(path), MAX_REQUEST_BYTES), KeyFile)
    except DecodeError as error:
        raise ConfigError(
            f"not a valid key file: {error}",
            code="invalid-rotation-file",
            where=path,
            hint=error.hint or "the member creates one with: torchbft members run.toml rotate NAME",
        ) from None
    if key.run_id != run.run_id.hex():
        what = f"the key file is for a different run ({key.run!r})"
        raise ConfigError(what, code="wrong-run", where=path)
    return Rotate(key.name, bytes.fromhex(key.voting), bytes.fromhex(key.certificate))
