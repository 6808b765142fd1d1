"""When a run ends: which rounds use up ``training.rounds``, and votes to stop early.

Pure functions of the ledger state. A version 1 run ends after a fixed number of rounds, void ones
included. A version 2 run ends once that many rounds have counted, or once n - f contributors have
voted to stop. See ``docs/protocol/round.md``, "Ending a run".
"""

from __future__ import annotations

from torchbft.primitives.telemetry import VoteCount
from torchbft.protocols.round.ledger.membership.guests import permanent_jury
from torchbft.protocols.round.ledger.messages import STOP_SLOT
from torchbft.protocols.round.ledger.state import (
    CountedRounds,
    LedgerState,
    RoundPhase,
    RoundVerdict,
    StopVoters,
    extension,
    with_extension,
)

STOPPED_EARLY = "stopped early by vote"
"""``Finished.reason`` of a run that its contributors stopped."""


def rounds_used(state: LedgerState) -> int:
    """Return how much of ``training.rounds`` is used up. The current round must be over."""
    if not state.genesis.format.repeats_void_rounds:
        return state.current.number + 1
    return extension(state, CountedRounds).rounds


def has_rounds_left(state: LedgerState) -> bool:
    """Return whether another round follows the current one, which has just been decided."""
    return rounds_used(state) < state.genesis.rounds


def count_round(state: LedgerState, change: int) -> LedgerState:
    """Add 1 for a decided round, or -1 for a decided round that votes made void."""
    if not state.genesis.format.repeats_void_rounds:
        return state
    return with_extension(state, CountedRounds(rounds_used(state) + change))


def stop_voters(state: LedgerState) -> tuple[str, ...]:
    """Return the members whose vote to stop is on the ledger."""
    return extension(state, StopVoters).names


def collect_stop_votes(state: LedgerState) -> LedgerState:
    """Copy stop votes out of the per-round slots, so that they outlive their round and epoch."""
    slots = (*(slot for part in state.rounds for slot in part.slots), *state.early)
    known = stop_voters(state)
    new = {slot.author for slot in slots if slot.kind == STOP_SLOT}.difference(known)
    return with_extension(state, StopVoters(tuple(sorted(new.union(known))))) if new else state


def stop_count(state: LedgerState) -> VoteCount | None:
    """Return the tally of stop votes, or None if there are none or the run is ending anyway."""
    voters = stop_voters(state)
    if not voters or state.phase in (RoundPhase.ROOT, RoundPhase.FINISHED):
        return None
    jury = permanent_jury(state)
    missing = tuple(name for name in jury.members if name not in voters)
    return VoteCount("stop the run early", len(jury.members) - len(missing), jury.quorum, missing)


def has_stop_quorum(state: LedgerState) -> bool:
    """Return whether n - f of the current round's permanent contributors have voted to stop."""
    count = stop_count(state)
    return count is not None and count.votes >= count.needed


def is_stopped(state: LedgerState) -> bool:
    """Return whether stop votes dropped the open round, which then never gets a verdict."""
    return (
        state.phase in (RoundPhase.ROOT, RoundPhase.FINISHED)
        and state.current.verdict == RoundVerdict.PENDING
    )


def untrained_error(state: LedgerState) -> str | None:
    """Return why a run that is over has no result, or None if a round counted."""
    if state.signed is not None:
        return None
    if is_stopped(state):
        cause = "the members voted to stop before that"
    else:
        cause = f"every round was void (round {state.current.number}: {state.current.reason})"
    return f"no round counted, so the model is still the initial one: {cause}"
