"""Read standings and scores from the ledger state, and validate score statements."""

from __future__ import annotations

from torchbft.features.credit.ledger.records import (
    CreditStanding,
    CreditState,
    RoundScores,
)
from torchbft.features.credit.ledger.scores import FOUNDER_REPUTATION
from torchbft.features.credit.ledger.statements import (
    ScoreCommitment,
    ScoreReveal,
    ScoreTimeout,
)
from torchbft.features.scoring.ledger import MAX_SCORE, decode_scores
from torchbft.primitives.digests import sha256
from torchbft.primitives.wire import encode
from torchbft.protocols.round.ledger import messages as m
from torchbft.protocols.round.ledger.state import LedgerState, RoundPhase, extension, find_slot

COMMIT_SLOT, REVEAL_SLOT = "score-commit", "score-open"


def standings(state: LedgerState) -> dict[str, CreditStanding]:
    """Return the standing of every present and former member, by name."""
    stored = {standing.name: standing for standing in extension(state, CreditState).standings}
    return {
        x.name: stored.get(x.name) or CreditStanding(x.name, FOUNDER_REPUTATION)
        for x in state.members
    }


def left_out(state: LedgerState) -> list[str]:
    """Return the members on probation, lowest reputation first."""
    stored = sorted(extension(state, CreditState).standings, key=lambda one: one.reputation)
    return [standing.name for standing in stored if standing.on_probation]


def open_scorings(state: LedgerState) -> tuple[RoundScores, ...]:
    """Return the rounds that are being scored, oldest first."""
    return extension(state, CreditState).scorings


def scoring_of(state: LedgerState, number: int) -> RoundScores | None:
    """Return the scoring of a round, if it is being scored."""
    return next((scoring for scoring in open_scorings(state) if scoring.round == number), None)


def score_digest(reveal: ScoreReveal) -> bytes:
    """Return the digest that commits to a reveal. It covers the author, so it cannot be copied."""
    return sha256("credit/scores", encode(reveal))


def _statements(state: LedgerState, scoring: RoundScores, kind: str) -> list[m.Statement]:
    if state.current.number > scoring.round + 2:
        return []
    return [slot.statement for slot in state.slots_of(scoring.round + 1) if slot.kind == kind]


def score_commitments(state: LedgerState, scoring: RoundScores) -> dict[str, bytes]:
    """Return each scorer's digest. It is empty if the scorer declined."""
    found = _statements(state, scoring, COMMIT_SLOT)
    return {one.author: one.digest for one in found if isinstance(one, ScoreCommitment)}


def revealed_scores(state: LedgerState, scoring: RoundScores) -> dict[str, bytes]:
    """Return each scorer's encoded scores."""
    found = _statements(state, scoring, REVEAL_SLOT)
    return {one.author: one.scores for one in found if isinstance(one, ScoreReveal)}


def commitment_error(commitment: ScoreCommitment, state: LedgerState) -> str | None:
    """Return why a commitment to scores is invalid, or None."""
    scoring = scoring_of(state, commitment.round - 1)
    if scoring is None or scoring.sealed:
        return f"round {commitment.round - 1} takes no commitments to scores"
    if commitment.author not in scoring.scorers:
        return f"{commitment.author} is not a scorer"
    return None if len(commitment.digest) in (0, 32) else "a digest must be empty or 32 bytes long"


def reveal_error(reveal: ScoreReveal, state: LedgerState) -> str | None:
    """Return why revealed scores are invalid, or None. They are until the scoring is sealed."""
    scoring = scoring_of(state, reveal.round - 1)
    if scoring is None or not scoring.sealed:
        return f"round {reveal.round - 1} takes no scores"
    slot = find_slot(state.slots_of(reveal.round), COMMIT_SLOT, reveal.author)
    commitment = slot.statement if slot is not None else None
    if not isinstance(commitment, ScoreCommitment) or commitment.digest != score_digest(reveal):
        return "the scores do not match a commitment"
    if len(reveal.scores) != 2 * len(scoring.authors):
        return f"there must be {len(scoring.authors)} scores"
    in_range = all(abs(score) <= MAX_SCORE for score in decode_scores(reveal.scores))
    return None if in_range else f"scores must be between {-MAX_SCORE} and {MAX_SCORE}"


def timeout_error(vote: ScoreTimeout, state: LedgerState) -> str | None:
    """Return why a vote to stop waiting for scores is invalid, or None."""
    scoring = scoring_of(state, vote.scored)
    is_ending = state.phase == RoundPhase.ROOT and vote.round == state.current.number
    is_due = is_ending and scoring is not None and scoring.sealed == vote.sealed
    return None if is_due else f"the end of the run does not wait for scores of round {vote.scored}"
