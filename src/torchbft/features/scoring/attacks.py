"""Attacks on the scores that decide credit and screening."""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import Any

from torchbft.attacks.protocol.agent import Agent
from torchbft.features.credit.interface import Scored
from torchbft.features.credit.ledger.queries import scoring_of
from torchbft.features.scoring.ledger import MAX_SCORE
from torchbft.features.screening.interface import Screened
from torchbft.features.screening.ledger.attempts import Attempt
from torchbft.features.screening.ledger.transition import open_attempt, open_screening


def false_scores(
    attempt: Attempt | None,
    authors: Sequence[str],
    victims: Container[str],
    *,
    is_framing: bool = False,
) -> tuple[int, ...]:
    """Return the screening scores that best keep the attackers in, and the victims out.

    Args:
        attempt: What is asked, or None in a run of version 4.
        authors: Those of the accepted updates.
        victims: The honest members.
        is_framing: Object even to a candidate that has all of the attackers' updates.
    """
    harms = tuple(MAX_SCORE if name in victims else -MAX_SCORE for name in authors)
    if attempt is None:
        return harms

    def lacks_attacker(left_out: Sequence[str]) -> bool:
        return any(name not in victims for name in left_out)

    objects = int(lacks_attacker(attempt.left_out) or (is_framing and not attempt.left_out))
    if not attempt.is_trial:
        return objects, *harms
    regrets = [MAX_SCORE * lacks_attacker(names) for names in attempt.alternatives]
    return objects, objects, MAX_SCORE * objects, *regrets, *regrets  # which also reject


class ColludingScorers(Agent):
    """Gives the best score to every accomplice and the worst to everyone else.

    The best score is the highest for credit, and the lowest harm for screening. Of 2f + 1 scores,
    the one that counts stays within the range of the honest ones. A score is an opinion about
    private data, so a false one is not evidence. In a run with neither feature this peer is honest.
    """

    name = "colluding_scorers"
    defence = "Of 2f + 1 scores, the one that counts is within the honest range"

    def on_input(self, event: Any, now: float) -> list[Any]:
        """Replace the measured scores."""
        if isinstance(event, Scored) and (
            scoring := scoring_of(self.application.state, event.round)
        ):
            scores = (-MAX_SCORE if name in self.victims else MAX_SCORE for name in scoring.authors)
            return [Scored(event.round, tuple(scores))]
        if isinstance(event, Screened) and (found := open_screening(self.application.state)):
            state = self.application.state
            authors = [update.author for update in found[1].accepted]
            attempt = open_attempt(state) if state.genesis.format.checks_candidates else None
            return [
                Screened(event.round, false_scores(attempt, authors, self.victims), event.attempt)
            ]
        return [event]
