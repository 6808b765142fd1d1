"""What a new membership means for the voting keys, at a node and in the consensus engine."""

from __future__ import annotations

from collections.abc import Iterable

from torchbft.primitives.abci import ValidatorUpdate
from torchbft.protocols.round.ledger.state import (
    LedgerState,
    RoundMember,
    RoundPhase,
)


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
