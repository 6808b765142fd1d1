"""Which members count, for the report, the dashboard and the terminal."""

from __future__ import annotations

from collections.abc import Mapping

from torchbft.primitives.telemetry import MemberStanding
from torchbft.protocols.round.ledger.standing import standings
from torchbft.report.run_view import RunView, corroborated
from torchbft.verify.findings import Verdict


def standings_view(view: RunView, verdict: Verdict | None = None) -> dict[str, MemberStanding]:
    """Return the standings from the verdict, or else as ``corroborated`` finds them."""
    if verdict is not None and verdict.checked.get("blocks"):
        return verdict.standings
    return corroborated(view, lambda status: status.standings, standings) or {}


def describe_standings(members: Mapping[str, MemberStanding]) -> list[str]:
    """Return a line for each member that is restricted: what it lacks, and why."""
    lines = []
    for name, one in members.items():
        rights = {
            "counted": one.counted,
            "aggregated": one.aggregated,
            "paid": one.paid,
            "a judge": one.may_judge,
        }
        lacks = ", ".join(f"not {right}" for right, has in rights.items() if not has)
        if one.has_left:
            lacks = ""
        if one.reasons:
            lines.append(
                f"{name}: {one.status}{f' ({lacks})' * bool(lacks)}: {'; '.join(one.reasons)}"
            )
    return lines
