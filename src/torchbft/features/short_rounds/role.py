"""End this peer's training while the others still wait for it.

A peer keeps the same accounts of waits as the others, so it knows when they will go on without it:

- Upon the round being able to go on, train for a part of the time that is left, and then have the
  trainer send what it has. If its last pace shows that not all steps would fit, do so sooner.
  Making all others wait would add only a few steps of one member.
- Upon the close of the commit window, do so at once. The update is too late, but shows that this
  peer takes part, so that the others wait for it again.
- Upon an update of fewer steps, commit to their number too.

No other member waits any longer for this. Whatever f members do, the round cannot go on before the
(f + 1)-th honest member has taken all its steps, so attackers cannot stop a peer any earlier.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import replace

from torchbft.features.short_rounds.ledger import encode_steps, settings_of
from torchbft.primitives.effects import Effect
from torchbft.primitives.ids import Round
from torchbft.protocols.round.ledger.state import LedgerState, RoundPhase
from torchbft.protocols.round.roles import interface as io
from torchbft.protocols.round.roles.context import RoundContext
from torchbft.protocols.round.roles.contributor import Contributor
from torchbft.protocols.round.roles.feature_role import FeatureRole
from torchbft.protocols.round.roles.window_voter import WindowVoter

USED_SHARE = 0.75
"""The part of its share and savings in which a peer trains on. The rest covers the way of its
commitment, and the differences between the peers' accounts."""

BRIEF_SHARE = 0.5
"""A peer that cannot take all its steps anyway uses this part of its share, and no savings."""

REACTION_MARGIN, RECENT_STOPS = 1.5, 3
"""A peer stops earlier by this multiple of the longest time that so many recent stops took. That
is the time to finish a step, and to encode and store the update."""


class ShortRoundRole(FeatureRole):
    """Stops the trainer in time, and declares how far it got."""

    def __init__(self, ctx: RoundContext, contributor: Contributor) -> None:
        super().__init__(ctx, contributor)
        self._voter = WindowVoter(ctx)
        self._training: list[Round] = []
        """The rounds whose trainer has neither answered nor been stopped."""
        self._stopped: tuple[int, float] | None = None
        """The latest round that was stopped while its window was open, and when."""
        self._reactions = deque[float](maxlen=RECENT_STOPS)
        self._needed = 0.0
        """The seconds that all steps took, or would have taken, in the last round."""

    def on_training(self, state: LedgerState, start: io.StartTraining) -> io.StartTraining:
        """Begin to watch a round's deadline."""
        self._training.append(start.round)
        return start

    def on_trained(self, event: io.Trained, now: float) -> io.Trained:
        """Time the round, and add the number of its steps if the trainer has left some out."""
        if self._stopped is not None and self._stopped[0] == event.round:
            self._reactions.append(now - self._stopped[1])
        else:
            self._reactions.append(0.0)  # one long pause must not shorten all later rounds
        self._training = [number for number in self._training if number > event.round]
        full = settings_of(self._ctx.application.state.genesis).steps
        self._needed = event.seconds * full / (event.steps or full)
        return replace(event, trace_root=encode_steps(event.steps))

    def step(
        self, state: LedgerState, applied: io.StateAdvanced | None, now: float
    ) -> list[Effect]:
        """Stop each round for which the time is up."""
        effects: list[Effect] = []
        for number in [*self._training]:
            is_open = (number, RoundPhase.COMMIT) == (state.current.number, state.phase)
            if is_open and self._ctx.wait_until(self._stop_time(state), now):
                continue
            if is_open:
                self._stopped = number, now
            self._training.remove(number)
            effects.append(io.StopTraining(number))
        return effects

    def _stop_time(self, state: LedgerState) -> float:
        """Return when to stop in the open round. Infinite while the round needs this peer."""
        wait = self._voter.open_wait(state)
        if wait is None or wait.ready_at == math.inf:
            return math.inf
        left = self._ctx.waits.deadline_for(wait, self._ctx.me) - wait.ready_at
        reaction = REACTION_MARGIN * max(self._reactions, default=0.0)
        extra = max(USED_SHARE * left - reaction, 0.0)
        factor = self._ctx.timing.factor
        if self._needed > factor * wait.elapsed:
            extra = min(extra, BRIEF_SHARE * (factor - 1) * wait.elapsed)
        return wait.ready_at + extra
