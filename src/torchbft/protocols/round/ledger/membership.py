"""Membership changes: tally the votes, validate and apply the changes, update the validators.

A change passes when its votes in one round reach a quorum of that round's power. All changes that
passed are applied when the round ends, each validated against the membership that the earlier ones
leave. Their order does not depend on the order of transactions in a block.

All functions are pure. See ``docs/protocol/round.md``, "Membership changes".
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from msgspec.structs import asdict, replace

from torchbft.primitives.abci import ValidatorUpdate
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.runspec import Member, roster_size_error
from torchbft.primitives.telemetry import VoteCount
from torchbft.primitives.wire import encode
from torchbft.protocols.round.ledger.changes import (
    Admit,
    Change,
    Move,
    Proposal,
    Remove,
    Replace,
    describe_change,
    is_certified,
)
from torchbft.protocols.round.ledger.jury import committee_error
from torchbft.protocols.round.ledger.messages import MembershipVote
from torchbft.protocols.round.ledger.progress import stop_count
from torchbft.protocols.round.ledger.rules import Right, enabled_rules, lacking
from torchbft.protocols.round.ledger.state import (
    GenesisConfig,
    LedgerMember,
    LedgerState,
    RetiredKey,
    RoundMember,
    RoundPhase,
    RoundState,
    next_round_members,
)

MAX_NAMES, MAX_NAMES_V1 = 1280, 256
"""The most members that a run may ever have had: four times the largest membership."""

MAX_RETIRED_KEYS = 1024
"""The most former voting keys (100 bytes each): 16 rotations by each of 64 members."""


@dataclass(frozen=True, slots=True)
class Bounds:
    """The thresholds of a round.

    Attributes:
        f: The number of Byzantine contributors tolerated.
        m_min: The fewest accepted updates with which the round counts.
        error: Why the aggregation rule cannot run with these thresholds. Empty if it can.
    """

    f: int
    m_min: int
    error: str = ""


def bounds(genesis: GenesisConfig, contributors: int) -> Bounds:
    """Return the thresholds of a round with this many contributors.

    A value that the run file sets to its maximum (f = ⌊(n−1)/3⌋, m_min = n − f) follows n. A lower
    one stays as configured, as far as n allows.
    """
    founders = sum(member.contributor for member in genesis.members)
    n = max(contributors, 1)
    max_f = FaultModel(n).f
    f = max_f if genesis.f == FaultModel(founders).f else min(genesis.f, max_f)
    m_min = n - f if genesis.m_min == founders - genesis.f else min(genesis.m_min, n - f)
    needed = _min_inputs(genesis, n, f)
    if needed > n - f:
        return Bounds(f, m_min, f"the rule needs {needed} updates for f={f}, but n - f is {n - f}")
    return Bounds(f, max(m_min, needed))


def _min_inputs(genesis: GenesisConfig, n: int, f: int) -> int:
    """Return the fewest updates with which the aggregation rule tolerates f Byzantine ones.

    The initial n was checked with the run file. Only another n imports the rules, and with them
    torch.
    """
    if not genesis.rule or n == sum(member.contributor for member in genesis.members):
        return 0
    from torchbft.tensors.pipeline import min_updates_by_f

    needs = min_updates_by_f(genesis.rule)
    return needs[f] if f < len(needs) else 0


def feasible_bounds(genesis: GenesisConfig, contributors: int) -> Bounds:
    """Return ``bounds``, with f lowered until the aggregation rule can run.

    Only convictions can leave too few contributors, and a Byzantine member that has been removed no
    longer needs to be tolerated.
    """
    found, n = bounds(genesis, contributors), max(contributors, 1)
    if not found.error:
        return found
    f = next((f for f in range(found.f, 0, -1) if _min_inputs(genesis, n, f) <= n - f), 0)
    return Bounds(f, n - f)


# --- Applying a change ----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Roster:
    """The member records, sorted by name, and the former voting keys."""

    members: tuple[LedgerMember, ...]
    retired: tuple[RetiredKey, ...]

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
        return Roster(ordered, (*self.retired, *retired))


def _try_change(roster: Roster, change: Change, state: LedgerState) -> Roster | str:
    """Return the roster after a change, or the reason why the change is invalid."""
    if isinstance(change, Replace) and not state.genesis.format.has_replacements:
        return f"a run of version {state.genesis.version} cannot replace a member"
    if error := _precondition_error(roster, change, state.genesis.run_id):
        return error
    is_idle = isinstance(change, Admit) and not (change.contributor or change.validator)
    if is_idle and not any(rules.has_workers for rules in enabled_rules(state)):
        return f"{change.name} would neither contribute nor validate"
    for rules in enabled_rules(state):
        if error := rules.change_error(state, change):
            return error
    new = _apply_change(roster, change, state.current.number)
    genesis = state.genesis
    names = MAX_NAMES if genesis.format.has_large_rosters else min(MAX_NAMES, MAX_NAMES_V1)
    if len(new.members) > names or len(new.retired) > MAX_RETIRED_KEYS:
        return f"a run may use {names} names and retire {MAX_RETIRED_KEYS} keys; start a new one"
    members = next_round_members(new.members)
    contributors = sum(member.contributor for member in members)
    validators = sum(member.validator for member in members)
    if error := roster_size_error(genesis.version, len(members), contributors, validators):
        return error
    if not any(m.validator and not m.convicted for m in new.members):
        return "no validator would be left"
    if genesis.format.checks_planned_members and roster.members is not state.members:
        state = replace(state, members=roster.members)  # with the applicants seated in this round
    before = next_round_members(roster.members)
    error = committee_error(state, before, members)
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
        if error := _succession_error(roster, change, known):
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


def _succession_error(roster: Roster, successor: Admit, known: LedgerMember) -> str | None:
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


def _apply_change(roster: Roster, change: Change, last: int) -> Roster:
    """Apply a valid change. ``last`` is the last round of the old membership."""
    known = roster.member(change.name)
    if isinstance(change, Admit):
        return roster.put(_new_record(change, known, last + 1))
    assert known is not None, "_precondition_error has passed"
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


def planned_roster(state: LedgerState) -> tuple[Roster, tuple[tuple[Change, str], ...]]:
    """Return the roster after the changes passed so far, and the invalid ones with the reason."""
    roster, refused = Roster(state.members, state.retired), []
    for change in state.passed:
        new = _try_change(roster, change, state)
        if isinstance(new, str):
            refused.append((change, new))
        else:
            roster = new
    return roster, tuple(refused)


def change_error(state: LedgerState, change: Change) -> str | None:
    """Return why a vote for a change is invalid now, or None."""
    if change in state.passed:
        return "the change has already passed"
    new = _try_change(planned_roster(state)[0], change, state)
    return new if isinstance(new, str) else None


def move_error(state: LedgerState, move: Move) -> str | None:
    """Return why a member cannot take this address, or None.

    It may be another member's, or a Byzantine member could block a move by taking it first.
    """
    member = state.member(move.name)
    if member is None or member.left:
        return f"{move.name} is not a member"
    if not member.host:  # which includes everyone whom a public token let in
        return f"{move.name} was admitted without an address"
    return None if move.host and move.port else "the new address needs a host and a port"


def is_in_force(state: LedgerState, change: Proposal) -> bool:
    """Return whether the membership already reflects a change."""
    member = state.member(change.name)
    if isinstance(change, Move):
        return member is not None and change == move_to(member)
    if isinstance(change, Replace):
        return is_in_force(state, change.successor)
    if isinstance(change, Remove):
        return member is not None and member.left
    if member is None or member.left or member.voting != change.voting:
        return False
    # Any identity can certify another applicant's name and public voting key as its own.
    return not isinstance(change, Admit) or member.identity == change.identity


def move_to(member: LedgerMember | Member) -> Move:
    """Return the move to a member's address."""
    return Move(member.name, member.host, member.port, member.ledger_port)


