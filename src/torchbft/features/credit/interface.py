"""The inputs and effects that credit and stake add to ``RoundMachine``."""

from __future__ import annotations

from dataclasses import dataclass, field

from torchbft.features.credit.ledger.claims import StakeOrder
from torchbft.features.credit.ledger.records import ChainEvent
from torchbft.protocols.round.ledger.assignment import Slice
from torchbft.protocols.round.ledger.state import PayloadRef


@dataclass(frozen=True, slots=True)
class ScoreUpdates:
    """Effect: score a decided round's updates, all of which are stored. Answer ``Scored``.

    Attributes:
        base: The root of the state that they started from. Empty for the initial state.
        previous: The updates of the round that this peer scored before.
        trained: The samples that the round assigned, which the batch should avoid.
        seed: Draws the batch. Nobody else knows it until the scores are revealed.
        reference: The updates that set the unit of the scores. Empty means ``updates``. One that
            is not among ``updates`` is evaluated, but gets no score.
    """

    round: int
    base: bytes
    updates: tuple[PayloadRef, ...]
    previous: tuple[PayloadRef, ...]
    trained: tuple[Slice, ...]
    seed: bytes = field(repr=False)
    reference: tuple[PayloadRef, ...] = ()


@dataclass(frozen=True, slots=True)
class Scored:
    """Input: one score for each update of ``ScoreUpdates``, or None if this peer cannot score."""

    round: int
    scores: tuple[int, ...] | None


@dataclass(frozen=True, slots=True)
class ChainEventsSeen:
    """Input: the contract's confirmed events from ``next_chain_event`` on. The newest counts."""

    events: tuple[ChainEvent, ...]


@dataclass(frozen=True, slots=True)
class SetStakeOrders:
    """Input: this peer's operator wants exactly these orders carried out."""

    orders: tuple[StakeOrder, ...]


@dataclass(frozen=True, slots=True)
class StakeOrderEnded:
    """Effect: an order was carried out, or was dropped because of ``error``."""

    order: StakeOrder
    error: str = ""
