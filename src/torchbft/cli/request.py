"""``torchbft request``: write a signed request to join a run."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from torchbft.cli.options import Json, MemberName, RunFile
from torchbft.cli.output import print_result
from torchbft.node.invitations.request import (
    MAX_REQUEST_BYTES,
    JoinRequest,
    parse_request,
    sign_request,
)
from torchbft.primitives.console import print_status
from torchbft.primitives.errors import ConfigError, DecodeError
from torchbft.primitives.printable import shell_path
from torchbft.primitives.runspec import Member, RunSpec, load_run
from torchbft.primitives.toml import decode_toml, read_text
from torchbft.runfile.runnable import stake_seat_hint
from torchbft.signing.member_files import (
    DEFAULT_RUN_FILE,
    find_member,
    read_untrusted,
    to_toml,
    write_atomic,
)
from torchbft.storage.keystore import create_rotated_key, save_contact
from torchbft.storage.peer_keys import PeerKeys


def request(
    run_file: RunFile = DEFAULT_RUN_FILE,
    name: MemberName = "",
    new_key: Annotated[
        bool,
        typer.Option("--new-key", help="Generate a new voting key, to rejoin after being removed."),
    ] = False,
    out: Annotated[
        Path | None,
        typer.Option(help="File to write, or - for stdout. Default: NAME.request.toml."),
    ] = None,
    as_json: Json = False,
    contact: Annotated[
        list[Path] | None,
        typer.Option(
            help="A current member's request file, to join through if all members of the run file"
            " have left. Repeatable."
        ),
    ] = None,
) -> None:
    """Write this member's signed request to join a run.

    The file contains no secrets. Before the run starts, send it to one member, who adds it with
    torchbft admit. During a run, send it to all members, who vote on it with torchbft members.

    Example: torchbft request run.toml --name clinic-c
    """
    run, (me, directory) = load_run(run_file), find_member(run_file, name)
    contacts = [_read_contact(run, file) for file in contact or ()]
    signed = _sign_request(run, directory, new_key=new_key)
    for member in contacts:
        save_contact(directory, member)
        print_status(f"the node of {me} will contact {member.name} when it next starts")
    if str(out) == "-":
        sys.stdout.write(to_toml(signed))
        return
    path = out or run_file.parent / f"{signed.member.name}.request.toml"
    write_atomic(path, to_toml(signed))
    run_name, name = shell_path(run_file.name), shell_path(path.name)
    print_status(
        f"wrote {path}, the request of {me} to join {run.name!r}\n"
        f"before the run starts, one member runs: torchbft admit {run_name} {name}\n"
        f"during the run, each member runs: torchbft members {run_name} admit {name}"
    )
    if hint := stake_seat_hint(run, run_name):
        print_status(f"note: {hint}")
    print_result({"request": str(path), "member": signed.member}, as_json=as_json, text=str(path))


def _read_contact(run: RunSpec, path: Path) -> Member:
    contact = parse_request(read_untrusted(path, MAX_REQUEST_BYTES), str(path))
    contact.check(run, str(path))
    return contact.member


def _sign_request(run: RunSpec, directory: Path, *, new_key: bool) -> JoinRequest:
    # Generate the key first: a removed member may have no voting key left to load.
    voting = create_rotated_key(directory).public.hex() if new_key else ""
    identity, path = PeerKeys.load(directory).identity, directory / "member.toml"
    try:
        member = decode_toml(read_text(path, MAX_REQUEST_BYTES), Member)
    except DecodeError as error:
        raise ConfigError(
            error.what,
            code="unreadable-file",
            where=str(path),
            hint=f"recreate it: torchbft init --name {directory.name} --host HOST --port PORT",
        ) from None
    member = msgspec.structs.replace(member, voting=voting or member.voting)
    return sign_request(run, member, identity)
