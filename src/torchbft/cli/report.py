"""``torchbft report``: write the HTML report of a run."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from torchbft.cli.options import Json, RunDirectory
from torchbft.cli.output import ExitCode, print_result
from torchbft.cli.verify import describe_failure, print_problems
from torchbft.features.audit.view import audit_view
from torchbft.features.credit.view import accounts_view
from torchbft.features.gossip.view import gossip_view
from torchbft.primitives.console import print_status
from torchbft.report.accusations import ledger_accusations, unverified_reports
from torchbft.report.compression import compression_stats
from torchbft.report.consensus_stats import consensus_stats
from torchbft.report.health import health_of
from torchbft.report.run_view import LEDGER, UNSIGNED, load_run_view
from torchbft.report.standings import standings_view


def report(
    run_dir: RunDirectory = Path(),
    out: Annotated[
        Path | None, typer.Option(help="File to write. Default: DIR/report.html.")
    ] = None,
    verify: Annotated[bool, typer.Option(help="Also verify the ledger offline.")] = True,
    as_json: Json = False,
) -> None:
    """Write a self-contained HTML report of a run.

    The report shows loss and accuracy, the outcome of every update in every round, time and
    traffic per round, the fault tolerance of the run, and the evidence against rejected members.
    With --json, the underlying data is printed as well. If verification fails, the report is
    still written and the exit code is 1.

    Accusations come only from the verified ledger, so there are none with --no-verify. Whatever
    comes from the members' unsigned traces is labelled as such.

    Example: torchbft report ./run --out run.html
    """
    from torchbft.report.html import render

    view, verdict = load_run_view(run_dir), None
    if verify:
        from torchbft.verify.run import verify as verify_run

        verdict = verify_run(run_dir)
    page = out or run_dir / "report.html"
    if out is None:  # the directory may be untrusted, so do not write through a symlink
        page.unlink(missing_ok=True)
    page.write_text(render(view, verdict), encoding="utf-8")
    print_status(f"wrote {page}")
    health = health_of(view, verdict)
    view = view.with_verdict(verdict)
    compression = asdict(compression_stats(view))
    data = {
        "page": str(page),
        "health": health,
        "ledger_verified": verdict.ok if verdict else None,
        "ordering": consensus_stats(view, verdict),
        **compression,
        "rounds": view.costs(),
        "matrix": view.matrix(),
        "accusations": ledger_accusations(verdict),
        "unverified_reports": unverified_reports(view, verdict),
        "model": verdict.model if verdict else None,
        "audits": (audits := audit_view(view, verdict)),
        "standings": standings_view(view, verdict),
        "gossip": gossip_view(view),
        "sources": {
            "health": UNSIGNED,
            "gossip": UNSIGNED,
            **dict.fromkeys(("ordering", "rounds", "unverified_reports", *compression), UNSIGNED),
            **dict.fromkeys(("accusations", "model"), LEDGER),
            **dict.fromkeys(("matrix", "standings"), view.source),
            "audits": audits.source,
        },
    }
    if (accounts := accounts_view(view, verdict)) is not None:
        data |= {"accounts": accounts.accounts, "sybil_cost": accounts.f_plus_one}
    print_result(data, as_json=as_json, text=str(page))
    if verdict is not None and not verdict.ok:
        print_problems(verdict)
        print_status(describe_failure(verdict))
        raise typer.Exit(ExitCode.CHECK_FAILED)
