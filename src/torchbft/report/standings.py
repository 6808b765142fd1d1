"""Which members count, for the report, the dashboard and the terminal."""

from __future__ import annotations

from collections.abc import Mapping

from torchbft.primitives.telemetry import MemberStanding
from torchbft.protocols.round.ledger.standing import standings
from torchbft.report.run_view import RunView, confirmed, corroborated
from torchbft.verify.findings import Verdict

LAG_ROUNDS = 2
"""How far a sound log of blocks can be behind the trace, as in a copy made during the run."""


def standings_view(view: RunView, verdict: Verdict | None = None) -> dict[str, MemberStanding]:
    """Return the standings from the verdict, or else as ``corroborated`` finds them."""
    if verdict is not None and verdict.checked.get("blocks"):
        return verdict.standings
    return corroborated(view, lambda status: status.standings, standings) or {}


def outdated_note(view: RunView, verdict: Verdict | None = None) -> str:
    """Return a note if the standings come from blocks that end well before the traces."""
    if view.spec is None or view.spec.is_gossip or (verdict and verdict.checked.get("blocks")):
        return ""
    if confirmed(view, lambda status: [status.standings], at_least=2):
        return ""
    state = view.certified_state()
    is_claimed = any(peer.status and peer.status.standings for peer in view.peers.values())
    if state is None and is_claimed and view.last_round >= LAG_ROUNDS:
        return (
            "the first blocks are missing here, so accounts, standings and convictions are unknown"
        )
    if state is None or state.current.number + LAG_ROUNDS >= view.last_round:
        return ""
    return (
        f"the valid blocks here end in round {state.current.number:,}, and the traces in round"
        f" {view.last_round:,}, so accounts and standings are out of date"
    )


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
