"""``torchbft void``: vote to discard a round whose result the members disagree on."""

from __future__ import annotations

import time
from typing import Annotated

import typer

from torchbft.cli.membership_view import load_membership
from torchbft.cli.options import Json, MemberName, RunFile
from torchbft.cli.output import ExitCode, print_result
from torchbft.node import admin
from torchbft.primitives.console import print_status
from torchbft.primitives.runspec import load_run
from torchbft.signing.member_files import DEFAULT_RUN_FILE, check_node_running, find_member

PICKUP_SECONDS = 5.0
"""Time for the node to read the request. A running node does so at once, a starting one never."""


def void(
    run_file: RunFile = DEFAULT_RUN_FILE,
    reason: Annotated[
        str,
        typer.Option(help="Reason to record in the vote and in the traces.", show_default=False),
    ] = "requested by the operator",
    name: MemberName = "",
    as_json: Json = False,
) -> None:
    """Vote to discard a round whose result members disagree on.

    A run halts if no quorum of validators signs the same model root in time. If a quorum votes
    to void the round before then, the model is rolled back to the previous round and the run
    continues. A single vote changes nothing.

    Example: torchbft void run.toml --reason "different library versions"
    """
    me, directory = find_member(run_file, name)
    check_node_running(directory)
    if why := load_membership(load_run(run_file), directory).vote_error(me):
        print_status(f"warning: {why}, so this vote has no effect")
    admin.request_void(directory, reason)
    deadline = time.monotonic() + PICKUP_SECONDS
    while admin.has_void_request(directory) and time.monotonic() < deadline:
        time.sleep(0.05)
    delivered = not admin.has_void_request(directory)
    admin.cancel_void_request(directory)
    text = "vote requested" if delivered else "no response: the node may be starting; try again"
    print_result({"name": me, "asked": delivered}, as_json=as_json, text=text)
    if not delivered:
        raise typer.Exit(ExitCode.CHECK_FAILED)
    print_status("note: only a round that awaits its signed root can be voided; see node.log")
