"""How versions 1 to 4 change their members. Stored runs depend on every detail, so do not edit it.

Each change is checked alone, against the members that the earlier ones leave. Features put their
changes among those that votes have passed.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from torchbft.protocols.round.ledger.changes import (
    Change,
    Remove,
)
from torchbft.protocols.round.ledger.membership.bounds import bounds
from torchbft.protocols.round.ledger.membership.committee import committee_error
from torchbft.protocols.round.ledger.membership.roster import (
    Roster,
    Succession,
    apply_change,
    entry_error,
    size_error,
)
from torchbft.protocols.round.ledger.rules import Right, lacking, restrictions
from torchbft.protocols.round.ledger.state import (
    LedgerState,
    RoundMember,
    next_round_members,
)


def next_members(state: LedgerState) -> Succession:
    """Apply the passed changes in turn."""
    found = Succession(Roster.of(state))
    for change in state.passed:
        new = _try_change(found.roster, change, state)
        found = found.rejecting(change, new) if isinstance(new, str) else found.making(change, new)
    return found


def automatic_changes(state: LedgerState) -> list[Change]:
    """Return none, since features queue theirs with ``pass_without_vote``."""
    return []


def change_error(state: LedgerState, change: Change, others: Sequence[Change] = ()) -> str | None:
    """Return why a change is invalid now, or None. It cannot rely on ``others``."""
    if change in state.passed:
        return "the change has already passed"
    new = _try_change(next_members(state).roster, change, state)
    return new if isinstance(new, str) else None


vote_error = automatic_error = change_error


def pass_without_vote(state: LedgerState, change: Change) -> LedgerState:
    """Queue a feature's change if it is valid. Later versions ask the features instead."""
    if state.genesis.format.changes_members_together or change_error(state, change):
        return state
    return replace(state, passed=(*state.passed, change))


def final_roster(state: LedgerState) -> Roster:
    """Return what a continuation of version 4 inherits. It ignores the last round's votes."""
    leaving = {one.name for one in restrictions(state) if one.status == "leaving"}
    removals = tuple(x for x in state.passed if isinstance(x, Remove) and x.name in leaving)
    passed = removals if state.genesis.format.retries_slashed_removals else ()
    return next_members(replace(state, passed=passed)).roster


def _try_change(roster: Roster, change: Change, state: LedgerState) -> Roster | str:
    """Return the roster after a change, or the reason why the change is invalid."""
    if error := entry_error(state, roster, change):
        return error
    new = apply_change(roster, change, state.current.number)
    genesis = state.genesis
    if error := size_error(genesis, new):
        return error
    members = next_round_members(new.members)
    if genesis.format.checks_planned_members and roster.members is not state.members:
        state = replace(state, members=roster.members)  # with the applicants seated in this round
    before = next_round_members(roster.members)
    error = committee_error(state, before, members, lacking(state, Right.COUNTED))
    return error or _contributors_error(state, change, before, members) or new


def _contributors_error(
    state: LedgerState, change: Change, before: Sequence[RoundMember], after: Sequence[RoundMember]
) -> str:
    """Return why the aggregation rule cannot run after a change, or an empty string.

    If convictions have already left too few contributors, a change that keeps them all is allowed.
    """
    genesis, uncounted = state.genesis, lacking(state, Right.COUNTED)
    counted_before, counted_after = (
        sum(m.contributor and m.name not in uncounted for m in roster) for roster in (before, after)
    )
    contributors = sum(member.contributor for member in after)
    loses_counted = isinstance(change, Remove) and change.name not in uncounted
    if loses_counted and genesis.format.keeps_counted_contributors:
        contributors = counted_after  # those on probation cannot stand in for it
    if not contributors:
        return "no contributor would be left"
    error = bounds(genesis, contributors).error
    if error and genesis.format.checks_planned_members and counted_after >= counted_before:
        return "" if bounds(genesis, counted_before).error else error
    return error
