"""How an optional feature takes part in what a peer signs, requests and waits for."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, ClassVar

from torchbft.primitives.effects import Effect, Received
from torchbft.primitives.features import Layer
from torchbft.protocols.round.ledger.messages import PayloadStatus
from torchbft.protocols.round.ledger.outcomes import payload_holders
from torchbft.protocols.round.ledger.state import LedgerState, PayloadRef, RoundState
from torchbft.protocols.round.roles.context import RoundContext
from torchbft.protocols.round.roles.contributor import Contributor
from torchbft.protocols.round.roles.interface import (
    FetchPayload,
    StartTraining,
    StateAdvanced,
    Trained,
)
from torchbft.protocols.round.roles.wait import Wait


class FeatureRole:
    """A feature's part in ``RoundMachine``. Every hook does nothing unless it is overridden.

    Attributes:
        inputs: The types of input that it takes, in place of the core's roles if they know them.
    """

    inputs: ClassVar[tuple[type, ...]] = ()

    def __init__(self, ctx: RoundContext, contributor: Contributor) -> None:
        self._ctx, self._contributor = ctx, contributor

    def on_input(self, event: Any, state: LedgerState, now: float) -> list[Effect]:
        """Take one of its ``inputs``. ``step`` runs next."""
        return []

    def on_message(self, event: Received, state: LedgerState, now: float) -> list[Effect]:
        """See a peer's message for the round machine, which may be for another role."""
        return []

    def on_phase(self, state: LedgerState, now: float) -> None:
        """Note that the ledger has entered a phase."""

    def step(self, state: LedgerState, applied: StateAdvanced | None, now: float) -> list[Effect]:
        """Do everything that is possible now. ``applied`` is this peer's model state."""
        return []

    def open_wait(self, state: LedgerState) -> Wait | None:
        """Return the answers that this feature is waiting for, if they hold up a round."""
        return None

    def allows_training(self, state: LedgerState) -> bool:
        """Return whether this peer may begin to train the current round."""
        return True

    def on_training(self, state: LedgerState, start: StartTraining) -> StartTraining:
        """Return the assignment with which this peer begins to train. ``step`` runs next."""
        return start

    def on_trained(self, event: Trained, now: float) -> Trained:
        """Return the trainer's result as this peer commits to it."""
        return event

    def _missing(self, decided: RoundState, updates: Iterable[PayloadRef]) -> list[PayloadRef]:
        """Return the updates whose payload this peer does not hold."""
        status = self._ctx.arrivals.status
        return [item for item in updates if status(decided.number, item) != PayloadStatus.HELD]

    def _fetch(self, decided: RoundState, updates: Iterable[PayloadRef]) -> list[Effect]:
        """Request each update's payload from its holders, unless it was requested before."""
        ctx = self._ctx
        effects: list[Effect] = []
        for item in updates:
            if ctx.once("fetch-accepted", decided.number, item.author):
                holders = tuple(x for x in payload_holders(decided, item.author) if x != ctx.me)
                effects.append(FetchPayload.of(decided.number, item, holders))
        return effects


ROLE_PARTS: Layer[type[FeatureRole]] = Layer("role")
