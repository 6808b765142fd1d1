"""The judge role: have each attempt scored, and bound the wait for the other judges."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from torchbft.features.scoring.ledger import encode_scores
from torchbft.features.screening.interface import Screened, ScreenUpdates
from torchbft.features.screening.ledger import transition
from torchbft.features.screening.ledger.attempts import ScreeningQuestion
from torchbft.features.screening.ledger.records import (
    SCORES_SLOT,
    TIMEOUT_SLOT,
    AttemptScores,
    AttemptTimeout,
    OpenScreening,
    ScreenScores,
    ScreenTimeout,
    StopNow,
)
from torchbft.features.screening.ledger.review import delays_stop
from torchbft.primitives.effects import Effect
from torchbft.protocols.round.ledger.messages import encode_bitmap
from torchbft.protocols.round.ledger.outcomes import without_all_payloads
from torchbft.protocols.round.ledger.progress import has_stop_quorum
from torchbft.protocols.round.ledger.rules import steps_of
from torchbft.protocols.round.ledger.state import Jury, LedgerState, RoundState
from torchbft.protocols.round.roles.feature_role import FeatureRole
from torchbft.protocols.round.roles.interface import GENESIS_ROUND, StateAdvanced
from torchbft.protocols.round.roles.state_follower import advance_effect
from torchbft.protocols.round.roles.wait import Wait

JUDGING_ROUNDS = 4
"""A trial can take far longer than the checks before it, but hardly so many rounds' training."""
MAX_PACE = 8.0
"""A judge that claims fewer steps gets at most so many times as long, since nothing checks that."""


@dataclass(frozen=True, slots=True)
class _OpenAttempt:
    """An attempt, and when this peer saw it open."""

    screening: OpenScreening
    scores_slot: str
    timeout_slot: str
    opened: float


