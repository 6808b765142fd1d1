"""The member records, and what a single change does to them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from msgspec.structs import asdict, replace

from torchbft.primitives.runspec import roster_size_error
from torchbft.protocols.round.ledger.changes import (
    Admit,
    Change,
    Remove,
    Replace,
    is_certified,
)
from torchbft.protocols.round.ledger.rules import enabled_rules
from torchbft.protocols.round.ledger.state import (
    GenesisConfig,
    Guests,
    LedgerMember,
    LedgerState,
    RetiredKey,
    extension,
    next_round_members,
)

MAX_NAMES, MAX_NAMES_V1 = 1280, 256
"""The most members that a run may ever have had: four times the largest membership."""

MAX_RETIRED_KEYS = 1024
"""The most former voting keys (100 bytes each): 16 rotations by each of 64 members."""


@dataclass(frozen=True, slots=True)
class Roster:
    """The member records, sorted by name, the former voting keys, and who is a guest."""

    members: tuple[LedgerMember, ...]
    retired: tuple[RetiredKey, ...]
    guests: Guests

    @staticmethod
    def of(state: LedgerState) -> Roster:
        """Return the roster before the open round's changes."""
        return Roster(state.members, state.retired, extension(state, Guests))

    def member(self, name: str) -> LedgerMember | None:
        """Return the record of a present or former member."""
        return next((member for member in self.members if member.name == name), None)

    def has_key(self, public: bytes) -> bool:
        """Return whether any member has or ever had this key."""
        held = any(public in (m.identity, m.voting) for m in self.members)
        return held or any(public == key.voting for key in self.retired)

    def put(self, member: LedgerMember, *retired: RetiredKey) -> Roster:
        """Return the roster with a record added or replaced, and these keys retired."""
        others = [other for other in self.members if other.name != member.name]
        ordered = tuple(sorted((*others, member), key=lambda record: record.name))
        return Roster(ordered, (*self.retired, *retired), self.guests)


class Succession(NamedTuple):
    """The roster after some changes, those that were made, and the others with the reason."""

    roster: Roster
    made: tuple[Change, ...] = ()
    rejected: tuple[tuple[Change, str], ...] = ()

    def making(self, change: Change, roster: Roster) -> Succession:
        """Add a change, which has led to this roster."""
        return Succession(roster, (*self.made, change), self.rejected)

    def rejecting(self, change: Change, reason: str) -> Succession:
        """Add a change that is not made."""
        return Succession(self.roster, self.made, (*self.rejected, (change, reason)))


def entry_error(state: LedgerState, roster: Roster, change: Change) -> str | None:
    """Return what is wrong with a change's own name, keys or roles, or None."""
    if isinstance(change, Replace) and not state.genesis.format.has_replacements:
        return f"a run of version {state.genesis.version} cannot replace a member"
    if isinstance(change, Remove) and may_return(state.genesis, roster, change.name):
        return None
    if error := _precondition_error(roster, change, state.genesis.run_id):
        return error
    is_idle = isinstance(change, Admit) and not (change.contributor or change.validator)
    if is_idle and not any(rules.has_workers for rules in enabled_rules(state)):
        return f"{change.name} would neither contribute nor validate"
    for rules in enabled_rules(state):
        if error := rules.change_error(state, change):
            return error
    return None


def may_return(genesis: GenesisConfig, roster: Roster, name: str) -> bool:
    """Return whether a member has left without a vote. Voting to remove it then still bars it."""
    known = roster.member(name)
    if known is None or not genesis.format.changes_members_together:
        return False
    return known.left and known.identity not in roster.guests.barred


def size_error(genesis: GenesisConfig, roster: Roster) -> str | None:
    """Return why no ledger can run with a roster, or None."""
    names = MAX_NAMES if genesis.format.has_large_rosters else min(MAX_NAMES, MAX_NAMES_V1)
    if len(roster.members) > names or len(roster.retired) > MAX_RETIRED_KEYS:
        return f"a run may use {names} names and retire {MAX_RETIRED_KEYS} keys; start a new one"
    members = next_round_members(roster.members)
    contributors = sum(member.contributor for member in members)
    validators = sum(member.validator for member in members)
    if error := roster_size_error(genesis.version, len(members), contributors, validators):
        return error
    if not any(m.validator and not m.convicted for m in roster.members):
        return "no validator would be left"
    return None


def _precondition_error(roster: Roster, change: Change, run_id: bytes) -> str | None:
    known = roster.member(change.name)
    if isinstance(change, Admit):
        if error := _admission_error(roster, change, known):
            return error
        identity = change.identity
    elif known is None or known.left:
        return f"{change.name} is not a member"
    elif isinstance(change, Remove):
        return None
    elif known.convicted:
        return f"{change.name} is convicted"
    elif isinstance(change, Replace):
        change = change.successor
        if error := _successor_error(roster, change, known):
            return error
        identity = change.identity
    else:
        identity = known.identity
    if roster.has_key(change.voting):
        return "the voting key has already been used in this run"
    if not is_certified(run_id, identity, change):
        return f"the voting key is not certified by {change.name}'s identity for this run"
    return None


def _admission_error(roster: Roster, change: Admit, known: LedgerMember | None) -> str | None:
    if known is not None and not known.left:
        return f"{change.name} is already a member"
    if known is not None and known.convicted:
        return f"{change.name} is convicted"
    if known is not None and known.identity != change.identity:
        return f"the name {change.name} belongs to another identity"
    if known is None and roster.has_key(change.identity):
        return "the identity key is already in use"
    return _key_clash_error(roster, change)


def _successor_error(roster: Roster, successor: Admit, known: LedgerMember) -> str | None:
    if (successor.contributor, successor.validator) != (known.contributor, known.validator):
        return f"the successor of {known.name} must have the same roles"
    if roster.has_key(successor.identity):
        return "the identity key is already in use"
    return _key_clash_error(roster, successor)


def _key_clash_error(roster: Roster, change: Admit) -> str | None:
    if change.identity == change.voting:
        return "the identity key and the voting key must differ"
    if any(change.ledger_id == m.ledger_id != "" for m in roster.members if m.name != change.name):
        return "the ledger_id belongs to another member"
    return None


def apply_change(roster: Roster, change: Change, last: int) -> Roster:
    """Apply a valid change. ``last`` is the last round of the old membership."""
    known = roster.member(change.name)
    if isinstance(change, Admit):
        return roster.put(_new_record(change, known, last + 1))
    assert known is not None, "entry_error has passed"
    if known.left:
        return roster
    old_key = RetiredKey(known.name, known.voting, min(known.since, last), last)
    if isinstance(change, Remove):
        removed = replace(known, left=True, contributor=False, validator=False, inactive=False)
        return roster.put(removed, old_key)
    if isinstance(change, Replace):
        successor = _new_record(change.successor, known, last + 1)
        return roster.put(replace(successor, power=known.power), old_key)
    return roster.put(replace(known, voting=change.voting, since=last + 1), old_key)


def _new_record(change: Admit, known: LedgerMember | None, since: int) -> LedgerMember:
    """Return the record of an admitted member, with the counters of its name's earlier one."""
    fields = {name: value for name, value in asdict(change).items() if name != "certificate"}
    member = LedgerMember(**fields, since=since)
    if known is None:
        return member
    return replace(member, credit=known.credit, inactive_count=known.inactive_count)
