"""The role that keeps this peer's model state in step with the ledger.

Copying a state can take many rounds. The rounds that are decided meanwhile are remembered, and are
aggregated one by one once the copy has arrived. A light member applies each round's aggregate
instead, and copies no state while the validators still serve the aggregates that it lacks.
"""

from __future__ import annotations

from torchbft.primitives.effects import Effect
from torchbft.primitives.ids import Round
from torchbft.protocols.round.ledger.messages import PayloadStatus
from torchbft.protocols.round.ledger.outcomes import payload_holders
from torchbft.protocols.round.ledger.rules import (
    aggregated_updates,
    has_light_members,
    is_light,
    step_inputs,
    steps_of,
)
from torchbft.protocols.round.ledger.state import (
    LedgerState,
    PayloadRef,
    RoundState,
    RoundVerdict,
    SignedRoot,
)
from torchbft.protocols.round.roles import interface as io
from torchbft.protocols.round.roles.aggregates import SERVED_ROUNDS, AggregateExchange
from torchbft.protocols.round.roles.context import RoundContext
from torchbft.protocols.round.roles.relays import is_relayed
from torchbft.protocols.round.roles.results import RoundResults
from torchbft.protocols.round.roles.root_certifier import RootCertifier

MAX_BACKLOG = 64
"""The most rounds that may be decided while one copy of the state is in progress."""


