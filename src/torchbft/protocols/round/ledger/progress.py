"""When a run ends: which rounds use up ``training.rounds``, and votes to stop early.

Pure functions of the ledger state. A version 1 run ends after a fixed number of rounds, void ones
included. A version 2 run ends once that many rounds have counted, or once n - f contributors have
voted to stop. See ``docs/protocol/round.md``, "Ending a run".
"""

from __future__ import annotations

from collections.abc import Iterable

from torchbft.primitives.telemetry import VoteCount
from torchbft.protocols.round.ledger.membership.guests import permanent_jury
from torchbft.protocols.round.ledger.messages import GO_ON_SLOT, STOP_SLOT, Statement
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
    wishes = stop_wishes(x.statement for x in slots if x.kind in (STOP_SLOT, GO_ON_SLOT))
    known = stop_voters(state)
    voters = {name for name in (*known, *wishes) if wishes.get(name, True)}
    if has_stop_quorum(state):  # it has passed, and only waits for the last model's review
        voters.update(known)
    if voters == set(known):
        return state
    return with_extension(state, StopVoters(tuple(sorted(voters))))


def stop_wishes(statements: Iterable[Statement]) -> dict[str, bool]:
    """Return whether each author's latest word is to stop. Within a round, a withdrawal is last."""
    relevant = [x for x in statements if x.slot in (STOP_SLOT, GO_ON_SLOT)]
    relevant.sort(key=lambda statement: (statement.round, statement.slot == GO_ON_SLOT))
    return {statement.author: statement.slot == STOP_SLOT for statement in relevant}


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
    return f"no round counted, so the model is unchanged: {cause}"
