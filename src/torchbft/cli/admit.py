"""``torchbft admit``: add members to a run file, sign it, and merge other members' signatures."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from torchbft.cli.options import Json, MemberName, RunFile
from torchbft.cli.output import print_result
from torchbft.node.invitations.request import MAX_REQUEST_BYTES, JoinRequest, parse_request
from torchbft.primitives.console import print_status
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.printable import shell_path
from torchbft.primitives.runspec import (
    MAX_RUN_FILE_BYTES,
    RunSpec,
    connection_id,
    parse_run,
    read_run_text,
)
from torchbft.primitives.toml import decode_toml
from torchbft.signing.changes import (
    changed_settings,
    format_changes,
    last_signed,
    print_new_warnings,
    record_signed,
    signed_settings,
)
from torchbft.signing.member_entry import with_member
from torchbft.signing.member_files import (
    DEFAULT_RUN_FILE,
    find_member,
    read_untrusted,
    write_atomic,
)
from torchbft.signing.plain_settings import format_rows, plain_settings
from torchbft.signing.summary import signing_summary
from torchbft.signing.task_pin import draft_error, refresh_pin
from torchbft.storage.checkpoints import recorded_rounds
from torchbft.storage.peer_keys import PeerKeys
from torchbft.storage.run_archive import belongs_to_run


def admit(
    run_file: RunFile = DEFAULT_RUN_FILE,
    files: Annotated[
        list[Path] | None,
        typer.Argument(
            metavar="[FILE]...", help="Request files, or copies of the run file signed by others."
        ),
    ] = None,
    name: MemberName = "",
    as_json: Json = False,
    task: Annotated[
        str,
        typer.Option(help="Your copy of the task, as file.py:Class, to check it or to pin it."),
    ] = "",
    repin: Annotated[
        bool,
        typer.Option(
            "--repin", help="Compute the digests of the task's source, data and model again."
        ),
    ] = False,
) -> None:
    """Add members to a run file and sign it.

    A run can start once n - f of its members have signed the same run file. Adding a member
    invalidates all earlier signatures. Without a FILE, this command only signs. If a FILE is
    another member's signed copy of the run file, its signatures are merged in, so members can sign
    in parallel. To add a member after the run has started, use torchbft members.

    Prints the settings that you sign and what changed since you last signed. A file that cannot be
    run is not signed. After a change of seed, the root of the initial model is computed again,
    which needs --task unless the task is built in. Comments and layout are kept.

    Example: torchbft admit run.toml clinic-c.request.toml
    """
    text = read_run_text(run_file)
    run = original = parse_run(text, where=str(run_file))
    me, directory = find_member(run_file, name)
    keys = PeerKeys.load(directory)
    requests, copies = _read_files(files or [])
    has_rounds = any(directory.glob("checkpoints/round-*")) or bool(recorded_rounds(directory))
    if requests and has_rounds and belongs_to_run(directory, run.run_id):
        raise ConfigError(
            "the run has already started, and changing the run file would create a new run",
            code="run-already-started",
            where=str(run_file),
            hint=f"each member votes instead: torchbft members {shell_path(run_file)} admit"
            f" {shell_path(requests[0][0])}",
        )
    for where, request in requests:
        request.check(run, where)
        run = with_member(run, request.member, where)
    check_own_entry(run, me, keys)
    previous = last_signed(directory, me, original)
    is_vouched = bool(original.countersigned_by())
    run = refresh_pin(run, task, previous, force=repin, is_vouched=is_vouched)
    if (unfinished := draft_error(run)) and run.members == original.members:
        raise unfinished
    run = _merge_signatures(run, copies)
    print_status(format_rows({"risks": signing_summary(run)["risks"]} | plain_settings(run)))
    print_status(format_changes(run, previous))
    print_new_warnings(run, previous)
    if has_rounds and not belongs_to_run(directory, run.run_id):
        _warn_of_new_start(run)
    if unfinished is None:
        run = run.signed(me, keys.identity)
    write_atomic(run_file, edited_text(text, run, str(run_file)))
    if unfinished is None:
        record_signed(directory, run)
    _print_outcome(run, previous, unfinished, as_json=as_json)


def _warn_of_new_start(run: RunSpec) -> None:
    """Warn a member that has trained another run that this one does not build on it."""
    if run.parent:
        print_status(
            f"warning: this run starts from round {run.parent.round} of its parent, and not from"
            " anything trained since. Only torchbft continue checks that start before it signs"
        )
    else:
        print_status(
            "warning: this is a new run, which starts from scratch and not from the model that this"
            " member has trained. To train on from that, restore the run file and use torchbft"
            " continue --rounds N"
        )


def check_own_entry(run: RunSpec, me: str, keys: PeerKeys) -> None:
    """Raise ConfigError unless the run file lists member ``me`` with these keys."""
    keys.check(run, me)
    expected, member = connection_id(keys.identity), run.member(me)
    if run.ledger.kind == "cometbft" and member.validator and member.ledger_id != expected:
        raise ConfigError(
            f"the ledger_id of {me!r} is {member.ledger_id!r}, which is not derived from its key",
            code="ledger-id",
            where="run file",
            hint=f'set ledger_id = "{expected}"',
        )


def edited_text(text: str, run: RunSpec, where: str) -> str:
    """Return the run file's text with the values of ``run``, after reading it back."""
    from torchbft.primitives.toml_edit import update_toml

    old = msgspec.to_builtins(decode_toml(text, RunSpec))
    edited = update_toml(text, old, msgspec.to_builtins(run))
    if len(edited.encode()) > MAX_RUN_FILE_BYTES:
        what = f"the signed file would be larger than the limit of {MAX_RUN_FILE_BYTES:,} bytes"
        raise ConfigError(what, code="oversized", where=where, hint="shorten its comments")
    with suppress(ConfigError):
        if parse_run(edited) == run:
            return edited
    raise ConfigError(
        "cannot update the file without changing its layout",
        code="unsupported-layout",
        where=where,
        hint="write each table under a [header] of its own, as torchbft init does",
    )


