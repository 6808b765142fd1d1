"""The judge role: have each decided round's updates scored, and bound the wait for the others."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from torchbft.primitives.effects import Effect
from torchbft.protocols.round.features.credit.scores import encode_scores
from torchbft.protocols.round.features.screening.interface import Screened, ScreenUpdates
from torchbft.protocols.round.features.screening.ledger import open_screening, score_rows
from torchbft.protocols.round.features.screening.records import (
    SCORES_SLOT,
    TIMEOUT_SLOT,
    OpenScreening,
    ScreenScores,
    ScreenTimeout,
)
from torchbft.protocols.round.ledger.messages import encode_bitmap
from torchbft.protocols.round.ledger.rules import steps_of
from torchbft.protocols.round.ledger.state import LedgerState, RoundState
from torchbft.protocols.round.roles.feature_role import FeatureRole
from torchbft.protocols.round.roles.interface import GENESIS_ROUND, StateAdvanced


@dataclass(slots=True)
class _ScreeningClock:
    """When this peer saw a round's screening open, and the seconds from then to each score."""

    round: int
    opened: float
    delays: list[float] = field(default_factory=list)


class ScreeningRole(FeatureRole):
    """Signs this peer's scores, and as a validator votes to stop waiting for the last judges."""

    inputs = (Screened,)
    _clock: _ScreeningClock | None = None
    _least_commit_timeout = math.inf

    def step(self, state: LedgerState, applied: StateAdvanced | None, now: float) -> list[Effect]:
        """Do this peer's part of the open screening, if there is one."""
        if (found := open_screening(state)) is None:
            return []
        screening, decided = found
        ctx = self._ctx
        effects: list[Effect] = []
        if ctx.me in screening.judges and ctx.log.get(decided.number, SCORES_SLOT) is None:
            effects += self._request(state, screening, decided, applied)
        is_voter = ctx.is_validator(decided)
        has_voted = ctx.log.get(decided.number, TIMEOUT_SLOT) is not None
        if is_voter and not has_voted:
            closes_at = self._closes_at(screening, decided, now)
            effects += [] if ctx.wait_until(closes_at, now) else self._vote_timeout(decided)
        return effects

    def on_input(self, event: Screened, state: LedgerState, now: float) -> list[Effect]:
        """Sign the scores or the abstention, unless the screening has closed."""
        found = open_screening(state)
        if found is None or found[0].round != event.round:
            return []
        scores = encode_scores(event.scores or ())
        return self._ctx.log.sign(ScreenScores(*self._ctx.header(event.round), scores))

    def _request(
        self,
        state: LedgerState,
        screening: OpenScreening,
        decided: RoundState,
        applied: StateAdvanced | None,
    ) -> list[Effect]:
        """Ask for the scores, once this peer has the round's start state and its payloads."""
        ctx = self._ctx
        number = decided.number
        if applied is None:
            return []
        is_initial = applied.round == GENESIS_ROUND
        if screening.base != (b"" if is_initial else applied.root):
            return []
        updates = decided.accepted
        if missing := self._missing(decided, updates):
            return self._fetch(decided, missing)
        if not ctx.once("screen", number):
            return []
        trained = tuple(part for _, assignment in decided.assignments for part in assignment)
        seed = ctx.derive("screen", number)
        steps = steps_of(state.genesis, decided)
        return [
            ScreenUpdates(
                number,
                screening.base,
                updates,
                decided.f_accepted,
                screening.max_dropped,
                trained,
                seed,
                tuple(steps[item.author] for item in updates if steps),
            )
        ]

    def _closes_at(self, screening: OpenScreening, decided: RoundState, now: float) -> float:
        """Return when to vote to close the screening."""
        if self._clock is None or self._clock.round != screening.round:
            self._clock = _ScreeningClock(screening.round, now)
        clock = self._clock
        clock.delays += [now - clock.opened] * (len(score_rows(decided)) - len(clock.delays))
        size = sum(item.payload_length for item in decided.accepted)
        return clock.opened + self._timeout(clock.delays, screening.f, size)

    def _timeout(self, delays: list[float], f: int, size: int) -> float:
        """Return the seconds that a screening may take, given the delays of its scores so far.

        Closing it without 2f + 1 scores would switch it off, so early Byzantine scores must not
        shorten that wait. It may take as long as fetching the payloads and training a round.
        """
        timeouts = self._ctx.timeouts
        training = timeouts.timeout("commit")
        self._least_commit_timeout = min(self._least_commit_timeout, training)
        if len(delays) > 2 * f:
            return max(timeouts.factor * delays[2 * f], timeouts.timeout("open"))
        fetching = timeouts.timeout("attest", size=size)
        if len(delays) <= f:  # an honest judge is still at work
            return fetching + training
        # The missing scores may now all be Byzantine. With overlap, this wait lengthens the next
        # commit timeout, so going by the current one would let them double it in every round.
        return max(fetching + self._least_commit_timeout, timeouts.factor * delays[f])

    def _vote_timeout(self, decided: RoundState) -> list[Effect]:
        """List the scores that this peer holds and the ledger lacks, and relay them."""
        ctx = self._ctx
        number = decided.number
        effects: list[Effect] = []
        listed: set[int] = set()
        for index, member in enumerate(decided.members):
            if member.name == ctx.me and ctx.log.get(number, SCORES_SLOT) is not None:
                listed.add(index)
                continue
            for tx in ctx.arrivals.txs(number, SCORES_SLOT, member.name):
                if ctx.application.validation_error(tx) is None:
                    listed.add(index)
                    effects += ctx.log.relay(tx)
        authors = encode_bitmap(listed, len(decided.members))
        return [*effects, *ctx.log.sign(ScreenTimeout(*ctx.header(number), authors))]
