"""Guests: members that got their seat without a vote, and on which the run never relies.

The other members are *permanent*. Runs before version 5 have only those.

- Upon a commit window that closes without a guest's commitment or abstention, even a late one for
  the round before, count a *missed* round. Void rounds count too.
- Upon a void round in which a guest delivers no update, count a *failed* round. In version 5, it
  must have answered in time.
- Upon ``AWAY_ROUNDS`` of either kind, the guest is *away*. It is then not on the jury, so n, f and
  ``m_min`` shrink.
- Upon its next commitment, or after failed rounds its next delivered update, it is back.
- Upon a vote that removes or replaces a member, bar its identity from a guest's seat.

See ``docs/protocol/round.md``, "Guests", for what this assumes.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection

from msgspec.structs import replace

from torchbft.protocols.round.ledger.changes import (
    Admit,
    Change,
    Remove,
    Replace,
)
from torchbft.protocols.round.ledger.jury import counted
from torchbft.protocols.round.ledger.membership.bounds import bounds, feasible_bounds
from torchbft.protocols.round.ledger.membership.roster import Roster
from torchbft.protocols.round.ledger.messages import ABSTAIN_SLOT
from torchbft.protocols.round.ledger.state import (
    Guest,
    Guests,
    Jury,
    LedgerState,
    RoundMember,
    extension,
    next_round_members,
    with_extension,
)

AWAY_ROUNDS = 2


def guest_names(state: LedgerState) -> set[str]:
    """Return the members that are guests."""
    return {guest.name for guest in extension(state, Guests).seated}


def away_guests(state: LedgerState) -> list[Guest]:
    """Return those that are away. One that is still starting is not."""
    seated = extension(state, Guests).seated
    arrived = (guest for guest in seated if guest.has_arrived)
    return [guest for guest in arrived if max(guest.missed, guest.failed) >= AWAY_ROUNDS]


def permanent_members(roster: Roster) -> list[RoundMember]:
    """Return the members of a round that would open with this roster, without the guests."""
    names = {guest.name for guest in roster.guests.seated}
    return [member for member in next_round_members(roster.members) if member.name not in names]


def permanent_jury(state: LedgerState) -> Jury:
    """Return the open round's jury without the guests, and with an f of its own."""
    current = state.current
    jurors = counted(state, (member.name for member in current.contributors))
    names = jurors - guest_names(state)
    f = current.f if names == jurors else feasible_bounds(state.genesis, len(names)).f
    others = tuple(member.name for member in current.contributors if member.name not in names)
    return Jury(current.number, tuple(sorted(names)), f, others)


def guest_error(
    state: LedgerState, roster: Roster, change: Change, *, is_voted: bool
) -> str | None:
    """Return why a change cannot seat or replace a guest, or None."""
    if isinstance(change, Replace) and any(x.name == change.name for x in roster.guests.seated):
        return f"{change.name} is a guest, and can apply again with new keys"
    if is_voted or not isinstance(change, Admit):
        return None
    if change.identity in roster.guests.barred:
        return f"{change.name} was voted out, so only a vote can admit it again"
    contributors = sum(member.contributor for member in next_round_members(roster.members))
    return bounds(state.genesis, contributors + 1).error or None


def after_change(roster: Roster, change: Change, *, is_voted: bool) -> Roster:
    """Return the roster with the guests that a valid change leaves, before its record changes."""
    seated = roster.guests.seated
    barred = set(roster.guests.barred)
    if isinstance(change, Admit):
        barred.discard(change.identity)
        if not is_voted:
            seated = (*seated, Guest(change.name))
    elif isinstance(change, Remove | Replace):
        seated = tuple(guest for guest in seated if guest.name != change.name)
        if is_voted:
            barred.update(x.identity for x in roster.members if x.name == change.name)
    return dataclasses.replace(roster, guests=Guests(seated, tuple(sorted(barred))))


def with_guests(state: LedgerState, guests: Guests) -> LedgerState:
    """Return the state with these guests."""
    return state if guests == extension(state, Guests) else with_extension(state, guests)


def record_attendance(state: LedgerState) -> LedgerState:
    """Count the missed rounds, as a commit window closes."""
    committed = _recent_authors(state, "commit")
    abstained = _recent_authors(state, ABSTAIN_SLOT)

    def updated(guest: Guest) -> Guest:
        if guest.name in committed:
            return replace(guest, has_arrived=True, missed=0)
        is_present = guest.name in abstained and guest.missed < AWAY_ROUNDS
        return replace(guest, missed=0 if is_present else guest.missed + 1)

    return _with_each(state, updated)


def record_failures(state: LedgerState, names: Collection[str]) -> LedgerState:
    """Count a void round against the guests that delivered no update."""
    return _with_each(state, lambda x: replace(x, failed=x.failed + (x.name in names)))


def record_deliveries(state: LedgerState, names: Collection[str]) -> LedgerState:
    """Forget the failed rounds, as one is decided. A guest that is away must have delivered."""

    def updated(guest: Guest) -> Guest:
        is_cleared = guest.name in names or guest.failed < AWAY_ROUNDS
        return replace(guest, failed=0) if is_cleared else guest

    return _with_each(state, updated)


def _with_each(state: LedgerState, updated: Callable[[Guest], Guest]) -> LedgerState:
    known = extension(state, Guests)
    return with_guests(state, replace(known, seated=tuple(map(updated, known.seated))))


def _recent_authors(state: LedgerState, kind: str) -> set[str]:
    """Return who has filled a slot since the previous commit window closed."""
    late = {slot.author for slot in state.rounds[0].of_kind(kind) if slot.late}
    return late | state.current.authors(kind)
