"""``torchbft status``: show the progress of a run."""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer

from torchbft.cli.options import Json, RunDirectory
from torchbft.cli.output import ExitCode, print_result
from torchbft.cli.verify import describe_failure
from torchbft.features.audit.view import audit_view
from torchbft.features.credit.view import accounts_view
from torchbft.features.gossip.view import describe_checks, gossip_view
from torchbft.features.screening.view import abstentions, screening_view
from torchbft.inference.serving_log import describe_summary, read_summary
from torchbft.node.invitations.records import describe_open_invitations
from torchbft.primitives.console import print_status
from torchbft.primitives.errors import TorchbftError
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.printable import printable
from torchbft.primitives.runspec import RunSpec, load_run
from torchbft.protocols.abstentions import describe_abstention
from torchbft.report.accusations import has_claim_of_proof, ledger_accusations, unverified_reports
from torchbft.report.consensus_stats import consensus_stats
from torchbft.report.contributions import contributions
from torchbft.report.health import health_of
from torchbft.report.metrics import latest_metrics
from torchbft.report.peer_view import PeerView
from torchbft.report.run_view import LEDGER, UNSIGNED, RunView, load_run_view
from torchbft.report.standings import describe_standings, standings_view
from torchbft.runfile.runnable import serve_command
from torchbft.storage.lock import is_in_use
from torchbft.verify.findings import Verdict


def status(
    run_dir: RunDirectory = Path(),
    watch: Annotated[bool, typer.Option("--watch", help="Refresh until the run ends.")] = False,
    as_json: Json = False,
    alive: Annotated[
        bool,
        typer.Option("--alive", help="Only check that a node is running, and exit with 1 if not."),
    ] = False,
) -> None:
    """Show the progress of a run and which members it waits for.

    Prints the current phase, the quorum, each member's loss and the outcome of each update. It only
    reads the run directory, so it is safe to use during a run. Exits with 3 if the run halted.

    All of that comes from unsigned traces. If one claims that there is evidence against a member,
    the ledger is verified (except with --watch), and accusations are taken only from there.

    In the directory of torchbft serve, it shows the operators, and who was excluded or outvoted.

    Example: torchbft status ./run --watch
    """
    if alive:
        _check_alive(run_dir, as_json=as_json)
        return
    from rich.console import Console

    from torchbft.report.terminal import UNSIGNED_NOTE, LiveView, render_status

    serving, run = read_summary(run_dir), _serving_run(run_dir)
    is_only_serving = serving and not any(run_dir.glob("peers/*/trace.jsonl"))
    has_no_run = not (run_dir / "peers").is_dir() and not (run_dir / "run.toml").is_file()
    # Beside a run file for training, --json also has that run's keys, on which programs rely.
    if run or (is_only_serving and (has_no_run or not as_json)):
        _print_server(run, serving, as_json=as_json)
        return
    if serving and not as_json:
        print_result(serving, as_json=False, text=describe_summary(serving))
    view = load_run_view(run_dir)
    now = time.time()
    if view.spec_problem:
        print_status(f"warning: {view.spec_problem}")
    statuses = {name: peer.status for name, peer in view.peers.items() if peer.status}
    uses = {name: status.time_use for name, status in statuses.items() if status.time_use}
    if as_json:
        data = status_data(view, now, _check_claims(view)) | {"abstaining": abstentions(view)}
        data["time_use"] = msgspec.to_builtins(uses)
        print_result(data | ({"serving": serving} if serving else {}), as_json=True)
    elif watch:
        print_status(f"note: progress is {UNSIGNED_NOTE}")
        live = LiveView(run_dir)
        view = live.run(lambda: live.view.end is not None)
    else:
        console, verdict = Console(), _check_claims(view)
        width, ascii_only = console.width, console.options.ascii_only
        console.print(
            render_status(view, now=now, width=width, ascii_only=ascii_only, verdict=verdict)
        )
        if audits := audit_view(view, verdict).summary:
            print_result(None, as_json=False, text=f"audits: {audits.describe()}")
        if checks := describe_checks(view):
            print_result(None, as_json=False, text=f"gossip: {checks}")
        if screening := screening_view(view, verdict):
            print_result(None, as_json=False, text=f"screening: {screening.describe()}")
        for name, cause in abstentions(view).items():
            print_result(None, as_json=False, text=printable(describe_abstention(name, cause)))
        if uses:
            name = min(uses)
            advice = uses[name].describe(has_ended=view.end is not None)
            print_result(None, as_json=False, text=printable(f"at {name}, {advice}"))
        for line in describe_standings(standings_view(view, verdict)):
            print_result(None, as_json=False, text=line)
        for line in () if view.end else describe_open_invitations(run_dir, now):
            print_result(None, as_json=False, text=f"invitation: {line}")
    if view.end and view.end.status == "halted":
        raise typer.Exit(ExitCode.HALTED)


