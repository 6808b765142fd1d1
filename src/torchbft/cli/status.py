"""``torchbft status``: show the progress of a run."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Annotated, Any

import typer

from torchbft.cli.options import Json, RunDirectory
from torchbft.cli.output import ExitCode, print_result, print_status
from torchbft.report.consensus_stats import consensus_stats
from torchbft.report.run_view import PeerView, RunView, load_run_view


def status(
    run_dir: RunDirectory = Path(),
    watch: Annotated[bool, typer.Option("--watch", help="Refresh until the run ends.")] = False,
    as_json: Json = False,
) -> None:
    """Show the progress of a run and which peers it is waiting for.

    Prints the current phase, the quorum, each peer's loss and the outcome of each update. It only
    reads the run directory, so it is safe to use during a run. Exits with 3 if the run halted.

    Example: torchbft status ./run --watch
    """
    from rich.console import Console

    from torchbft.report.terminal import LiveView, render_status

    view = load_run_view(run_dir)
    if view.spec_problem:
        print_status(f"warning: {view.spec_problem}")
    if as_json:
        print_result(status_data(view, time.time()), as_json=True)
    elif watch:
        live = LiveView(run_dir)
        view = live.run(lambda: live.view.end is not None)
    else:
        console = Console()
        width, ascii_only = console.width, console.options.ascii_only
        console.print(render_status(view, now=time.time(), width=width, ascii_only=ascii_only))
    if view.end and view.end.status == "halted":
        raise typer.Exit(ExitCode.HALTED)


def status_data(view: RunView, now: float) -> dict[str, Any]:
    """Return the output of ``status --json`` at Unix time ``now``."""
    phase, waiting_for, deadline = view.current_phase()
    last_round = view.agreed(view.last_round)
    return {
        "phase": phase,
        "waiting_for": waiting_for,
        "seconds_left": None if deadline is None else max(0.0, deadline - now),
        "rounds": view.rounds_used(),
        "rounds_void": view.void_rounds,
        "total_rounds": view.total_rounds,
        "members": view.members_of(last_round),
        "votes": view.votes,
        "seen": view.active_peers(now),
        "last_round": last_round,
        "ordering": consensus_stats(view),
        "accusations": view.accusations(),
        "end": view.end,
        "run_file_problem": view.spec_problem,
        "peers": {name: _peer_data(peer) for name, peer in view.peers.items()},
    }


def _peer_data(peer: PeerView) -> dict[str, Any]:
    latest = peer.last_evaluation
    roots = [ended.root for _, ended in sorted(peer.rounds.items()) if ended.root]
    return {
        "rounds": len(peer.rounds),
        "height": max(peer.blocks, default=0),
        "loss": latest.loss if latest else None,
        "accuracy": latest.accuracy if latest else None,
        "root": roots[-1] if roots else "",
        "last_seen": peer.last_at,
        "status": peer.status,
    }
