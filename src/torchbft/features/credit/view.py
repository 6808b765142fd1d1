"""The accounts of a run, for the report, the dashboard and the terminal."""

from __future__ import annotations

from collections.abc import Mapping

from torchbft.features.credit.ledger.summary import summarize_accounts
from torchbft.primitives.account_rows import AccountRow, AccountsSummary, SybilCost
from torchbft.primitives.wording import plural
from torchbft.report.run_view import RunView, confirmed, corroborated
from torchbft.verify.findings import Verdict

CREDIT_COLUMNS = ("status", "credit", "reputation")
STAKE_COLUMNS = ("stake", "earned", "slashed", "escrow", "unbonding", "balance")


def accounts_view(view: RunView, verdict: Verdict | None = None) -> AccountsSummary | None:
    """Return the accounts, or None if the run has no credit or nothing is known yet.

    They come from the verdict if it verified any block. Otherwise they come from status
    files that agree, or from the certified blocks.
    """
    if verdict is not None and verdict.checked.get("blocks"):
        return verdict.accounts
    return corroborated(view, lambda status: status.accounts, summarize_accounts)


def account_table(accounts: Mapping[str, AccountRow]) -> list[list[str]]:
    """Return a header and one row of text per member."""
    has_units = any(getattr(row, column) for row in accounts.values() for column in STAKE_COLUMNS)
    columns = (*CREDIT_COLUMNS, *(STAKE_COLUMNS if has_units else ()))
    formats = {str: "{}", float: "{:,.2f}", int: "{:,}"}
    rows = [["member", *columns]]
    for name, account in accounts.items():
        values = (getattr(account, column) for column in columns)
        rows.append([name, *(formats[type(value)].format(value) for value in values)])
    return rows


def describe_unpaid(view: RunView) -> list[str]:
    """Return why it has no pay yet, for each newcomer that runs here."""
    newcomers = view.peers.keys() - {*view.members_of(None)}
    reported = confirmed(view, lambda status: status.accounts)
    if not newcomers or reported is None or not reported.has_stake or view.end:
        return []
    # A newcomer that joined through state sync has no blocks to replay, only its own node's word.
    summary = accounts_view(view) or reported
    own = (name for name in summary.accounts if name in newcomers)
    reasons = {name: unpaid_reason(summary.accounts[name]) for name in own}
    return [f"{name} {reason}" for name, reason in reasons.items() if reason]


def unpaid_reason(row: AccountRow) -> str:
    """Return how far a member's probation is, or until when its first pay is held, or nothing."""
    if (probation := row.probation) is None:
        if row.held_until is None or row.earned > row.escrow:
            return ""
        until = f"the first is due after round {row.held_until}"
        return f"earns pay, which is held in case it fails an audit; {until}"
    needs = []
    if probation.scored is not None:
        needed = probation.scored_needed
        needs.append(f"{min(probation.scored, needed)} of {needed} updates scored")
        needs.append(f"reputation {row.reputation:.2f} (needs {probation.reputation_needed:.2f})")
    if needed := probation.audited_needed:
        needs.append(f"{min(probation.audited, needed)} of {needed} audits passed")
    last = probation.last_round
    limit = "" if last is None else f"; it must pass by round {last}"
    return f"is on probation, so not paid yet: {', '.join(needs) or 'almost over'}{limit}"


def describe_pool(summary: AccountsSummary) -> str:
    """Return a sentence on the units that belong to no member, or nothing without stake."""
    if not summary.has_stake:
        return ""
    queued = f" Applicants waiting for a seat: {summary.queued:,}." if summary.is_open else ""
    return f"{summary.pool:,} units are left in the reward pool, {summary.burned:,} burned.{queued}"


def describe_sybil_cost(summary: AccountsSummary) -> list[str]:
    """Return sentences on what it costs an outsider to exceed f, or none without stake."""
    present, beyond = summary.f_plus_one, summary.beyond_f
    if present is None or beyond is None:
        return []
    lines = [f"Reaching f+1 = {plural(present.seats, 'seat')} takes {_describe_cost(present)}."]
    if beyond.seats > present.seats:
        lines.append(
            f"As f grows with each seat, exceeding it takes {beyond.seats} seats:"
            f" {_describe_cost(beyond)}."
        )
    if total := summary.granted + summary.free_grants:
        lines.append(f"{summary.free_grants} of {total} grants are free. They stand in for stake.")
    if not summary.is_open:
        lines.append(
            "In this run a quorum must vote for each seat. It can seat a member without stake,"
            " which is then unpaid."
        )
    return lines


def _describe_cost(cost: SybilCost) -> str:
    audited = (
        f"{cost.audited_updates:,} of them audited" if cost.audited_updates else "audits are off"
    )
    return (
        f"{cost.stake:,} units of stake and at least {cost.rounds:,} rounds, with"
        f" {cost.updates:,} unpaid updates ({audited})"
    )


def format_accounts(accounts: Mapping[str, AccountRow]) -> str:
    """Format the accounts as an aligned table for a terminal."""
    rows = account_table(accounts)
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join(
        "  ".join(
            cell.ljust(width) if index < 2 else cell.rjust(width)
            for index, (cell, width) in enumerate(zip(row, widths, strict=True))
        )
        for row in rows
    )
