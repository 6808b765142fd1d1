"""Small questions that the sending side asks about a round and the state at hand."""

from __future__ import annotations

from collections.abc import Sequence

from torchbft.primitives.ids import PeerId
from torchbft.primitives.ids import Round as RoundNumber
from torchbft.protocols.round import state as _state
from torchbft.protocols.round.interface import GENESIS_ROUND, FetchPayload, StateAdvanced
from torchbft.protocols.round.state import (
    LedgerState,
    PayloadRef,
    RoundState,
    RoundVerdict,
    SignedRoot,
)

equivocators, committed_authors = _state.equivocators, _state.committed_authors


def quorum_size(current: RoundState) -> int:
    """n − f of the contributors: so many arrivals measure a phase."""
    return max(len(current.contributors) - current.f, 1)


def awaits(current: RoundState, lacking: Sequence[PayloadRef]) -> bool:
    """Whether a payload of somebody waited for is among those that are lacking."""
    return any(item.author in current.waited for item in lacking)


def matches_signed_root(applied: StateAdvanced, signed: SignedRoot | None) -> bool:
    """Whether the own state is the signed one (None: the start state)."""
    if signed is None:
        return applied.round == GENESIS_ROUND
    return (applied.round, applied.root) == (signed.round, signed.root)


def is_void(state: LedgerState, number: int) -> bool:
    """Whether a round that was fixed and applied is void now. The state knows the last two rounds;
    of those before them only the newest that is fixed may lack a signed root."""
    known = state.round_of(number)
    if known is not None:
        return known.verdict == RoundVerdict.VOID
    signed = state.signed.round if state.signed is not None else GENESIS_ROUND
    return signed < number < state.current.number


def fetch(number: int, item: PayloadRef, holders: tuple[PeerId, ...]) -> FetchPayload:
    """The request for an opened payload."""
    author = PeerId(item.author)
    return FetchPayload(
        RoundNumber(number), author, item.payload_root, item.payload_length, holders
    )
