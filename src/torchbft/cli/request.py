"""``torchbft request``: write a signed request to join a run."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from torchbft.cli.member_files import find_member, read_untrusted, to_toml, write_atomic
from torchbft.cli.options import DEFAULT_RUN_FILE, Json, MemberName, RunFile
from torchbft.cli.output import print_result, print_status
from torchbft.node.launch import PeerKeys
from torchbft.primitives import wire
from torchbft.primitives.errors import ConfigError, DecodeError
from torchbft.primitives.keys import verify
from torchbft.primitives.runspec import (
    VOTED_DOMAIN,
    Hex32,
    Hex64,
    Member,
    RunSpec,
    load_run,
    voted_body,
)
from torchbft.primitives.toml import decode_toml, read_text, unicode_forms
from torchbft.storage.keystore import create_rotated_key, save_contact

REQUEST_DOMAIN = "run/request"
MAX_REQUEST_BYTES = 64 * 1024
"""Ample for one member entry and two signatures."""


class JoinRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """``NAME.request.toml``: a member entry, signed by that member for one run.

    Attributes:
        run: The run's name.
        seed: The run's seed. Unlike the run id, it stays the same while members are added.
        member: The entry to add to the run file.
        admission: Certificate of the voting key for the current run id (``voted_body``). It is
            used if the member is admitted by vote during the run.
        signature: The identity key's signature of ``body``.
    """

    run: str
    seed: Hex32
    member: Member
    admission: Hex64
    signature: Hex64

    @property
    def body(self) -> bytes:
        """The signed bytes."""
        entry = msgspec.to_builtins(self.member, order="sorted")
        return wire.encode((self.run, self.seed, entry, self.admission))

    def check(self, run: RunSpec, where: str) -> None:
        """Raise ConfigError unless this is a correctly signed request for one vote in ``run``."""
        if self.seed != run.seed:
            raise ConfigError(
                f"the request is for run {self.run!r} (seed {self.seed[:8]}…), not for"
                f" {run.name!r} (seed {run.seed[:8]}…)",
                code="wrong-run",
                where=where,
                hint="ask the member to replace their run file with yours and rerun torchbft"
                " request",
            )
        identity, signature = bytes.fromhex(self.member.identity), bytes.fromhex(self.signature)
        forms = (msgspec.structs.replace(self, run=title) for title in unicode_forms(self.run))
        if not any(verify(identity, REQUEST_DOMAIN, form.body, signature) for form in forms):
            raise ConfigError(
                f"invalid signature from {self.member.name!r}",
                code="bad-request-signature",
                where=where,
                hint="the request was modified after signing; ask the member to send it again",
            )
        if self.member.power != 1:  # easy to overlook when signing the run file
            raise ConfigError(
                f"{self.member.name!r} requests voting power {self.member.power:,}; it must be 1",
                code="invalid-request-power",
                where=where,
                hint="ask for a request with power = 1; to weight votes, edit the run file before"
                " it is signed",
            )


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
    print_status(
        f"wrote {path}, the request of {me} to join {run.name!r}\n"
        f"before the run starts, one member runs: torchbft admit {run_file.name} {path.name}\n"
        f"during the run, each member runs: torchbft members {run_file.name} admit {path.name}"
    )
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
    body = voted_body(run.run_id, member.name, bytes.fromhex(member.voting))
    admission = identity.sign(VOTED_DOMAIN, body).hex()
    unsigned = JoinRequest(
        run=run.name, seed=run.seed, member=member, admission=admission, signature="0" * 128
    )
    signature = identity.sign(REQUEST_DOMAIN, unsigned.body).hex()
    return msgspec.structs.replace(unsigned, signature=signature)


def parse_request(text: str, where: str) -> JoinRequest:
    """Parse a request file. Raises ConfigError, which names ``where``, if it is malformed."""
    try:
        return decode_toml(text, JoinRequest)
    except DecodeError as error:
        what = f"not a valid request: {error}"
        hint = error.hint or "create one with torchbft request run.toml"
        raise ConfigError(what, code="invalid-request", where=where, hint=hint) from None
