"""The scorer role: have each decided round scored, commit to the scores, and reveal them."""

from __future__ import annotations

from torchbft.features.credit.interface import Scored, ScoreUpdates
from torchbft.features.credit.ledger import queries
from torchbft.features.credit.ledger.bridge import contributions_root
from torchbft.features.credit.ledger.records import RoundScores
from torchbft.features.credit.ledger.statements import (
    ScoreCommitment,
    ScoreReveal,
    ScoreTimeout,
)
from torchbft.features.scoring.ledger import encode_scores
from torchbft.primitives.digests import sha256
from torchbft.primitives.effects import Effect
from torchbft.protocols.round.ledger import messages as m
from torchbft.protocols.round.ledger.jury import committee_of, jury_of
from torchbft.protocols.round.ledger.outcomes import delivered
from torchbft.protocols.round.ledger.state import LedgerState, PayloadRef, RoundPhase, RoundState
from torchbft.protocols.round.roles.context import RoundContext
from torchbft.protocols.round.roles.contributor import Contributor
from torchbft.protocols.round.roles.feature_role import FeatureRole
from torchbft.protocols.round.roles.interface import GENESIS_ROUND, StateAdvanced

MIN_REFERENCE = 5
"""Fewer updates would give a noisy unit."""


def batch_seed(salt: bytes, updates: tuple[PayloadRef, ...]) -> bytes:
    """Return the seed of a scorer's batch, which anyone can derive once the salt is revealed."""
    return sha256("credit/batch", salt, contributions_root(updates))


def _reference(
    state: LedgerState, scoring: RoundScores, decided: RoundState
) -> tuple[PayloadRef, ...]:
    """Return 2f + 1 or more updates of the committee, whose median is within the honest ones.

    Members outside the committee could be the authors of most of a sample.
    """
    if committee_of(state, decided, jury_of(state, decided)) is None:
        return ()
    own = tuple(item for item in delivered(decided) if item.author in scoring.scorers)
    return own[: max(2 * scoring.f + 1, MIN_REFERENCE)] if len(own) > 2 * scoring.f else ()


class Scorer(FeatureRole):
    """Signs this peer's scores, and as a validator bounds the wait for the last ones."""

    inputs = (Scored,)

    def __init__(self, ctx: RoundContext, contributor: Contributor) -> None:
        super().__init__(ctx, contributor)
        self._previous: tuple[PayloadRef, ...] = ()
        self._waiting_since: dict[tuple[int, bool], float] = {}

    def step(self, state: LedgerState, applied: StateAdvanced | None, now: float) -> list[Effect]:
        """Take the next step for each open scoring. ``applied`` is this peer's model state."""
        ctx = self._ctx
        effects: list[Effect] = []
        for scoring in queries.open_scorings(state):
            is_open = ctx.me in scoring.scorers and not scoring.sealed
            if is_open and ctx.log.get(scoring.round + 1, queries.COMMIT_SLOT) is None:
                effects += self._commit(scoring.round) or self._request(state, scoring, applied)
            if state.phase == RoundPhase.ROOT and ctx.is_validator(state.current):
                effects += self._vote_timeout(state, scoring, now)
        return effects

    def on_input(self, event: Scored, state: LedgerState, now: float) -> list[Effect]:
        """Sign the reveal, which the log holds back until it is valid, and then its commitment."""
        ctx, scoring = self._ctx, queries.scoring_of(state, event.round)
        if scoring is None or scoring.sealed:
            return []
        header = ctx.header(event.round + 1)
        if event.scores is None:
            return ctx.log.sign(ScoreCommitment(*header, b""))
        reveal = ScoreReveal(
            *header, ctx.derive("score", scoring.round), encode_scores(event.scores)
        )
        return [*ctx.log.sign(reveal), *self._commit(event.round)]

    def _commit(self, number: int) -> list[Effect]:
        """Commit to the logged reveal, if there is one. This also completes it after a crash."""
        ctx, tx = self._ctx, self._ctx.log.get(number + 1, queries.REVEAL_SLOT)
        if tx is None or not isinstance(reveal := m.parse(tx).statement, ScoreReveal):
            return []
        return ctx.log.sign(ScoreCommitment(*ctx.header(number + 1), queries.score_digest(reveal)))

    def _request(
        self, state: LedgerState, scoring: RoundScores, applied: StateAdvanced | None
    ) -> list[Effect]:
        ctx, number, decided = self._ctx, scoring.round, state.round_of(scoring.round)
        if decided is None or applied is None:
            return []
        is_at_base = (
            applied.root == scoring.base if scoring.base else applied.round == GENESIS_ROUND
        )
        if not is_at_base and applied.round != number:
            return []
        authors = set(scoring.authors)
        updates = tuple(item for item in decided.revealed if item.author in authors)
        reference = _reference(state, scoring, decided)
        if missing := self._missing(decided, (*updates, *reference)):
            return self._fetch(decided, missing)
        if not ctx.once("score", number):
            return []
        previous, self._previous = self._previous, updates
        trained = tuple(part for _, assignment in decided.assignments for part in assignment)
        seed = batch_seed(ctx.derive("score", scoring.round), updates)
        return [ScoreUpdates(number, scoring.base, updates, previous, trained, seed, reference)]

    def _vote_timeout(self, state: LedgerState, scoring: RoundScores, now: float) -> list[Effect]:
        ctx = self._ctx
        since = self._waiting_since.setdefault((scoring.round, scoring.sealed), now)
        if ctx.wait_until(since + ctx.waits.patience("open" if scoring.sealed else "commit"), now):
            return []
        header = ctx.header(state.current.number)
        return ctx.log.sign(ScoreTimeout(*header, scoring.round, scoring.sealed))
