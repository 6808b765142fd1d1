"""How an optional feature takes part in what a peer signs, requests and waits for."""

from __future__ import annotations

from typing import Any, ClassVar

from torchbft.primitives.effects import Effect
from torchbft.protocols.round.ledger.state import LedgerState
from torchbft.protocols.round.roles.context import RoundContext
from torchbft.protocols.round.roles.contributor import Contributor
from torchbft.protocols.round.roles.interface import StartTraining, StateAdvanced


class FeatureRole:
    """A feature's part in ``RoundMachine``. Every method does nothing unless it is overridden.

    Attributes:
        inputs: The types of input that it takes, in place of the core's roles if they know them.
    """

    inputs: ClassVar[tuple[type, ...]] = ()

    def __init__(self, ctx: RoundContext, contributor: Contributor) -> None:
        self._ctx, self._contributor = ctx, contributor

    def on_input(self, event: Any, state: LedgerState, now: float) -> list[Effect]:
        """Take one of its ``inputs``. ``step`` runs next."""
        return []

    def on_phase(self, state: LedgerState, now: float) -> None:
        """Note that the ledger has entered a phase."""

    def step(self, state: LedgerState, applied: StateAdvanced | None, now: float) -> list[Effect]:
        """Do everything that is possible now. ``applied`` is this peer's model state."""
        return []

    def allows_training(self, state: LedgerState) -> bool:
        """Return whether this peer may begin to train the current round."""
        return True

    def on_training(self, state: LedgerState, start: StartTraining) -> StartTraining:
        """Return the assignment with which this peer begins to train. ``step`` runs next."""
        return start
