"""The events that credit and stake add to a block's."""

from __future__ import annotations

from dataclasses import dataclass

from torchbft.features.credit.ledger.records import Settlement
from torchbft.protocols.round.ledger.events import FeatureEvent


@dataclass(frozen=True, slots=True)
class RoundRated(FeatureEvent):
    """The scores of a signed round were tallied.

    Attributes:
        credits: Each update's credit, by author.
        payable: The authors that are not on probation.
        scorers: The members whose scores counted.
    """

    round: int
    credits: tuple[tuple[str, int], ...]
    payable: tuple[str, ...]
    scorers: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class RoundUnrated(FeatureEvent):
    """A round earns nothing, because only ``scorers`` of the ``needed`` members scored it."""

    round: int
    scorers: int
    needed: int


@dataclass(frozen=True, slots=True)
class ProbationChanged(FeatureEvent):
    """A member lost its place in the aggregate, or completed a probation."""

    name: str
    on_probation: bool


@dataclass(frozen=True, slots=True)
class Slashed(FeatureEvent):
    """A member lost ``amount`` units on transferable evidence."""

    name: str
    amount: int
    reporters: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Settled(FeatureEvent):
    """There is a new settlement for the contract."""

    settlement: Settlement


def credit_notice(event: object) -> str:
    """Return a line for the operator about a block's event, or nothing if it needs none."""
    match event:
        case ProbationChanged(name, on_probation=True):
            return f"{name} is on probation: its updates have not been lowering the loss"
        case ProbationChanged(name):
            return f"{name} has scored well enough for its probation"
        case RoundUnrated(number, scorers, needed):
            return f"round {number} earns no credit: {scorers} of {needed} needed members scored it"
        case Slashed(name, amount):
            return f"{name} is slashed by {amount:,} units"
    return ""
