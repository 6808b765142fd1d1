"""What ``status`` and the report show of screening."""

from __future__ import annotations

from typing import TYPE_CHECKING

from torchbft.primitives.screening_counts import ScreeningSummary
from torchbft.protocols.abstentions import AbstentionCause
from torchbft.report.run_view import RunView, confirmed

if TYPE_CHECKING:
    from torchbft.verify.findings import Verdict


def screening_view(view: RunView, verdict: Verdict | None = None) -> ScreeningSummary | None:
    """Return the ledger's summary or else the nodes', and None without screening."""
    verified = verdict.summaries.get("screening") if verdict else None
    if isinstance(verified, ScreeningSummary):
        return verified
    return confirmed(view, lambda status: status.screening)


def abstentions(view: RunView) -> dict[str, AbstentionCause]:
    """Return why members judge no updates, by their own reports to the local nodes."""
    statuses = (peer.status for peer in view.peers.values() if peer.status)
    return dict(sorted(entry for status in statuses for entry in status.abstaining.items()))