# --- Votes ----------------------------------------------------------------------------------------


def _voters(part: RoundState | None) -> dict[Change, set[str]]:
    """Return who voted for each change in a round, with the changes in canonical order."""
    voters: dict[Change, set[str]] = {}
    for slot in part.slots if part is not None else ():
        if not slot.late and isinstance(vote := slot.statement, MembershipVote):
            voters.setdefault(vote.change, set()).add(slot.author)
    return dict(sorted(voters.items(), key=lambda item: encode(item[0])))


def newly_passed(state: LedgerState) -> tuple[Change, ...]:
    """Return the changes that have a quorum and are not queued yet, in canonical order."""
    return tuple(
        change
        for change, names in _voters(state.current).items()
        if state.current.is_quorum(names) and change not in state.passed
    )


def vote_counts(state: LedgerState) -> tuple[VoteCount, ...]:
    """Return the tally of each pending membership change, and of the vote to stop.

    Members vote again in each round. Until the current round has as many votes as the previous one,
    which fell short, the previous tally is shown.
    """
    current, before, now = state.current, _voters(state.previous), _voters(state.current)
    quorum, counts = current.voting.quorum, []
    for change in dict.fromkeys((*now, *before)):
        names, last = now.get(change, set()), before.get(change, set())
        if current.power(names) < current.power(last) < quorum:
            names = last
        if names and not is_in_force(state, change):
            missing = tuple(m.name for m in current.validators if m.name not in names)
            counts.append(VoteCount(describe_change(change), current.power(names), quorum, missing))
    stop = stop_count(state)
    return (*counts, stop) if stop is not None else tuple(counts)


# --- Keys and validators --------------------------------------------------------------------------


def spent_keys(state: LedgerState, name: str) -> tuple[bytes, ...]:
    """Return a member's rotated voting keys that will never have to sign again.

    A key is spent once the new validators are ready, and neither the current round nor one that
    waits for its root lists it.
    """
    member = state.member(name)
    if state.phase == RoundPhase.READY or member is None:
        return ()
    unsigned = state.unsigned_round.members if state.unsigned_round is not None else ()
    needed = {member.voting, *(m.voting for m in (*state.current.members, *unsigned))}
    return tuple(k.voting for k in state.retired if k.name == name and k.voting not in needed)


def validator_updates(
    before: Iterable[RoundMember], now: Iterable[RoundMember]
) -> tuple[ValidatorUpdate, ...]:
    """Return the updates that turn one validator set into another, removals first."""
    old = {member.voting: member.power for member in before if member.validator}
    new = {member.voting: member.power for member in now if member.validator}
    removed = [(public, 0) for public in sorted(old.keys() - new.keys())]
    updated = sorted(new.items() - old.items())
    return tuple(ValidatorUpdate(public, power) for public, power in (*removed, *updated))
