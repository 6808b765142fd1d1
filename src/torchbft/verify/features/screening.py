"""Report what the replayed ledger says about screening."""

from __future__ import annotations

from collections.abc import Mapping

from torchbft.protocols.round.features.screening.records import RoundScreened
from torchbft.protocols.round.features.screening.summary import summarize
from torchbft.protocols.round.ledger.state import LedgerState
from torchbft.verify.feature_log import FeatureLog


class ScreeningLog(FeatureLog):
    """Follows the replay, which derives the dropped updates from the signed scores again."""

    def on_event(self, event: object, state: LedgerState, place: str) -> None:
        """Count the tallies."""
        if isinstance(event, RoundScreened) and not event.why_unscreened:
            self.findings.count("screened rounds")

    def summaries(self, state: LedgerState) -> Mapping[str, object]:
        """Return the counts of screened rounds and dropped updates."""
        return {"screening": summarize(state)}
