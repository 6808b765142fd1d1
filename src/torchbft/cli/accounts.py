"""``torchbft accounts``: show each member's credit, reputation and stake."""

from __future__ import annotations

from pathlib import Path

import msgspec
import typer

from torchbft.cli.options import Json, RunDirectory
from torchbft.cli.output import ExitCode, print_result
from torchbft.cli.verify import describe_failure, print_problems
from torchbft.features.credit.view import describe_pool, describe_sybil_cost, format_accounts
from torchbft.primitives.console import print_status, report_if_slow
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.runspec import load_run
from torchbft.report.standings import describe_standings
from torchbft.verify.run_directory import check_files, check_holds_run


def accounts(run_dir: RunDirectory = Path(), as_json: Json = False) -> None:
    """Show each member's credit, reputation, stake and earnings.

    The figures are recomputed from the signed blocks in DIR, also while the run goes on. Credit
    counts typical updates, reputation is between 0 and 1, and the rest are integer units. Exits
    with 1 if the ledger does not verify.

    Example: torchbft accounts ./run --json
    """
    check_holds_run(run_dir)
    check_files(run_dir)
    if load_run(run_dir / "run.toml").scoring is None:
        raise ConfigError(
            "the run has no accounts, because its run file has neither [credit] nor [stake]",
            where=str(run_dir),
            hint="create a run with --credit or --stake, for example: torchbft demo --stake",
            code="no-accounts",
        )
    with report_if_slow("replaying the ledger"):
        from torchbft.verify.run import verify_ledger

        verdict = verify_ledger(run_dir)
    if not verdict.ok or (summary := verdict.accounts) is None:
        print_problems(verdict)
        print_status(describe_failure(verdict))
        print_result({"ledger_verified": False, "problems": verdict.problems}, as_json=as_json)
        raise typer.Exit(ExitCode.CHECK_FAILED)
    data = {"ledger_verified": True, "run_id": verdict.run_id, **msgspec.structs.asdict(summary)}
    data["standings"] = verdict.standings
    lines = (
        format_accounts(summary.accounts),
        *describe_standings(verdict.standings),
        describe_pool(summary),
        *describe_sybil_cost(summary),
    )
    print_result(data, as_json=as_json, text="\n".join(filter(None, lines)))