class StateFollower:
    """Aggregates each decided round, or copies a signed state if this peer cannot.

    Attributes:
        applied: The model state that the host last reported. None before the first report, and
            while the host rolls back a void round.
    """

    def __init__(
        self,
        ctx: RoundContext,
        roots: RootCertifier,
        aggregates: AggregateExchange,
        results: RoundResults,
    ) -> None:
        self._ctx, self._roots, self._aggregates, self._results = ctx, roots, aggregates, results
        self.applied: io.StateAdvanced | None = None
        self._copied_round: int | None = None
        self._backlog: dict[int, tuple[SignedRoot | None, RoundState]] = {}
        """The decided rounds that are not applied yet, each with the state that it starts from."""
        self._first_copy: int | None = None
        """While catching up, the round of the oldest state that was requested."""
        self._caught_up_in: int | None = None
        self._replaying = (-1, 0.0)
        """The latest signed round whose data this peer began to wait for, and when."""

    @property
    def computed(self) -> io.StateAdvanced | None:
        """``applied``, unless it was copied. A peer votes only for roots that it computed."""
        return None if self.applied and self.applied.round == self._copied_round else self.applied

    def is_at(self, signed: SignedRoot | None) -> bool:
        """Return whether this peer holds that state. None stands for the initial state."""
        if self.applied is None:
            return False
        if signed is None:
            return self.applied.round == io.GENESIS_ROUND
        return (self.applied.round, self.applied.root) == (signed.round, signed.root)

    def training_root(self, state: LedgerState) -> bytes | None:
        """Return this peer's root if it is the newest signed one, the only one to train from."""
        if self.applied is None or self._roots.is_waiting(state):
            return None
        return self.applied.root if self.is_at(self._roots.newest_root(state)) else None

    def is_catching_up(self, state: LedgerState) -> bool:
        """Return whether this peer has been behind at any time in the current round."""
        return self._first_copy is not None or self._caught_up_in == state.current.number

    def drop_round(self, number: Round, reason: str) -> io.DropRound:
        """Discard a void round. If it was applied, wait for the host to report the rollback."""
        if self.applied is not None and self.applied.round == number:
            self.applied = None
        self._backlog.pop(number, None)
        self._results.record_void(number, reason)
        return io.DropRound(number, reason)

    def advance(self, state: LedgerState, now: float) -> list[Effect]:
        """Take the next step towards the state after the newest decided round."""
        applied = self.applied
        if applied is None:
            return []
        if (reason := _void_reason(state, applied.round)) is not None:
            return [self.drop_round(applied.round, reason)]
        # One batch of blocks can both decide and sign a round.
        for base, decided in self._ctx.application.signed_rounds:
            if decided.number <= self._newest_covered(applied):
                continue
            is_recent = state.round_of(decided.number) or self._is_served(state, decided)
            if is_recent or self._first_copy is not None:
                self._remember(base, decided, applied.round)
        if (unsigned := state.unsigned_round) is not None:
            self._remember(state.signed, unsigned, applied.round)
        newest = self._roots.newest_root(state)
        if self._first_copy is not None and self.is_at(newest):
            self._first_copy, self._caught_up_in = None, state.current.number
        if newest is not None and applied.round == newest.round and applied.root != newest.root:
            return self._copy_state(state, newest, applied)
        has_copied = self._first_copy is not None and applied.round >= self._first_copy
        for number, (base, decided) in self._backlog.items():
            is_usable = has_copied or self._is_served(state, decided)
            known = state.round_of(number) or (decided if is_usable else None)
            is_ahead = known and known.verdict == RoundVerdict.DECIDED and number > applied.round
            if known is not None and is_ahead and self.is_at(base):
                return self._aggregate(state, known, applied, now)
        if newest is not None and applied.round < newest.round:
            return self._copy_state(state, newest, applied)
        return []

    def fetch_aggregates(self, state: LedgerState, now: float) -> list[Effect]:
        """As a light member, fetch the aggregates of the rounds that are still to be applied."""
        if self.applied is None or not has_light_members(state):
            return []
        covered = self._newest_covered(self.applied)
        ahead = (self._backlog[number][1] for number in sorted(self._backlog) if number > covered)
        wanted = [decided for decided in ahead if is_light(state, decided, self._ctx.me)]
        return self._aggregates.obtain(state, wanted, now)

    def _newest_covered(self, applied: io.StateAdvanced) -> int:
        """Return the last round that is part of this peer's state, or of one that it copies."""
        return applied.round if self._first_copy is None else max(applied.round, self._first_copy)

    def _is_served(self, state: LedgerState, decided: RoundState) -> bool:
        is_recent = decided.number >= state.current.number - SERVED_ROUNDS
        return is_recent and is_light(state, decided, self._ctx.me)

    def _remember(self, base: SignedRoot | None, decided: RoundState, applied: int) -> None:
        if decided.number not in self._backlog:
            oldest = max(applied, decided.number - MAX_BACKLOG)
            self._backlog = {k: v for k, v in self._backlog.items() if k > oldest}
            self._backlog[decided.number] = (base, decided)

    def _aggregate(
        self, state: LedgerState, decided: RoundState, applied: io.StateAdvanced, now: float
    ) -> list[Effect]:
        """Aggregate once all accepted payloads are here. Copy the state if they take too long."""
        ctx, number = self._ctx, Round(decided.number)
        if (kept := aggregated_updates(state, decided)) is None:
            return []
        if is_light(state, decided, ctx.me):
            return self._apply_aggregate(state, decided, applied, now)
        accepted, _ = step_inputs(state.genesis.format, decided, kept)
        missing = [x for x in accepted if ctx.arrivals.status(number, x) != PayloadStatus.HELD]
        if not missing:
            return self._step(state, decided, applied)
        effects: list[Effect] = []
        for item in missing:
            if ctx.once("fetch-accepted", number, item.author):
                relayed = is_relayed(state, decided, item.author, item.payload_length)
                spared = (ctx.me, item.author) if relayed else (ctx.me,)
                holders = tuple(x for x in payload_holders(decided, item.author) if x not in spared)
                effects.append(io.FetchPayload.of(number, item, holders))
        newest, quorum_at = self._roots.newest_root(state), self._roots.quorum_at
        if newest is None or newest.round < number:
            return effects
        # The latest quorum keeps moving, or this peer has seen it only on the ledger.
        if quorum_at is None or state.round_of(number) is None:
            quorum_at = self._waiting_since(number, now)
        if self._awaits_transfers(quorum_at, "attest", [x.payload_root for x in missing], now):
            return effects
        return [*effects, *self._copy_state(state, newest, applied)]

    def _apply_aggregate(
        self, state: LedgerState, decided: RoundState, applied: io.StateAdvanced, now: float
    ) -> list[Effect]:
        """Step once the aggregate is here. Copy the state if it is late: a restart deletes it."""
        number, newest = decided.number, self._roots.newest_root(state)
        if (aggregate := self._aggregates.held(number)) is not None:
            return self._step(state, decided, applied, aggregate)
        if newest is None or newest.round < number:
            return []
        since = self._waiting_since(number, now)
        is_early = self._awaits_transfers(since, "root", self._aggregates.fetched(number), now)
        return [] if is_early else self._copy_state(state, newest, applied)

    def _awaits_transfers(self, since: float, phase: str, roots: list[bytes], now: float) -> bool:
        """A state is larger than a round's data, so copy it only if that transfer stalls."""
        waits = self._ctx.waits
        progress_at = self._ctx.arrivals.last_progress(roots)
        at = waits.end_of_transfer(since, waits.patience(phase), progress_at)
        return self._ctx.wait_until(at, now)

    def _waiting_since(self, number: int, now: float) -> float:
        self._replaying = self._replaying if self._replaying[0] == number else (number, now)
        return self._replaying[1]

    def _step(
        self,
        state: LedgerState,
        decided: RoundState,
        applied: io.StateAdvanced,
        aggregate: bytes = b"",
    ) -> list[Effect]:
        kept = aggregated_updates(state, decided)
        if decided.agreed is None or kept is None or not self._ctx.once("advance", decided.number):
            return []
        return [advance_effect(state, decided, kept, applied.root, aggregate)]

    def _copy_state(
        self, state: LedgerState, newest: SignedRoot, applied: io.StateAdvanced
    ) -> list[Effect]:
        is_outdated = self._first_copy is not None and applied.round >= self._first_copy
        if not self._ctx.once("copy", newest.round, str(applied.round) if is_outdated else ""):
            return []
        if self._first_copy is None:
            self._first_copy = newest.round
        self._copied_round = newest.round
        number, signers = Round(newest.round), self._roots.signers(state, newest)
        if applied.round == newest.round:
            return [io.Diverged(number, applied.root, newest.root, signers)]
        return [io.CatchUp(number, newest.root, signers)]


def advance_effect(
    state: LedgerState,
    decided: RoundState,
    kept: tuple[PayloadRef, ...],
    from_root: bytes,
    aggregate: bytes = b"",
) -> io.Advance:
    """Return the effect that applies a decided round, of whose updates the rule gets ``kept``."""
    assert decided.agreed is not None, "the round is decided"
    payloads, left_out = step_inputs(state.genesis.format, decided, kept)
    steps = tuple(steps_of(state.genesis, decided).items())
    number = Round(decided.number)
    f = decided.f_accepted
    return io.Advance(number, payloads, decided.agreed, from_root, f, steps, aggregate, left_out)


def _void_reason(state: LedgerState, number: int) -> str | None:
    """Return why a round that this peer has applied is now void, or None if it stands.

    The state holds only two rounds. An older round that is newer than the last signed root can only
    have been voted void.
    """
    known = state.round_of(number)
    if known is not None:
        return known.reason if known.verdict == RoundVerdict.VOID else None
    signed = state.signed.round if state.signed is not None else io.GENESIS_ROUND
    return "voted void" if signed < number < state.current.number else None
