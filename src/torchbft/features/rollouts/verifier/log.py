"""Collect the rollouts' record while the verifier replays the ledger.

The replay checks every ticket, signature, threshold and staleness. It does not run the model, so it
does not repeat the learners' checks.
"""

from __future__ import annotations

import statistics
from collections.abc import Mapping
from dataclasses import dataclass, field

from torchbft.features.rollouts.ledger import queries
from torchbft.features.rollouts.ledger.events import TicketClosed, TicketOutcome
from torchbft.features.rollouts.ledger.records import (
    RolloutState,
)
from torchbft.features.rollouts.verifier.summary import RoundStaleness, Suspension, VerifiedRollouts
from torchbft.protocols.round.ledger.state import LedgerState, extension
from torchbft.verify.feature_log import FeatureLog


@dataclass
class RolloutLog(FeatureLog):
    """Follows the events of the replay."""

    _staleness: dict[int, list[int]] = field(default_factory=dict)
    _suspensions: list[Suspension] = field(default_factory=list)

    def on_event(self, event: object, state: LedgerState, place: str) -> None:
        """Take note of one event of a verified block."""
        if not isinstance(event, TicketClosed) or (batch := event.batch) is None:
            return
        if event.outcome == TicketOutcome.PASSED:
            self._staleness.setdefault(batch.round, []).append(batch.staleness)
        if event.reason:
            learners = tuple(sorted([*dict(batch.rejected_by), *batch.missed_by]))
            self._suspensions.append(Suspension(event.round, batch.worker, event.reason, learners))

    def summaries(self, state: LedgerState) -> Mapping[str, object]:
        """Return the record up to a state."""
        rounds = tuple(
            RoundStaleness(number, len(ages), statistics.fmean(ages), max(ages))
            for number, ages in sorted(self._staleness.items())
        )
        record = VerifiedRollouts(
            queries.settings_of(state).max_staleness,
            max((one.most for one in rounds), default=0),
            queries.suspended(state),
            extension(state, RolloutState).standings,
            rounds,
            tuple(self._suspensions),
        )
        return {"rollouts": record}
