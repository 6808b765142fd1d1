"""The effect and the input that screening adds to ``RoundMachine``."""

from __future__ import annotations

from dataclasses import dataclass, field

from torchbft.protocols.round.ledger.assignment import Slice
from torchbft.protocols.round.ledger.state import PayloadRef


@dataclass(frozen=True, slots=True)
class ScreenUpdates:
    """Effect: score the harm of a round's updates, all of which are stored. Answer ``Screened``.

    Attributes:
        base: The root of the state that they started from. Empty for the initial state.
        f: How many of them may be Byzantine.
        max_dropped: How many of them the ledger may drop.
        trained: The samples that the round assigned, which the batches should avoid.
        seed: Draws the batches. It is never revealed.
        steps: The inner steps of each update, or empty if all took the same number.
    """

    round: int
    base: bytes
    updates: tuple[PayloadRef, ...]
    f: int
    max_dropped: int
    trained: tuple[Slice, ...]
    seed: bytes = field(repr=False)
    steps: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class Screened:
    """Input: one score for each update of ``ScreenUpdates``, or None if this peer cannot judge."""

    round: int
    scores: tuple[int, ...] | None
