"""The judge role: have each attempt scored, and bound the wait for the other judges."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from torchbft.primitives.effects import Effect
from torchbft.protocols.round.features.credit.scores import encode_scores
from torchbft.protocols.round.features.screening import ledger
from torchbft.protocols.round.features.screening.interface import (
    Screened,
    ScreeningQuestion,
    ScreenUpdates,
)
from torchbft.protocols.round.features.screening.records import (
    SCORES_SLOT,
    TIMEOUT_SLOT,
    AttemptScores,
    AttemptTimeout,
    OpenScreening,
    ScreenScores,
    ScreenTimeout,
    StopNow,
)
from torchbft.protocols.round.features.screening.review import delays_stop
from torchbft.protocols.round.ledger.messages import encode_bitmap
from torchbft.protocols.round.ledger.progress import has_stop_quorum
from torchbft.protocols.round.ledger.rules import steps_of
from torchbft.protocols.round.ledger.state import LedgerState, RoundState
from torchbft.protocols.round.roles.feature_role import FeatureRole
from torchbft.protocols.round.roles.interface import GENESIS_ROUND, StateAdvanced
from torchbft.protocols.round.roles.state_follower import advance_effect

PATIENCE = 4
"""While more than f judges are silent, an attempt may take so many commit timeouts. One of them is
honest, so attackers cannot cause that wait."""


@dataclass(slots=True)
class _AttemptClock:
    """When this peer saw an attempt open, and the seconds from then to each score."""

    attempt: tuple[int, int]
    opened: float
    delays: list[float] = field(default_factory=list)


class ScreeningRole(FeatureRole):
    """Signs this peer's scores, and as a validator votes to stop waiting for the last judges."""

    inputs = (Screened,)
    _clock: _AttemptClock | None = None
    _least_commit_timeout = math.inf
    _repair_began = math.inf

    def step(self, state: LedgerState, applied: StateAdvanced | None, now: float) -> list[Effect]:
        """Do this peer's part of the open screening, if there is one."""
        effects = self._vote_stop_now(state, now)
        if (found := ledger.open_screening(state)) is None:
            return effects
        screening, decided = found
        ctx = self._ctx
        if ctx.me in screening.judges and not self._has_signed(state, decided, SCORES_SLOT):
            effects += self._request(state, screening, decided, applied)
        if ctx.is_validator(decided) and not self._has_signed(state, decided, TIMEOUT_SLOT):
            closes_at = self._closes_at(state, screening, decided, now)
            effects += [] if ctx.wait_until(closes_at, now) else self._vote_timeout(state, decided)
        return effects

    def on_input(self, event: Screened, state: LedgerState, now: float) -> list[Effect]:
        """Sign the scores or the abstention, unless the attempt is over."""
        if ledger.open_place(state) != (event.round, event.attempt):
            return []
        header = self._ctx.header(event.round)
        scores = encode_scores(event.scores or ())
        if not state.genesis.format.checks_candidates:
            return self._ctx.log.sign(ScreenScores(*header, scores))
        return self._ctx.log.sign(AttemptScores(*header, scores, event.attempt))

    def _has_signed(self, state: LedgerState, decided: RoundState, kind: str) -> bool:
        return self._ctx.log.get(decided.number, ledger.open_slot(state, kind)) is not None

    def _request(
        self,
        state: LedgerState,
        screening: OpenScreening,
        decided: RoundState,
        applied: StateAdvanced | None,
    ) -> list[Effect]:
        """Ask for the scores, once this peer has the round's states and its payloads."""
        ctx = self._ctx
        number = decided.number
        if applied is None:
            return []
        is_initial = applied.round == GENESIS_ROUND
        has_base = screening.base == (b"" if is_initial else applied.root)
        if not (applied.round == number if ledger.is_reviewing(state) else has_base):
            return []
        if missing := self._missing(decided, decided.accepted):
            return self._fetch(decided, missing)
        slot = ledger.open_slot(state, SCORES_SLOT)
        if not ctx.once(slot, number):
            return []
        attempt = ledger.open_attempt(state)
        trained = tuple(part for _, assignment in decided.assignments for part in assignment)
        seed = ctx.derive(slot, number)
        question = ScreeningQuestion(number, attempt, screening.max_dropped, seed, trained)
        kept = tuple(item for item in decided.accepted if item.author not in attempt.left_out)
        candidate = advance_effect(state, decided, kept, screening.base or applied.root)
        return [ScreenUpdates(question, candidate)]

    def _closes_at(
        self, state: LedgerState, screening: OpenScreening, decided: RoundState, now: float
    ) -> float:
        """Return when to vote to end the open attempt."""
        attempt = screening.round, ledger.open_attempt(state).number
        if self._clock is None or self._clock.attempt != attempt:
            self._clock = _AttemptClock(attempt, now)
        clock = self._clock
        arrived = len(ledger.score_rows(state, decided)) - len(clock.delays)
        clock.delays += [now - clock.opened] * arrived
        size = sum(item.payload_length for item in decided.accepted)
        # A slow member trains fewer steps, but has as much to judge as the others.
        steps = steps_of(state.genesis, decided)
        silent = ledger.silent_judges(state, screening, decided)
        paces = [max(steps.values()) / steps[name] if steps.get(name) else 1.0 for name in silent]
        return clock.opened + self._timeout(clock.delays, paces, screening.f, size)

    def _timeout(self, delays: list[float], paces: list[float], f: int, size: int) -> float:
        """Return the seconds that an attempt may take.

        Ending it without 2f + 1 scores weakens it, so early Byzantine scores must not shorten that
        wait. It may take as long as fetching the payloads and training a full round.

        Args:
            delays: Those of the scores so far.
            paces: How many times slower than the fastest member each silent judge trains.
            f: How many judges may be Byzantine.
            size: The bytes of the round's payloads.
        """
        timeouts = self._ctx.timeouts
        training = timeouts.timeout("commit")
        self._least_commit_timeout = min(self._least_commit_timeout, training)
        if len(delays) > 2 * f:
            return max(timeouts.factor * delays[2 * f], timeouts.timeout("open"))
        fetching = timeouts.timeout("attest", size=size)
        pace = max(paces, default=1.0)
        measured = timeouts.factor * delays[min(f, len(delays) - 1)] if delays else 0.0
        if len(paces) > f:
            if self._ctx.application.state.genesis.rounds == 1:
                # The closing round of a gossip run has no training to go by.
                measured = max(measured, timeouts.first_round)
            return fetching + pace * max(PATIENCE * training, measured)
        # The missing scores may now all be Byzantine. With overlap, this wait lengthens the next
        # commit timeout, so going by the current one would let them double it in every round.
        return fetching + pace * max(self._least_commit_timeout, measured)

    def _vote_timeout(self, state: LedgerState, decided: RoundState) -> list[Effect]:
        """List the scores that this peer holds and the ledger lacks, and relay them."""
        ctx = self._ctx
        number = decided.number
        effects: list[Effect] = []
        listed: set[int] = set()
        for index, member in enumerate(decided.members):
            if member.name == ctx.me and self._has_signed(state, decided, SCORES_SLOT):
                listed.add(index)
                continue
            for tx in ctx.arrivals.txs(number, ledger.open_slot(state, SCORES_SLOT), member.name):
                if ctx.application.validation_error(tx) is None:
                    listed.add(index)
                    effects += ctx.log.relay(tx)
        header = ctx.header(number)
        authors = encode_bitmap(listed, len(decided.members))
        vote = ScreenTimeout(*header, authors)
        if state.genesis.format.checks_candidates:
            vote = AttemptTimeout(*header, authors, ledger.open_attempt(state).number)
        return [*effects, *ctx.log.sign(vote)]

    def _vote_stop_now(self, state: LedgerState, now: float) -> list[Effect]:
        """End a stopped run at once if the user insists, or if too few train its repair round."""
        ctx = self._ctx
        current = state.current
        if not (has_stop_quorum(state) and delays_stop(state) and ctx.is_contributor(current)):
            return []
        if self._contributor.stop_requests < 2:
            if ledger.is_reviewing(state) or len(ctx.commitments(current)) >= current.m_min:
                return []
            self._repair_began = min(self._repair_began, now)
            if ctx.wait_until(self._repair_began + ctx.timeouts.timeout("commit"), now):
                return []
        return ctx.log.sign(StopNow(*ctx.header(current.number)))
