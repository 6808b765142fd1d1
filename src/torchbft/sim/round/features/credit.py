"""Run credit and stake in the simulator, with a given quality for each member's updates."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from torchbft.primitives.effects import Effect
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import RunSpec
from torchbft.protocols.peer import BlockCommitted
from torchbft.protocols.round.features.credit.bridge import Claim, sign_claim, stake_state
from torchbft.protocols.round.features.credit.claims import StakeOrder
from torchbft.protocols.round.features.credit.interface import (
    Scored,
    ScoreUpdates,
    SetStakeOrders,
    StakeOrderEnded,
)
from torchbft.protocols.round.features.credit.records import StakeSettings
from torchbft.protocols.round.features.credit.scores import normalize_gains
from torchbft.protocols.round.ledger.changes import Admit
from torchbft.protocols.round.ledger.state import LedgerState, feature
from torchbft.sim.round.harness import RoundHarness, certificate_of, identity_of, key_of

SCORING_SECONDS = 0.03
NOISE = 0.2
"""A simulated score is off by up to this fraction."""


def application_of(run: RunSpec, name: str, address: bytes = b"") -> Claim:
    """Return a simulated peer's application for a seat by stake."""
    key, identity = key_of(name), identity_of(name)
    certificate = certificate_of(run, name, key)
    admit = Admit(name, identity.public, key.public, certificate, "", 0, 1, True, False)
    return sign_claim(run.run_id, identity, address, admit)


def books_violations(state: LedgerState, honest: Iterable[str]) -> list[str]:
    """Check that units are conserved, no amount is negative and no honest member was slashed."""
    books, found = stake_state(state).books, []
    if books.total != books.issued:
        found.append(f"the accounts hold {books.total} units, but {books.issued} were issued")
    lots = (lot.amount for x in books.accounts for lot in (*x.escrow, *x.unbonding))
    if min(books.pool, books.burned, *lots, *(min(x.balance, x.stake) for x in books.accounts)) < 0:
        found.append("an amount is negative")
    slashed = {account.identity for account in books.accounts if account.slashed}
    names = {member.name for member in state.members if member.identity in slashed}
    return found + [f"{name} is honest but was slashed" for name in names.intersection(honest)]


class CreditHarness(RoundHarness):
    """A ``RoundHarness`` whose peers also score updates, and whose books are checked.

    Args:
        run: A run with credit.
        quality: Takes an author and a round, and returns by how much that update lowers the loss.
        **options: As for ``RoundHarness``.

    Attributes:
        events: The ledger's events, in order.
        state: The newest ledger state of any honest peer.
        mute: The peers whose scoring never finishes.
        rejected: Why each order that failed was dropped.
    """

    def __init__(
        self,
        run: RunSpec,
        quality: Callable[[str, int], float] = lambda author, number: 1.0,
        **options: Any,
    ) -> None:
        super().__init__(run, **options)
        self._quality, self._height = quality, 0
        self._book_violations: list[str] = []
        self.events: list[object] = []
        self.state: LedgerState | None = None
        self.mute: set[str] = set()
        self.rejected: dict[StakeOrder, str] = {}

    def order(self, name: PeerId, *orders: StakeOrder) -> None:
        """Make these the open orders of a peer's operator."""
        self.cluster.feed(name, SetStakeOrders(orders))

    def violations(self) -> list[str]:
        """Return the violations of all checkers, and those of the books after any block."""
        return [*super().violations(), *self._book_violations]

    def _on_effect(
        self, peer: PeerId, effect: Effect, now: float
    ) -> Iterable[tuple[float, object]]:
        match effect:
            case ScoreUpdates():
                if peer not in self.mute:
                    self.cluster.call_later(
                        peer, SCORING_SECONDS, partial(self._score, peer, effect)
                    )
                return ()
            case StakeOrderEnded():
                if effect.error:
                    self.rejected[effect.order] = effect.error
                return ()
            case BlockCommitted() if peer in self.honest and effect.height > self._height:
                self._height, self.state = effect.height, self.application(peer).state
                self.events += effect.events
                if feature(self.state, StakeSettings):
                    self._book_violations += books_violations(self.state, self.honest)
        return super()._on_effect(peer, effect, now)

    def _score(self, peer: PeerId, effect: ScoreUpdates) -> None:
        gains = [
            self._quality(item.author, effect.round) * self.random.uniform(1 - NOISE, 1 + NOISE)
            for item in effect.updates
        ]
        self.cluster.feed(peer, Scored(effect.round, normalize_gains(gains)))
