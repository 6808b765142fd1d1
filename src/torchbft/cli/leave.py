"""``torchbft leave``: stop this member's node cleanly."""

from __future__ import annotations

import typer

from torchbft.cli.member_files import find_member, running_node_pid
from torchbft.cli.options import DEFAULT_RUN_FILE, Json, MemberName, RunFile
from torchbft.cli.output import ExitCode, print_result, print_status
from torchbft.storage.lock import stop_lock_holder


def leave(
    run_file: RunFile = DEFAULT_RUN_FILE, name: MemberName = "", as_json: Json = False
) -> None:
    """Stop this member's running node.

    The member stays in the run and resumes from its saved state when it joins again. The other
    members continue as long as they have a quorum. Exits with 1 if the node does not stop.

    Example: torchbft leave run.toml
    """
    me, directory = find_member(run_file, name)
    pid = running_node_pid(directory)
    print_status(f"stopping the node of {me} (process {pid})…")
    stopped = stop_lock_holder(directory, pid)
    text = "stopped" if stopped else "still running"
    print_result({"name": me, "stopped": stopped}, as_json=as_json, text=text)
    if not stopped:
        raise typer.Exit(ExitCode.CHECK_FAILED)
