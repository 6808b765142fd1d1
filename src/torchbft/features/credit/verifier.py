"""Collect what the replayed ledger says about credit and stake, and check the accounts."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from torchbft.features.credit.ledger import events
from torchbft.features.credit.ledger.bridge import Settlement, stake_state
from torchbft.features.credit.ledger.summary import summarize_accounts
from torchbft.protocols.round.ledger.state import LedgerState
from torchbft.verify.feature_log import FeatureLog


@dataclass
class CreditLog(FeatureLog):
    """Follows the events of the replay, which recomputes every account from the signed scores.

    Attributes:
        settlements: The settlements for the contract, in order.
    """

    settlements: list[Settlement] = field(default_factory=list)

    def on_event(self, event: object, state: LedgerState, place: str) -> None:
        """Take note of one event of a block, after which the ledger was in ``state``."""
        match event:
            case events.Settled():
                self.settlements.append(event.settlement)
            case events.RoundRated():
                self.findings.count("rated rounds")
                funds = stake_state(state).funds
                if funds.total != funds.issued:
                    what = f"the accounts hold {funds.total} units, but {funds.issued} were issued"
                    self.findings.problem(place, what)
            case events.Slashed():
                self.findings.count("slashings")

    def summaries(self, state: LedgerState) -> Mapping[str, object]:
        """Return the accounts, and the settlements."""
        return {"accounts": summarize_accounts(state), "settlements": tuple(self.settlements)}
