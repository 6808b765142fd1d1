"""The rules of succession from version 5 on, which check a round's changes together.

``next_members`` takes the changes that votes have passed, and then those that features ask for.
Each group is made as a whole if the run can work with the result. Otherwise its changes are tried
one at a time. ``tests/support/membership_search.py`` checks these invariants exhaustively:

1. Every change is either made, or rejected with a reason.
2. Only a conviction leaves the run short of contributors or of committee members. Guests do not
   count here, so any number of them can leave.
3. Votes can always lead back to a run that is not short.
4. A convicted or slashed member has no seat in the next round, and never gets one again.
5. A continued run has the members that a next round would have had, without the guests.

All functions are pure. See ``docs/protocol/round.md``, "Membership changes".
"""

from __future__ import annotations

from collections.abc import Sequence

from torchbft.protocols.round.ledger.changes import Change, Replace
from torchbft.protocols.round.ledger.membership import guests
from torchbft.protocols.round.ledger.membership.bounds import bounds
from torchbft.protocols.round.ledger.membership.committee import committee_error
from torchbft.protocols.round.ledger.membership.roster import (
    Roster,
    Succession,
    apply_change,
    entry_error,
    size_error,
)
from torchbft.protocols.round.ledger.rules import enabled_rules
from torchbft.protocols.round.ledger.state import LedgerState


def next_members(state: LedgerState) -> Succession:
    """Return the members that would follow if the open round ended now."""
    return _succession(state, state.passed, automatic_changes(state))


def automatic_changes(state: LedgerState) -> list[Change]:
    """Return the changes that features ask for."""
    return [change for rules in enabled_rules(state) for change in rules.changes(state)]


def _succession(
    state: LedgerState, voted: Sequence[Change], automatic: Sequence[Change]
) -> Succession:
    found = _with_group(state, Succession(Roster.of(state)), voted, is_voted=True)
    remaining = [change for change in dict.fromkeys(automatic) if change not in found.made]
    return _with_group(state, found, remaining, is_voted=False)


def _with_group(
    state: LedgerState, before: Succession, changes: Sequence[Change], *, is_voted: bool
) -> Succession:
    """Make changes together, or else each one that the run can work with."""
    after = _with_valid(state, before, changes, is_voted=is_voted)
    if after.made == before.made or not (
        error := _roster_error(state, before.roster, after.roster)
    ):
        return after
    if len(changes) == 1:
        return before.rejecting(changes[0], error)
    for change in changes:
        before = _with_group(state, before, [change], is_voted=is_voted)
    return before


def _with_valid(
    state: LedgerState, found: Succession, changes: Sequence[Change], *, is_voted: bool
) -> Succession:
    """Make the changes that are valid in themselves, however few members they leave."""
    for change in changes:
        roster = found.roster
        error = entry_error(state, roster, change)
        error = error or _conflict_error(found.made, change)
        error = error or guests.guest_error(state, roster, change, is_voted=is_voted)
        if error:
            found = found.rejecting(change, error)
            continue
        roster = guests.after_change(roster, change, is_voted=is_voted)
        found = found.making(change, apply_change(roster, change, state.current.number))
    return found


def _conflict_error(made: Sequence[Change], change: Change) -> str | None:
    if isinstance(change, Replace) and any(other.name == change.name for other in made):
        return f"this round has already changed {change.name}"
    return None


def _roster_error(state: LedgerState, before: Roster, after: Roster) -> str | None:
    """Return why the run cannot work with a roster. A shortage may remain, but not grow."""
    old = guests.permanent_members(before)
    new = guests.permanent_members(after)
    if error := size_error(state.genesis, after) or committee_error(state, old, new):
        return error
    old_count = sum(member.contributor for member in old)
    count = sum(member.contributor for member in new)
    was_short = not old_count or bounds(state.genesis, old_count).error
    if was_short and count >= old_count:
        return None
    if not count:
        return "no contributor would be left"
    return bounds(state.genesis, count).error or None


# --- Before the round ends ------------------------------------------------------------------------


def vote_error(state: LedgerState, change: Change) -> str | None:
    """Return why a vote is invalid. It may rely on other votes to leave enough members."""
    if change in state.passed:
        return "the change has already passed"
    start = Succession(Roster.of(state))
    return dict(_with_valid(state, start, (*state.passed, change), is_voted=True).rejected).get(
        change
    )


def change_error(state: LedgerState, change: Change, others: Sequence[Change] = ()) -> str | None:
    """Return why a change would be rejected if it passed now, with ``others``, or None."""
    voted = [*dict.fromkeys((*state.passed, *others, change))]
    return vote_error(state, change) or dict(_succession(state, voted, ()).rejected).get(change)


def automatic_error(state: LedgerState, change: Change) -> str | None:
    """Return why a change would be rejected if a feature asked for it now, or None."""
    return dict(_succession(state, state.passed, [*automatic_changes(state), change]).rejected).get(
        change
    )