def _check_alive(run_dir: Path, *, as_json: bool) -> None:
    """A health check. It reads no trace, so it stays quick in a long run."""
    names = [folder.name for folder in sorted(run_dir.glob("peers/*/")) if is_in_use(folder)]
    text = f"running: {', '.join(names)}" if names else "no node is running"
    print_result({"running": names}, as_json=as_json, text=text)
    if not names:
        raise typer.Exit(ExitCode.CHECK_FAILED)


def _serving_run(run_dir: Path) -> RunSpec | None:
    """Return the directory's run if it is for serving."""
    with suppress(TorchbftError):
        if (path := run_dir / "run.toml").is_file() and (run := load_run(path)).is_serving:
            return run
    return None


def _print_server(run: RunSpec | None, serving: dict[str, Any] | None, *, as_json: bool) -> None:
    data: dict[str, Any] = {"serving": serving}
    lines = []
    if run is not None:
        names, signers = [member.name for member in run.members], run.countersigned_by()
        f = FaultModel(len(names)).f
        data |= {"run_id": run.run_id.hex(), "members": names, "signed_by": signers, "f": f}
        lines.append(f"run {run.name!r} for serving, id {run.run_id.hex()[:16]}…")
        lines.append(f"operators: {', '.join(names)}; {len(signers)} signed, and {f} may cheat")
    if serving:
        lines.append(describe_summary(serving))
    else:
        lines.append("no server has logged here; only the operator that serves HTTP keeps a log")
        lines.append(f"to start this operator, unless it is running: {serve_command()}")
    print_result(data, as_json=as_json, text="\n".join(lines))


def _check_claims(view: RunView) -> Verdict | None:
    """Verify the ledger if a trace claims proof of a fault. Otherwise it is not worth the time."""
    statuses = {one.status for one in standings_view(view).values()}
    if statuses.isdisjoint(("convicted", "suspended")) and not has_claim_of_proof(view):
        return None
    print_status("a trace claims that there is evidence against a peer; verifying the ledger")
    from torchbft.verify.run import verify_ledger

    verdict = verify_ledger(view.run_dir)
    if not verdict.ok:
        print_status(f"warning: the ledger is {describe_failure(verdict)}")
    return verdict


def status_data(view: RunView, now: float, verdict: Verdict | None = None) -> dict[str, Any]:
    """Return the output of ``status --json`` at Unix time ``now``."""
    phase, waiting_for, deadline = view.current_phase()
    last_round = view.agreed(view.last_round)
    metrics = latest_metrics(view)
    health = health_of(view, verdict)
    standings, audits = standings_view(view, verdict), audit_view(view).summary
    # These replace each status file's own, so that no key shows what a single file claims.
    agreed = {"standings": standings, "accounts": accounts_view(view, verdict), "audits": audits}
    unsigned = {
        "health": health,
        "contributions": contributions(view, health),
        "phase": phase,
        "waiting_for": waiting_for,
        "seconds_left": None if deadline is None else max(0.0, deadline - now),
        "rounds": view.rounds_used(),
        "rounds_void": view.void_rounds,
        "total_rounds": view.total_rounds,
        "members": view.members_of(last_round),
        "threshold": view.threshold,
        "votes": view.votes,
        "seen": view.active_peers(now),
        "last_round": last_round,
        "ordering": consensus_stats(view, verdict),
        "unverified_reports": unverified_reports(view, verdict),
        "audits": audits,
        "screening": screening_view(view),
        "metrics": metrics and {**asdict(metrics), "summary": metrics.summary},
        "standings": standings,
        "end": view.end,
        "gossip": gossip_view(view),
        "run_file_problem": view.spec_problem,
        "peers": {name: _peer_data(view, peer, agreed) for name, peer in view.peers.items()},
    }
    return {
        **unsigned,
        "ledger_verified": verdict.ok if verdict else None,
        "accusations": ledger_accusations(verdict),
        "sources": {**dict.fromkeys(unsigned, UNSIGNED), "accusations": LEDGER},
    }


def _peer_data(view: RunView, peer: PeerView, agreed: dict[str, Any]) -> dict[str, Any]:
    latest = peer.last_evaluation
    roots = [ended.root for _, ended in sorted(peer.rounds.items()) if ended.root]
    return {
        "rounds": len(peer.rounds),
        "height": max(peer.blocks, default=0),
        "loss": latest.loss if latest else None,
        "reward": 0 - latest.loss if latest and view.has_rewards else None,
        "train_loss": peer.last_train_loss,
        "accuracy": latest.accuracy if latest else None,
        "root": roots[-1] if roots else "",
        "running": bool(peer.is_running),
        "last_seen": peer.last_at,
        "status": peer.status and msgspec.structs.replace(peer.status, **agreed),
    }
