"""``torchbft leave``: stop this member's node cleanly."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

import typer

from torchbft.cli.membership_view import load_membership
from torchbft.cli.options import Json, MemberName, RunFile
from torchbft.cli.output import ExitCode, print_result
from torchbft.cli.stake import submit_order
from torchbft.features.credit.storage import end_order
from torchbft.primitives.console import print_status, report_if_slow
from torchbft.primitives.errors import ConfigError, TorchbftError
from torchbft.primitives.runspec import load_run
from torchbft.primitives.signals import sigterm_interrupts
from torchbft.signing.member_files import DEFAULT_RUN_FILE, check_node_running, find_member
from torchbft.storage.lock import (
    LOCK_NAME,
    MARKER_NAME,
    StartMarker,
    is_in_use,
    stop_distant_holder,
    stop_lock_holder,
    visible_holder,
)

AUDIT_SECONDS = 60.0


def leave(
    run_file: RunFile = DEFAULT_RUN_FILE,
    name: MemberName = "",
    as_json: Json = False,
    keep_seat: Annotated[
        bool, typer.Option("--keep-seat", help="As a guest, only stop the node.")
    ] = False,
) -> None:
    """Stop this member's node, even if it is still starting.

    The member stays in the run and resumes from its saved state when it joins again. The other
    members continue as long as they have a quorum. Exits with 1 if the node does not stop.

    A guest of a public run first gives up its seat, and can apply again with the token.

    Example: torchbft leave run.toml
    """
    me, directory = find_member(run_file, name)
    if not is_in_use(directory, MARKER_NAME):
        check_node_running(directory)
    holder = _holder(directory)
    has_left = not keep_seat and _give_up_seat(run_file, directory)
    stopped = True
    if holder is None:
        print_status(f"stopping the node of {me}, which runs on another host or in a container…")
        stopped = stop_distant_holder(directory, LOCK_NAME, MARKER_NAME)
    while holder is not None and stopped:  # a starting member may have just spawned its node
        print_status(f"stopping the node of {me} (process {holder[0]})…")
        stopped = stop_lock_holder(directory, *holder)
        holder = _holder(directory, ignored=holder[0])
    text = "stopped" if stopped else "still running"
    print_result(
        {"name": me, "stopped": stopped, "gave_up_seat": has_left}, as_json=as_json, text=text
    )
    if not stopped:
        raise typer.Exit(ExitCode.CHECK_FAILED)


def _give_up_seat(run_file: Path, directory: Path) -> bool:
    """As a guest, ask the ledger to end the seat. Return whether it has agreed."""
    if not (directory / "status.json").exists() or not is_in_use(directory):
        return False
    try:
        run = load_run(run_file)
    except TorchbftError:  # the node must stop even so
        return False
    membership = load_membership(run, directory)
    if directory.name not in membership.guests or membership.is_finished:
        return False
    try:
        if not submit_order(directory, 0):
            end_order(directory, 0, "withdrawn")  # or the next start would give up the seat
            return False
    except ConfigError as error:
        print_status(f"warning: the seat was not given up: {error.what}")
        return False
    deadline = time.monotonic() + AUDIT_SECONDS
    with report_if_slow(f"waiting up to {AUDIT_SECONDS:.0f} s for the round and the last audits"):
        while is_in_use(directory) and directory.name in load_membership(run, directory).members:
            if time.monotonic() > deadline:
                print_status("warning: an audit may stay unanswered; to answer it, join again")
                break
            time.sleep(0.2)
    print_status(f"{directory.name} has given up its seat; to return, run torchbft join TOKEN")
    return True


def _holder(directory: Path, ignored: int = 0) -> tuple[int, str] | None:
    """Return the process that runs or is starting the member's node, and the lock that it holds."""
    for name in (LOCK_NAME, MARKER_NAME):
        if (pid := visible_holder(directory, name)) is not None and pid != ignored:
            return pid, name
    return None


@contextmanager
def interruptible_start(directory: Path) -> Iterator[None]:
    """Let ``torchbft leave`` interrupt the block, as Ctrl-C would."""
    with sigterm_interrupts(), StartMarker(directory) as marker:
        marker.record(os.getpid())
        yield
