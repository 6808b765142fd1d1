"""Attacks on the scores that decide credit."""

from __future__ import annotations

from typing import Any

from torchbft.attacks.protocol.agent import Agent
from torchbft.protocols.round.features.credit.interface import Scored
from torchbft.protocols.round.features.credit.queries import scoring_of
from torchbft.protocols.round.features.credit.scores import MAX_SCORE


class ColludingScorers(Agent):
    """Give the highest score to every accomplice and the lowest to everyone else.

    The median over 2f + 1 scorers stays within the range of the honest scores. A score is an
    opinion about private data, so a false one is not evidence. In a run without credit this peer
    is honest.
    """

    name = "colluding_scorers"

    def on_input(self, event: Any, now: float) -> list[Any]:
        """Replace the measured scores."""
        if isinstance(event, Scored) and (
            scoring := scoring_of(self.application.state, event.round)
        ):
            scores = (-MAX_SCORE if name in self.victims else MAX_SCORE for name in scoring.authors)
            return [Scored(event.round, tuple(scores))]
        return [event]
