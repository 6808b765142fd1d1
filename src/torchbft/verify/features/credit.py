"""Collect what the replayed ledger says about credit and stake, and check its books."""

from __future__ import annotations

from dataclasses import dataclass, field

from torchbft.protocols.round.features.credit import events
from torchbft.protocols.round.features.credit.bridge import Settlement, stake_state
from torchbft.protocols.round.ledger.state import LedgerState
from torchbft.verify.findings import Findings


@dataclass(slots=True)
class CreditReplay:
    """Follows the events of the replay, which recomputes every account from the signed scores.

    Attributes:
        settlements: The settlements for the contract, in order.
    """

    findings: Findings
    settlements: list[Settlement] = field(default_factory=list)

    def on_event(self, event: object, state: LedgerState, place: str) -> None:
        """Take note of one event of a block, after which the ledger was in ``state``."""
        match event:
            case events.Settled():
                self.settlements.append(event.settlement)
            case events.RoundRated():
                self.findings.count("rated rounds")
                books = stake_state(state).books
                if books.total != books.issued:
                    what = f"the accounts hold {books.total} units, but {books.issued} were issued"
                    self.findings.problem(place, what)
            case events.Slashed():
                self.findings.count("slashings")
