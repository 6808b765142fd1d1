"""Tally the votes on membership changes, and find out whether a proposal has taken effect.

A change passes when its votes in one round reach a quorum of that round's power.
"""

from __future__ import annotations

from torchbft.primitives.runspec import Member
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
)
from torchbft.protocols.round.ledger.membership.roster import Roster, may_return
from torchbft.protocols.round.ledger.messages import MembershipVote
from torchbft.protocols.round.ledger.progress import stop_count
from torchbft.protocols.round.ledger.state import (
    LedgerMember,
    LedgerState,
    RoundState,
)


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
        has_left = member is not None and member.left
        return has_left and not may_return(state.genesis, Roster.of(state), change.name)
    if member is None or member.left or member.voting != change.voting:
        return False
    # Any identity can certify another applicant's name and public voting key as its own.
    return not isinstance(change, Admit) or member.identity == change.identity


def move_to(member: LedgerMember | Member) -> Move:
    """Return the move to a member's address."""
    return Move(member.name, member.host, member.port, member.ledger_port)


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
