"""``torchbft admit``: add members to a run file, sign it, and merge other members' signatures."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import msgspec
import typer

from torchbft.cli.init import check_rule_and_codec
from torchbft.cli.member_files import find_member, read_untrusted, write_atomic
from torchbft.cli.options import DEFAULT_RULE, DEFAULT_RUN_FILE, Json, MemberName, RunFile
from torchbft.cli.output import print_result, print_status
from torchbft.cli.request import MAX_REQUEST_BYTES, JoinRequest, parse_request
from torchbft.node.launch import PeerKeys
from torchbft.primitives.errors import ConfigError, DecodeError
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.runspec import (
    MAX_RUN_FILE_BYTES,
    Member,
    RunSpec,
    dump_run,
    load_run,
    parse_run,
)
from torchbft.primitives.toml import decode_toml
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
) -> None:
    """Add members to a run file and sign it.

    A run can start once n - f of its members have signed the same run file. Adding a member
    invalidates all earlier signatures. Without a FILE, this command only signs. If a FILE is
    another member's signed copy of the run file, its signatures are merged in, so members can sign
    in parallel. To add a member after the run has started, use torchbft members.

    Example: torchbft admit run.toml clinic-c.request.toml
    """
    run, (me, directory) = load_run(run_file), find_member(run_file, name)
    keys = PeerKeys.load(directory)
    requests, copies = _read_files(files or [])
    has_checkpoints = any((directory / "checkpoints").glob("round-*"))
    if requests and has_checkpoints and belongs_to_run(directory, run.run_id):
        raise ConfigError(
            "the run has already started, and changing the run file would create a new run",
            code="run-already-started",
            where=str(run_file),
            hint=f"each member votes instead: torchbft members {run_file} admit {requests[0][0]}",
        )
    for where, request in requests:
        request.check(run, where)
        run = with_member(run, request.member, where)
    keys.check(run, me)
    run.check()
    check_rule_and_codec(run.aggregation.rule, run.aggregation.codec)
    for where, copy in copies:
        run = _merge_signatures(run, copy, where)
    run = run.signed(me, keys.identity)
    write_atomic(run_file, dump_run(run))
    _print_outcome(run, as_json=as_json)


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
    try:
        return "members" in decode_toml(text, dict)
    except DecodeError:
        return False


def with_member(run: RunSpec, member: Member, where: str) -> RunSpec:
    """Return ``run`` with a member added or updated, and without signatures if that changed it.

    An existing member keeps its voting power.

    Raises:
        ConfigError: The name belongs to a different identity key. The error names ``where``.
    """
    members = {old.name: old for old in run.members}
    if (old := members.get(member.name)) is not None:
        if old.identity != member.identity:
            raise ConfigError(
                f"the name {member.name!r} already belongs to a different key",
                code="name-taken",
                where=where,
                hint="ask the new member to choose another name: torchbft init --name NAME",
            )
        member = msgspec.structs.replace(member, power=old.power)
    others = (old for old in run.members if old.name != member.name)
    roster = tuple(sorted((*others, member), key=lambda each: each.name))
    if roster == run.members:
        return run
    return msgspec.structs.replace(run, members=roster, signatures=())


def _merge_signatures(run: RunSpec, copy: RunSpec, where: str) -> RunSpec:
    if copy.run_id != run.run_id:
        raise ConfigError(
            f"this copy has run id {copy.run_id.hex()[:16]}…, expected {run.run_id.hex()[:16]}…",
            code="wrong-run",
            where=where,
            hint="only signatures of identical run files can be merged; admit all requests into"
            " one file, then have every member sign that file",
        )
    valid = set(copy.countersigned_by())
    merged = {item.member: item for item in run.signatures}
    merged |= {item.member: item for item in copy.signatures if item.member in valid}
    return msgspec.structs.replace(run, signatures=tuple(merged[name] for name in sorted(merged)))


def _print_outcome(run: RunSpec, *, as_json: bool) -> None:
    names = [member.name for member in run.members]
    needed, signers = FaultModel(len(names)).quorum, run.countersigned_by()
    progress = f"signed by {len(signers)} of {len(names)} members ({needed} needed)"
    if ready := len(signers) >= needed:
        print_status(f"{progress}: ready to run; send the file to all members")
    else:
        print_status(
            f"{progress}; missing: {', '.join(name for name in names if name not in signers)}\n"
            "hint: each member signs a copy with torchbft admit run.toml, in turn or in parallel;"
            " merge signed copies with torchbft admit run.toml COPY..."
        )
    _warn_if_rule_unusable(run)
    if run.ledger.kind == "embedded" and len({member.host for member in run.members}) > 1:
        print_status(
            "note: members are on different hosts but use the embedded engine. Between"
            ' organizations, set kind = "cometbft" under [ledger] and sign again; see'
            " docs/guides/cometbft.md"
        )
    run_id = run.run_id.hex()
    data = {"run_id": run_id, "members": names, "signed_by": signers, "needed": needed}
    print_result(data | {"ready": ready}, as_json=as_json, text=run_id)


def _warn_if_rule_unusable(run: RunSpec) -> None:
    """Warn if the rule needs more members. This is not an error, as more may be admitted."""
    if run.aggregation.rule == DEFAULT_RULE:
        return  # works for any number of members, so there is no need to load torch
    from torchbft.tensors.pipeline import UpdatePipeline

    try:
        UpdatePipeline.from_run(run)
    except ConfigError as error:
        print_status(f"note: the run cannot start with these members: {error}; {error.hint}")
