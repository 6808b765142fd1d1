"""Attacks on the scores that decide credit and screening."""

from __future__ import annotations

from typing import Any

from torchbft.attacks.protocol.agent import Agent
from torchbft.protocols.round.features.credit.interface import Scored
from torchbft.protocols.round.features.credit.queries import scoring_of
from torchbft.protocols.round.features.credit.scores import MAX_SCORE
from torchbft.protocols.round.features.screening.interface import Screened
from torchbft.protocols.round.features.screening.ledger import open_screening


class ColludingScorers(Agent):
    """Give the best score to every accomplice and the worst to everyone else.

    The best score is the highest for credit, and the lowest harm for screening. Of 2f + 1 scores,
    the one that counts stays within the range of the honest ones. A score is an opinion about
    private data, so a false one is not evidence. In a run with neither feature this peer is honest.
    """

    name = "colluding_scorers"

    def on_input(self, event: Any, now: float) -> list[Any]:
        """Replace the measured scores."""
        if isinstance(event, Scored) and (
            scoring := scoring_of(self.application.state, event.round)
        ):
            scores = (-MAX_SCORE if name in self.victims else MAX_SCORE for name in scoring.authors)
            return [Scored(event.round, tuple(scores))]
        if isinstance(event, Screened) and (found := open_screening(self.application.state)):
            authors = (update.author for update in found[1].accepted)
            harms = (MAX_SCORE if name in self.victims else -MAX_SCORE for name in authors)
            return [Screened(event.round, tuple(harms))]
        return [event]