def _read_files(
    paths: list[Path],
) -> tuple[list[tuple[str, JoinRequest]], list[tuple[str, RunSpec]]]:
    """Return the requests and the run file copies among ``paths``, each with its path."""
    requests, copies = [], []
    for path in paths:
        text = read_untrusted(path, max(MAX_REQUEST_BYTES, MAX_RUN_FILE_BYTES))
        if _is_run_file(text):
            copies.append((str(path), parse_run(text, where=str(path))))
        else:
            requests.append((str(path), parse_request(text, str(path))))
    return requests, copies


def _is_run_file(text: str) -> bool:
    """Judge by any key that a request lacks, so that a damaged file gets the right error."""
    return re.search(r"(?m)^[ \t\[\"']*(members|signatures)\b", text) is not None


def _merge_signatures(run: RunSpec, copies: list[tuple[str, RunSpec]]) -> RunSpec:
    """Return ``run`` with the valid signatures of itself and its copies, and no others."""
    for where, copy in copies:
        if copy.run_id != run.run_id:
            keys = ", ".join(change.key for change in changed_settings(run, copy)[:8])
            raise ConfigError(
                f"this copy has run id {copy.run_id.hex()[:16]}…, expected"
                f" {run.run_id.hex()[:16]}…; it differs in {keys}",
                code="wrong-run",
                where=where,
                hint="only signatures of identical run files can be merged; admit all requests into"
                " one file, then have every member sign that file",
            )
    offered = {*run.signatures, *(item for _, copy in copies for item in copy.signatures)}
    valid = {
        item.member: item
        for item in offered
        if msgspec.structs.replace(run, signatures=(item,)).countersigned_by()
    }
    return msgspec.structs.replace(run, signatures=tuple(valid[name] for name in sorted(valid)))


def _print_outcome(
    run: RunSpec, previous: RunSpec | None, unfinished: ConfigError | None, *, as_json: bool
) -> None:
    names = [member.name for member in run.members]
    needed, signers = FaultModel(len(names)).quorum, run.countersigned_by()
    progress = f"signed by {len(signers)} of {len(names)} members ({needed} needed)"
    ready = unfinished is None and len(signers) >= needed
    if unfinished is not None:
        print_status(
            f"note: saved but not signed, because the run cannot start with these members:"
            f" {unfinished}\nhint: {unfinished.hint}"
        )
    elif ready:
        print_status(f"{progress}: ready to run; send the file to all members")
    else:
        print_status(
            f"{progress}; missing: {', '.join(name for name in names if name not in signers)}\n"
            "hint: each member signs a copy with torchbft admit run.toml, in turn or in parallel;"
            " merge signed copies with torchbft admit run.toml COPY..."
        )
    is_spread = len({member.host for member in run.members}) > 1
    if run.ledger.kind == "embedded" and is_spread and not run.is_serving:
        print_status(
            "note: members are on different hosts but use the embedded engine. Between"
            ' organizations, set kind = "cometbft" under [ledger] and sign again; see'
            " docs/guides/cometbft.md"
        )
    run_id = run.run_id.hex()
    data = {
        "run_id": run_id,
        "members": names,
        "signed_by": signers,
        "needed": needed,
        "ready": ready,
        "signed": unfinished is None,
        "settings": signed_settings(run),
        "previous_run_id": previous and previous.run_id.hex(),
        "changes": previous and changed_settings(previous, run),
    }
    print_result(data, as_json=as_json, text=run_id)
