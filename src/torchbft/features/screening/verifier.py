"""Report what the replayed ledger says about screening."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from torchbft.features.screening.ledger.records import RoundScreened
from torchbft.features.screening.ledger.review import is_unconfirmed
from torchbft.features.screening.ledger.summary import summarize
from torchbft.protocols.round.ledger.events import RootSigned
from torchbft.protocols.round.ledger.state import LedgerState
from torchbft.verify.feature_log import FeatureLog


@dataclass
class ScreeningLog(FeatureLog):
    """Follows the replay, which derives the dropped updates from the signed scores again."""

    _why_unscreened: dict[int, str] = field(default_factory=dict, init=False)
    _last_signed: int = field(default=-1, init=False)

    def on_event(self, event: object, state: LedgerState, place: str) -> None:
        """Count the screened rounds, and note the others."""
        match event:
            case RootSigned():
                self._last_signed = event.round
            case RoundScreened(why_unscreened=""):
                self.findings.count("screened rounds")
            case RoundScreened() if state.current.f:  # a smaller run trusts every member
                self._why_unscreened[event.round] = event.why_unscreened

    def model_warnings(self, number: int, state: LedgerState) -> list[str]:
        """Warn of a model that too few members judged, or that lacks its final trial."""
        if why := self._why_unscreened.get(number):
            gap = f"round {number} was not screened, because {why}"
        elif number == self._last_signed and is_unconfirmed(state):
            gap = "the run stopped before its last model had passed a trial"
        else:
            return []
        return [f"{gap}; evaluate this model yourself, or choose an earlier one with --round"]

    def summaries(self, state: LedgerState) -> Mapping[str, object]:
        """Return the counts of screened rounds and dropped updates."""
        return {"screening": summarize(state)}
