"""``torchbft stop``: vote to finish the run early."""

from __future__ import annotations

import time
from typing import Annotated

import typer

from torchbft.cli.membership_view import load_membership
from torchbft.cli.options import Json, MemberName, RunFile
from torchbft.cli.output import print_result
from torchbft.cli.void import PICKUP_SECONDS
from torchbft.node import admin
from torchbft.primitives.console import print_status
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import load_run
from torchbft.runfile.runnable import check_trains
from torchbft.signing.member_files import DEFAULT_RUN_FILE, check_node_running, find_member
from torchbft.storage.keystore import member_entry


def stop(
    run_file: RunFile = DEFAULT_RUN_FILE,
    name: MemberName = "",
    as_json: Json = False,
    withdraw: Annotated[
        bool, typer.Option("--withdraw", help="Take back your vote, unless it has already passed.")
    ] = False,
) -> None:
    """Vote to finish the run early.

    The run ends once n - f contributors have voted, not counting the guests of a public run.
    The round in progress is dropped, and every member ends with the last agreed model. With
    screening, that model gets a trial first, unless f + 1 members repeat this command. Keep your
    script running until then. To stop only your own node, use torchbft leave.

    Example: torchbft stop run.toml
    """
    run = load_run(run_file)
    check_trains(run)
    me, directory = find_member(run_file, name)
    membership = load_membership(run, directory)
    if membership.is_finished:
        data = {"name": me, "voted": False, "needed": 0}
        print_result(data, as_json=as_json, text="the run has already finished")
        return
    if not run.format.has_stop_votes:
        what = f"a run of version {run.version} cannot be stopped by vote"
        hint = "each member runs torchbft leave; the last signed model can still be exported"
        raise ConfigError(what, where=str(run_file), hint=hint, code="stop-unsupported")
    if me not in membership.members or not member_entry(run, directory, me).contributor:
        what = f"{me} is not a contributor, and only contributors vote to stop"
        hint = "ask the members that train to run torchbft stop"
        raise ConfigError(what, where=str(run_file), hint=hint, code="stop-unsupported")
    if me in membership.guests:
        what = f"{me} is a guest, and guests do not vote to stop"
        hint = "to give up your own seat, run torchbft leave"
        raise ConfigError(what, where=str(run_file), hint=hint, code="stop-unsupported")
    if withdraw and (run.is_gossip or not run.format.withdraws_stop_votes):
        kind = "a gossip run" if run.is_gossip else f"a run of version {run.version}"
        what = f"a vote to stop {kind} cannot be withdrawn"
        hint = "if it passes, go on with torchbft continue"
        raise ConfigError(what, where=str(run_file), hint=hint, code="stop-unsupported")

    check_node_running(directory)
    admin.request_stop(directory, withdraw=withdraw)
    deadline = time.monotonic() + PICKUP_SECONDS
    while admin.has_stop_request(directory) and time.monotonic() < deadline:
        time.sleep(0.05)
    is_read = not admin.has_stop_request(directory)
    needed = membership.stop_quorum
    print_status(f"{needed} votes are needed to stop the run; torchbft status shows the count")
    text = "withdrew the vote, unless it has passed" if withdraw else "voted to stop the run"
    result = {"name": me, "voted": is_read and not withdraw, "needed": needed}
    text = text if is_read else "the node is starting, and will then do it"
    print_result(result, as_json=as_json, text=text)