class ScreeningRole(FeatureRole):
    """Signs this peer's scores, and as a validator votes to stop waiting for the last judges."""

    inputs = (Screened,)
    _attempt: _OpenAttempt | None = None
    _repair_began = math.inf
    _judging_began = -math.inf

    def step(self, state: LedgerState, applied: StateAdvanced | None, now: float) -> list[Effect]:
        """Do this peer's part of the open screening, if there is one."""
        effects = [*self._follow_attempts(state, now), *self._vote_stop_now(state, now)]
        if (found := transition.open_screening(state)) is None:
            return effects
        screening, decided = found
        ctx = self._ctx
        if ctx.me in screening.judges and not self._has_signed(state, decided, SCORES_SLOT):
            effects += self._request(state, screening, decided, applied, now)
        if ctx.is_validator(decided) and not self._has_signed(state, decided, TIMEOUT_SLOT):
            wait = self.open_wait(state)
            assert wait is not None, "an attempt is open"
            closes_at = ctx.waits.deadline(wait)
            effects += [] if ctx.wait_until(closes_at, now) else self._vote_timeout(state, decided)
        return effects

    def on_input(self, event: Screened, state: LedgerState, now: float) -> list[Effect]:
        """Sign the scores or the abstention, unless the attempt is over."""
        if transition.open_place(state) != (event.round, event.attempt):
            return []
        slot = transition.open_slot(state, SCORES_SLOT)
        self._ctx.arrivals.record(event.round, slot, self._ctx.me, now)
        header = self._ctx.header(event.round)
        scores = encode_scores(event.scores or ())
        if not state.genesis.format.checks_candidates:
            return self._ctx.log.sign(ScreenScores(*header, scores))
        return self._ctx.log.sign(AttemptScores(*header, scores, event.attempt))

    def _has_signed(self, state: LedgerState, decided: RoundState, kind: str) -> bool:
        return self._ctx.log.get(decided.number, transition.open_slot(state, kind)) is not None

    def _request(
        self,
        state: LedgerState,
        screening: OpenScreening,
        decided: RoundState,
        applied: StateAdvanced | None,
        now: float,
    ) -> list[Effect]:
        """Ask for the scores, once this peer has the round's states and its payloads."""
        ctx = self._ctx
        number = decided.number
        if applied is None:
            return []
        is_initial = applied.round == GENESIS_ROUND
        has_base = screening.base == (b"" if is_initial else applied.root)
        if not (applied.round == number if transition.is_reviewing(state) else has_base):
            return []
        if missing := self._missing(decided, decided.accepted):
            return self._fetch(decided, missing)
        slot = transition.open_slot(state, SCORES_SLOT)
        if not ctx.once(slot, number):
            return []
        self._judging_began = now
        attempt = transition.open_attempt(state)
        trained = tuple(part for _, assignment in decided.assignments for part in assignment)
        seed = ctx.derive(slot, number)
        question = ScreeningQuestion(number, attempt, screening.max_dropped, seed, trained)
        kept = tuple(item for item in decided.accepted if item.author not in attempt.left_out)
        candidate = advance_effect(state, decided, kept, screening.base or applied.root)
        return [ScreenUpdates(question, candidate)]

    def open_wait(self, state: LedgerState) -> Wait | None:
        """Return the scores that the open attempt waits for."""
        attempt = self._attempt
        decided = state.round_of(attempt.screening.round) if attempt else None
        if attempt is None or decided is None:
            return None
        ctx = self._ctx
        judges = attempt.screening.judges
        jury = Jury(decided.number, judges, attempt.screening.f)
        answers = dict(ctx.arrivals.times(decided.number, attempt.scores_slot))
        silent = frozenset(judges).difference(answers)
        # A slow member trains fewer steps, but has as much to judge as the others.
        steps = steps_of(state.genesis, decided)
        paces = (max(steps.values()) / steps[name] for name in silent if steps.get(name))
        pace = min(max(paces, default=1.0), MAX_PACE)
        training = pace * ctx.waits.usual("commit")
        needs_slow_judge = pace > 1 and len(transition.score_rows(state, decided)) <= 2 * jury.f
        return Wait(
            phase="screen",
            round=decided.number,
            start=attempt.opened,
            jury=jury,
            permanent=ctx.without_guests(jury),
            owing=silent,
            awaited=frozenset(judges),
            answers=answers,
            needed=jury.quorum,
            usual_work=JUDGING_ROUNDS * training + ctx.waits.usual("attest"),
            slow_training=training if needs_slow_judge else 0.0,
            fetching=without_all_payloads(decided),
            own_work=answers.get(ctx.me, math.inf) - self._judging_began,
        )

    def _follow_attempts(self, state: LedgerState, now: float) -> list[Effect]:
        """Account for an attempt that has ended, and note when the next one opens."""
        found = transition.open_screening(state)
        slot = transition.open_slot(state, SCORES_SLOT)
        before = self._attempt
        if found and before and (found[0], slot) == (before.screening, before.scores_slot):
            return []
        effects: list[Effect] = []
        if before is not None and (wait := self.open_wait(state)) is not None:
            decided = state.round_of(wait.round)
            if decided is not None and not decided.is_quorum(decided.authors(before.timeout_slot)):
                wait = replace(wait, awaited=wait.awaited - wait.missing)  # nobody waited for them
            effects += self._ctx.waits.settle(wait, now)
        timeout_slot = transition.open_slot(state, TIMEOUT_SLOT)
        self._attempt = _OpenAttempt(found[0], slot, timeout_slot, now) if found else None
        return effects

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
            for tx in ctx.arrivals.txs(
                number, transition.open_slot(state, SCORES_SLOT), member.name
            ):
                if ctx.application.validation_error(tx) is None:
                    listed.add(index)
                    effects += ctx.log.relay(tx)
        header = ctx.header(number)
        authors = encode_bitmap(listed, len(decided.members))
        vote = ScreenTimeout(*header, authors)
        if state.genesis.format.checks_candidates:
            vote = AttemptTimeout(*header, authors, transition.open_attempt(state).number)
        return [*effects, *ctx.log.sign(vote)]

    def _vote_stop_now(self, state: LedgerState, now: float) -> list[Effect]:
        """End a stopped run at once if the user insists, or if too few train its repair round."""
        ctx = self._ctx
        current = state.current
        if not (has_stop_quorum(state) and delays_stop(state) and ctx.is_contributor(current)):
            return []
        if self._contributor.stop_requests < 2:
            if transition.is_reviewing(state) or len(ctx.commitments(current)) >= current.m_min:
                return []
            self._repair_began = min(self._repair_began, now)
            if ctx.wait_until(self._repair_began + ctx.waits.patience("commit"), now):
                return []
        return ctx.log.sign(StopNow(*ctx.header(current.number)))
