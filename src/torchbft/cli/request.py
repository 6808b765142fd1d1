"""``torchbft request``: a member's signed wish to be in a run."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import msgspec
import tomli_w
import typer

from torchbft.cli.init import own_keys, own_name, write_whole
from torchbft.cli.output import Json, emit, print_status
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
from torchbft.primitives.toml import decode_toml
from torchbft.storage.keystore import create_rotated_key

REQUEST_DOMAIN = "run/request"
MAX_REQUEST_BYTES = 64 * 1024
"""One roster entry and a signature."""


class Request(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A roster entry, signed by its identity key for the run with this seed and no other.
    ``admission``: its certificate for the voting key, should the members vote for it while the run
    goes on; for the run file of now (``voted_body``)."""

    run: str
    seed: Hex32
    member: Member
    admission: Hex64
    signature: Hex64

    @property
    def body(self) -> bytes:
        entry = msgspec.to_builtins(self.member, order="sorted")
        return wire.encode((self.run, self.seed, entry, self.admission))

    def check(self, run: RunSpec, where: str) -> None:
        """Raise ConfigError unless it is for this run and signed by the key that it names."""
        if self.seed != run.seed:
            raise ConfigError(
                f"is a request for another run ({self.run!r}, seed {self.seed[:8]}…), not for"
                f" {run.name!r}, seed {run.seed[:8]}…",
                where=where,
                hint="send the member your run file, to put in the place of its own; then it runs:"
                " torchbft request run.toml",
            )
        identity = bytes.fromhex(self.member.identity)
        if not verify(identity, REQUEST_DOMAIN, self.body, bytes.fromhex(self.signature)):
            raise ConfigError(
                f"the signature of {self.member.name!r} does not fit",
                where=where,
                hint="it was edited on the way; ask the member for it again",
            )
        if self.member.power != 1:  # who signs a run file would hardly notice
            raise ConfigError(
                f"{self.member.name!r} asks for {self.member.power:,} votes, and a member has one",
                where=where,
                hint="ask it for a request with power = 1; to weigh votes, edit the run file before"
                " it is signed",
            )


def request(
    run_file: Annotated[Path, typer.Argument(metavar="RUN.TOML")] = Path("run.toml"),
    name: Annotated[str, typer.Option(help="Which member, if the folder has several.")] = "",
    new_key: Annotated[
        bool, typer.Option("--new-key", help="With a new voting key: to return once voted out.")
    ] = False,
    out: Annotated[
        Path | None, typer.Option(help="File to write; default NAME.request.toml.")
    ] = None,
    as_json: Json = False,
) -> None:
    """Write this member's signed request to be admitted to a run.

    Send the file to a member, who adds it with: torchbft admit. Once the run has begun, send it to
    all members, who vote: torchbft vote run.toml admit FILE. It holds no secret. With --out - it
    goes to stdout.

    Example: torchbft request run.toml --name clinic-c
    """
    run = load_run(run_file)
    made = signed_request(run, run_file, name, new_key=new_key)
    text = tomli_w.dumps(msgspec.to_builtins(made))
    if str(out) == "-":
        sys.stdout.write(text)
        return
    path = out or run_file.parent / f"{made.member.name}.request.toml"
    write_whole(path, text)
    file, asked = run_file.name, path.name
    print_status(
        f"wrote {path} for {run.name!r}; a member takes it in: torchbft admit {file} {asked}"
    )
    print_status(f"once the run has begun, all members vote: torchbft vote {file} admit {asked}")
    emit({"request": str(path), "member": made.member}, as_json=as_json, text=str(path))


def signed_request(
    run: RunSpec, run_file: Path, name: str = "", *, new_key: bool = False
) -> Request:
    """The request of the member whose keys are beside the run file. ``new_key``: makes another
    voting key for it; the first may be erased."""
    folder = run_file.parent / "peers" / own_name(run_file, name)
    new = create_rotated_key(folder).public.hex() if new_key else ""
    (me, keys), path = own_keys(run_file, name), folder / "member.toml"
    try:
        member = decode_toml(path.read_text(), Member)
    except (OSError, UnicodeDecodeError, DecodeError) as error:
        raise ConfigError(
            f"cannot be read ({error})",
            where=str(path),
            hint=f"write it again: torchbft init --name {me} --host HOST --port PORT",
        ) from None
    member = msgspec.structs.replace(member, voting=new or member.voting)
    body = voted_body(run.run_id, member.name, bytes.fromhex(member.voting))
    admission = keys.identity.sign(VOTED_DOMAIN, body).hex()
    bare = Request(
        run=run.name, seed=run.seed, member=member, admission=admission, signature="0" * 128
    )
    signature = keys.identity.sign(REQUEST_DOMAIN, bare.body).hex()
    return msgspec.structs.replace(bare, signature=signature)


def parse_request(text: str, where: str) -> Request:
    """A request from TOML text. Raises ConfigError naming what is wrong."""
    try:
        return decode_toml(text, Request)
    except DecodeError as error:
        raise ConfigError(
            f"is no request: {error}", where=where, hint="make one: torchbft request run.toml"
        ) from None
