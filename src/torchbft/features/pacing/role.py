"""The contributor's timing: measure its speed, give up a hopeless round, and declare its pace.

The *target* of a round is how long a full round takes at the (f + 1)-th fastest member. Whatever f
members do, it lies between the times of two honest ones. A member that would take longer declares
the steps that fit. Only its own steps depend on what it measures or claims.

Fewer steps save neither the time to encode an update nor, with overlap, the wait for the previous
round. If those were scaled with the steps, a member that was late once would never recover.

With overlap, a member that is ahead holds its commitment back for most of its training time. The
timeouts and the target then reflect how long training takes, and not how far ahead it is.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from torchbft.features.pacing.ledger.records import Paces, PaceSettings
from torchbft.features.pacing.ledger.statements import Pace
from torchbft.features.pacing.ledger.transition import (
    full_steps,
    steps_of,
    upcoming_assignment,
)
from torchbft.primitives.effects import Effect
from torchbft.primitives.ids import Round
from torchbft.protocols.round.ledger.outcomes import without_all_payloads
from torchbft.protocols.round.ledger.state import LedgerState, RoundPhase, extension, feature
from torchbft.protocols.round.roles import interface as io
from torchbft.protocols.round.roles.context import RoundContext
from torchbft.protocols.round.roles.contributor import Contributor
from torchbft.protocols.round.roles.feature_role import FeatureRole

AIM = 0.95
"""A slow member aims to finish at this fraction of the target, so that nobody waits for it."""

TOLERANCE, JITTER_SECONDS = 1.1, 0.05
"""A member keeps all its steps while they take at most this multiple of the target, plus this."""

GIVE_UP, GIVE_UP_IF_NEEDED, GRACE_SECONDS = 1.25, 2.0, 0.5
"""Multiples of the target at which a member gives up a round, depending on whether the round can
count without it, and the least delay for that. A needed member gives up only before it has timed a
round, since that voids the round. Its time counts from when it could begin."""

STEADY_ROUNDS = (1, 4, 16, 64)
"""After the first void round that a member has given up, the second and so on, it does not raise
its steps for so many rounds. An attacker could otherwise raise and lower the target in turn, and
withhold its update whenever that makes an honest member late."""

HOLD = 0.9
"""With overlap, a commitment is not sent before this fraction of its training time has passed."""


@dataclass(slots=True)
class _Attempt:
    """One round of this peer's training.

    Attributes:
        start: When the clock for this round started.
        ready_at: When the trainer could begin: later than ``start`` if it had to copy the state.
        excused: The seconds after ``start`` in which it was fetching a decided payload.
        head_start: The seconds from ``start`` until the agreed model was there. 0 without overlap.
        result: Once it has ended: its steps, its seconds, and how many of those the steps took.
    """

    start: float
    steps: int
    ready_at: float = 0.0
    excused: float = 0.0
    head_start: float | None = None
    result: tuple[int, float, float] | None = None
    is_stopped: bool = False


class Pacer(FeatureRole):
    """Passes the trainer's results on to ``Contributor``, and times them."""

    inputs = (io.Trained, io.Abstained)

    def __init__(self, ctx: RoundContext, contributor: Contributor) -> None:
        super().__init__(ctx, contributor)
        settings = feature(ctx.application.state, PaceSettings)
        assert settings is not None, "the run has unequal steps or overlap"
        self._settings = settings
        self._attempts: dict[int, _Attempt] = {}
        self._held: tuple[float, io.Trained] | None = None
        self._target: float | None = None
        self._training_seconds = 0.0
        self._has_timed = False
        self._given_up: int | None = None
        self._void_rounds = 0
        self._steady_until = 0

    def on_phase(self, state: LedgerState, now: float) -> None:
        """Note that the ledger has entered a phase."""
        if self._settings.overlap and state.phase == RoundPhase.REVEAL:
            self._ctx.head_start = (state.current.number + 1, now)
            self._ctx.waits.hidden_until = now + HOLD * self._training_seconds
        has_caused_void = state.void_streak and self._given_up == state.current.number - 1
        if state.phase == RoundPhase.COMMIT and has_caused_void:
            rounds = STEADY_ROUNDS[min(self._void_rounds, len(STEADY_ROUNDS) - 1)]
            self._steady_until = state.current.number + rounds
            self._void_rounds += 1

    def on_training(self, state: LedgerState, start: io.StartTraining) -> io.StartTraining:
        """Begin to time a round, and with overlap add the samples of the next."""
        ctx = self._ctx
        if ctx.phase_start is not None:
            recent = list(self._attempts.items())[-1:]
            steps = steps_of(state.genesis, state.current).get(ctx.me, 0)
            self._attempts = dict(recent) | {start.round: _Attempt(ctx.phase_start, steps)}
        self._note_own_training(None)
        return replace(start, upcoming=upcoming_assignment(state, ctx.me))

    def on_input(
        self, event: io.Trained | io.Abstained, state: LedgerState, now: float
    ) -> list[Effect]:
        """Take the trainer's result."""
        if isinstance(event, io.Trained):
            return self._on_trained(event, state, now)
        return self._on_abstained(event, state, now)

    def _on_trained(self, event: io.Trained, state: LedgerState, now: float) -> list[Effect]:
        """Commit to an update, or hold it until ``step`` does."""
        self._training_seconds = event.seconds
        self._note_own_training(event.seconds)
        if (attempt := self._attempts.get(event.round)) is not None:
            due = attempt.start + HOLD * event.seconds
            if self._settings.overlap and now < due:
                self._held, attempt.is_stopped = (due, event), True
                return []
            seconds = now - attempt.start - attempt.excused
            attempt.result = (event.steps or attempt.steps, seconds, event.seconds)
        return self._contributor.on_trained(event, state, now)

    def _on_abstained(self, event: io.Abstained, state: LedgerState, now: float) -> list[Effect]:
        """Abstain. If the trainer gave up, first declare a pace for the rounds to come."""
        self._note_own_training(0.0)
        attempt = self._attempts.pop(event.round, None)
        effects: list[Effect] = []
        if attempt is not None and attempt.steps and event.steps:
            effects = self._declare(state, event.steps, now - attempt.start - attempt.excused)
        return [*effects, *self._contributor.on_abstained(event, state, now)]

    def _note_own_training(self, seconds: float | None) -> None:
        if self._settings.overlap:
            self._ctx.waits.own_training = seconds

    def step(
        self, state: LedgerState, applied: io.StateAdvanced | None, now: float
    ) -> list[Effect]:
        """Release a held update, stop a trainer that is too slow, or declare a new pace."""
        effects: list[Effect] = []
        if self._held is not None and not self._ctx.wait_until(self._held[0], now):
            (_, event), self._held = self._held, None
            effects += self._on_trained(event, state, now)
        for number, attempt in list(self._attempts.items()):
            if not attempt.steps:
                effects += self._skip_missed_round(state, number, attempt)
                continue
            if attempt.head_start is None:
                attempt.ready_at = now
                attempt.excused = min(now - attempt.start, self._fetching_time(state, number))
                attempt.head_start = now - attempt.start if self._settings.overlap else 0.0
            self._update_target(state, self._settings, number, attempt.start)
            is_open = (number, RoundPhase.COMMIT) == (state.current.number, state.phase)
            if attempt.result is not None and not is_open:
                del self._attempts[number]
                effects += self._declare(state, *attempt.result, attempt.head_start)
            elif attempt.result is None and not attempt.is_stopped:
                attempt.is_stopped = not is_open or self._is_overdue(state, attempt, now)
                if attempt.is_stopped:
                    self._given_up = number
                    effects.append(io.StopTraining(Round(number)))
        return effects

    def _skip_missed_round(
        self, state: LedgerState, number: int, attempt: _Attempt
    ) -> list[Effect]:
        """Give up a closed round, or with overlap an inactive member would never catch up."""
        known = state.round_of(number)
        is_open = (number, RoundPhase.COMMIT) == (state.current.number, state.phase)
        is_expected = known is not None and self._ctx.me in known.expected
        if is_open or is_expected or attempt.result is not None or attempt.is_stopped:
            return []
        attempt.is_stopped = True
        return [io.StopTraining(Round(number))]

    def _fetching_time(self, state: LedgerState, number: int) -> float:
        """An author that sends its payload only to others must not cost this member its steps."""
        before = state.round_of(number - 1)
        if self._settings.overlap or before is None:
            return 0.0
        return self._ctx.waits.fetch_seconds * (self._ctx.me in without_all_payloads(before))

    def _update_target(
        self, state: LedgerState, settings: PaceSettings, number: int, start: float
    ) -> None:
        known = state.round_of(number)
        if known is None or len(arrived := self._ctx.commitments(known)) <= known.f:
            return
        most, steps = full_steps(state.genesis, settings), steps_of(state.genesis, known)
        times = (
            max(at - start, 0.0) * most / steps.get(name, most) for name, at in arrived.items()
        )
        self._target = sorted(times)[known.f]

    def _is_overdue(self, state: LedgerState, attempt: _Attempt, now: float) -> bool:
        current = state.current
        count = len(self._ctx.commitments(current))
        if self._target is None or count <= current.f:
            return False
        # A trainer stops only between steps, so giving up a single step saves no time.
        if attempt.steps == 1:
            return False
        # Attackers can skew this member's target, and withhold the reveals that it counts on.
        # That must not make two rounds in a row void.
        if state.void_streak:
            return False
        start, factor = attempt.start + attempt.excused, GIVE_UP
        if count < current.m_min:
            if self._has_timed:
                return False
            start, factor = attempt.ready_at, GIVE_UP_IF_NEEDED
        allowed = max(factor * self._target, self._target + GRACE_SECONDS)
        return not self._ctx.wait_until(start + allowed, now)

    def _declare(
        self,
        state: LedgerState,
        steps: int,
        seconds: float,
        trained: float = 0.0,
        free: float = 0.0,
    ) -> list[Effect]:
        """Declare the steps that fit in the target.

        Args:
            state: The ledger state.
            steps: The steps of the last attempt.
            seconds: How long that took in all.
            trained: How long the steps took, or 0 if that is not known.
            free: The head start. Steps within it do not delay the commitment.
        """
        ctx = self._ctx
        if self._target is None:
            return []
        self._has_timed = True
        fitting = most = full_steps(state.genesis, self._settings)
        trained = min(trained or seconds, seconds)
        fixed = seconds - max(trained, free)
        if max(trained * most / steps, free) + fixed > TOLERANCE * self._target + JITTER_SECONDS:
            available = max(AIM * self._target - fixed, free)
            fitting = max(int(min(steps * available / trained, most)), 1) if trained else most
        declared = dict(extension(state, Paces).declared).get(ctx.me, most)
        is_steady = state.current.number < self._steady_until
        if fitting == declared or (is_steady and fitting > declared):
            return []
        return ctx.log.sign(Pace(*ctx.header(state.current.number), fitting))
