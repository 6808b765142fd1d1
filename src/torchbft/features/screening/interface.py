"""The effect and the input that screening adds to ``RoundMachine``."""

from __future__ import annotations

from dataclasses import dataclass

from torchbft.features.screening.ledger.attempts import ScreeningQuestion
from torchbft.protocols.round.roles.interface import Advance


@dataclass(frozen=True, slots=True)
class ScreenUpdates:
    """Effect: judge a candidate, all of whose round's updates are stored. Answer ``Screened``.

    Attributes:
        candidate: The effect that will follow if the candidate is accepted. In a review, it has
            been executed.
    """

    question: ScreeningQuestion
    candidate: Advance


@dataclass(frozen=True, slots=True)
class Screened:
    """Input: the scores for an attempt, or None if this peer cannot judge."""

    round: int
    scores: tuple[int, ...] | None
    attempt: int = 0
