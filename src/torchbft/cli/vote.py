"""``torchbft vote``: be for a change of the members while the run goes on."""

from __future__ import annotations

import os
from contextlib import suppress
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import msgspec
import tomli_w
import typer

from torchbft.cli.init import own_keys, write_whole
from torchbft.cli.output import Json, emit, print_status
from torchbft.cli.request import MAX_REQUEST_BYTES, parse_request
from torchbft.node import admin as wish
from torchbft.primitives import wire
from torchbft.primitives.errors import ConfigError, DecodeError
from torchbft.primitives.keys import SigningKey
from torchbft.primitives.runspec import (
    VOTED_DOMAIN,
    Hex32,
    Hex64,
    RunSpec,
    load_run,
    voted_body,
)
from torchbft.primitives.toml import decode_toml
from torchbft.protocols.round.changes import (
    Admit,
    Change,
    Remove,
    Rotate,
    describe_change,
    is_certified,
)
from torchbft.report.run_view import read_status
from torchbft.storage import keystore as entries
from torchbft.storage.lock import lock_holder


class Action(StrEnum):
    ADMIT = "admit"
    REMOVE = "remove"
    ROTATE = "rotate"


class NewKey(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A member's next voting key, certified by its identity for this run; holds no secret."""

    run: str
    run_id: Hex32
    name: wire.Name
    voting: Hex32
    certificate: Hex64


def vote(
    run_file: Annotated[Path, typer.Argument(metavar="RUN.TOML")],
    action: Annotated[Action, typer.Argument(metavar="admit|remove|rotate")],
    what: Annotated[
        str,
        typer.Argument(
            metavar="WHAT",
            help="admit: a request file. remove: a name. rotate: a key file, or the own name.",
        ),
    ],
    withdraw: Annotated[
        bool, typer.Option("--withdraw", help="Be for it no longer, unless it has passed.")
    ] = False,
    name: Annotated[str, typer.Option(help="Which member votes, if there are several.")] = "",
    as_json: Json = False,
) -> None:
    """Vote for a member to come, to go, or to get a new voting key, while the run goes on.

    A change passes once members with a quorum of the votes are for it, and is made when the round
    ends; nobody changes a file for it. This member's node votes in each round until then, now or
    when it starts. Rotating the own key makes one, and writes the file for the others to vote for.

    Example: torchbft vote run.toml admit clinic-e.request.toml
    """
    run, (me, keys) = load_run(run_file), own_keys(run_file, name)
    folder = run_file.parent / "peers" / me
    change = _change(run, run_file, action, what, me, keys.identity)
    if withdraw:
        done = entries.remove_proposal(folder, change)
        text = "withdrawn" if done else "this member was not for it"
    else:
        entries.save_proposal(folder, change)
        done, text = True, f"for: {describe_change(change)}"
    pid = lock_holder(folder)
    if pid is not None:
        with suppress(ProcessLookupError):
            os.kill(pid, wish.ADMIN_SIGNAL)
    else:
        print_status(f"no node of {me} runs here; it votes when it starts")
    needed = _needed(run, folder)
    print_status(
        f"{needed} votes are needed: torchbft status counts them and names whose are missing"
    )
    told = {
        "name": me,
        "change": describe_change(change),
        "withdrawn": withdraw and done,
        "needed": needed,
        "node": pid is not None,
    }
    emit(told, as_json=as_json, text=text)


def _needed(run: RunSpec, folder: Path) -> int:
    """Votes that a change needs: as this member's node last read the ledger, else the run file."""
    status = read_status(folder / "status.json")
    return (status.quorum if status else 0) or run.validator_faults.quorum


def _change(
    run: RunSpec, run_file: Path, action: Action, what: str, me: str, identity: SigningKey
) -> Change:
    if action is Action.REMOVE:
        return Remove(_name(what))
    if action is Action.ADMIT:
        return _admission(run, Path(what))
    if what != me:
        return _rotation(run, Path(what))
    folder, path = run_file.parent / "peers" / me, run_file.parent / f"{me}.key.toml"
    waiting = [
        one for one in entries.load_proposals(folder) if isinstance(one, Rotate) and one.name == me
    ]
    if waiting:
        return waiting[0]
    key = entries.create_rotated_key(folder)
    certificate = identity.sign(VOTED_DOMAIN, voted_body(run.run_id, me, key.public))
    new = NewKey(
        run=run.name,
        run_id=run.run_id.hex(),
        name=me,
        voting=key.public.hex(),
        certificate=certificate.hex(),
    )
    write_whole(path, tomli_w.dumps(msgspec.to_builtins(new)))
    print_status(f"wrote {path}; the others run: torchbft vote run.toml rotate {path.name}")
    return Rotate(me, key.public, certificate)


def _name(text: str) -> str:
    try:
        return msgspec.convert(text, wire.Name)
    except msgspec.ValidationError:
        raise ConfigError(f"{text!r} is no member's name") from None


def _admission(run: RunSpec, path: Path) -> Admit:
    request = parse_request(_text(path), str(path))
    request.check(run, str(path))
    member = request.member
    if run.ledger.kind == "cometbft" and not member.ledger_id:
        raise ConfigError(
            f"{member.name!r} has no ledger_id, which CometBFT needs",
            where=str(path),
            hint="let the member make its entry anew: torchbft init, then torchbft request",
        )
    change = Admit(
        member.name,
        bytes.fromhex(member.identity),
        bytes.fromhex(member.voting),
        bytes.fromhex(request.admission),
        member.host,
        member.port,
        member.power,
        member.contributor,
        member.validator,
        member.ledger_id,
        member.ledger_port,
    )
    try:
        wire.decode(wire.encode(change), Admit)
    except DecodeError as error:
        raise ConfigError(
            f"is no request that can be voted for: {error}", where=str(path)
        ) from None
    if not is_certified(run.run_id, change.identity, change):
        raise ConfigError(
            f"{member.name!r} made it from another version of the run file",
            where=str(path),
            hint="send it the members' signed run file, and let it make a request from that",
        )
    return change


def _rotation(run: RunSpec, path: Path) -> Rotate:
    try:
        new = decode_toml(_text(path), NewKey)
    except DecodeError as error:
        raise ConfigError(
            f"is no new key: {error}",
            where=str(path),
            hint="the member makes one: torchbft vote run.toml rotate NAME",
        ) from None
    if new.run_id != run.run_id.hex():
        raise ConfigError(f"is a key for another run ({new.run!r})", where=str(path))
    return Rotate(new.name, bytes.fromhex(new.voting), bytes.fromhex(new.certificate))


def _text(path: Path) -> str:
    """The text of a file that somebody sent."""
    try:
        with path.open("rb") as file:
            data = file.read(MAX_REQUEST_BYTES + 1)
        if len(data) > MAX_REQUEST_BYTES:
            raise ConfigError("is too large", where=str(path))
        return data.decode()
    except (OSError, UnicodeDecodeError) as error:
        reason = getattr(error, "strerror", None) or "it is not text"
        raise ConfigError(f"cannot be read ({reason})", where=str(path)) from None
