"""Whether the committee of a run with light members is large enough. See ``jury``."""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from itertools import accumulate

from torchbft.primitives.faults import FaultModel
from torchbft.protocols.round.ledger.rules import has_light_members
from torchbft.protocols.round.ledger.state import (
    GenesisConfig,
    LedgerState,
    MemberConfig,
    RoundMember,
)


def most_faulty(powers: Iterable[int], voting: FaultModel) -> int:
    """Return how many validators with these powers can be Byzantine together."""
    return sum(total <= voting.f for total in accumulate(sorted(powers)))


def _size_and_f(
    members: Iterable[MemberConfig | RoundMember], uncounted: Container[str] = ()
) -> tuple[int, int]:
    validators = [x for x in members if x.validator]
    powers = [x.power for x in validators if x.contributor and x.name not in uncounted]
    voting = FaultModel(max(sum(x.power for x in validators), 1))
    return len(powers), most_faulty(powers, voting)


def keeps_committee(genesis: GenesisConfig) -> bool:
    """Return whether the run keeps its committee at any size."""
    size, f = _size_and_f(genesis.members)
    return genesis.format.keeps_small_committees and size > 3 * f


def committee_error(
    state: LedgerState,
    before: Sequence[RoundMember],
    after: Sequence[RoundMember],
    uncounted: Container[str] = (),
) -> str | None:
    """Return why a membership change leaves a kept committee too small to decide, or None.

    If convictions have already done so, any change that makes it no worse is allowed.
    """
    if not has_light_members(state) or not keeps_committee(state.genesis):
        return None
    if (shortfall := _shortfall(uncounted, before, after)) is None:
        return None
    size, f = shortfall
    idle = {x.name for x in before if not x.contributor}  # would the change pass without these?
    old, new = ([x for x in members if x.name not in idle] for members in (before, after))
    remedy = "admit validators that train and have the others' power"
    if any(x.validator for x in new) and not _shortfall(uncounted, old, new):
        remedy = "first remove a validator that does not train"
    return (
        f"{f} of the committee's {size} members could be Byzantine, so it could not score"
        f" or judge; {remedy}"
    )


def _shortfall(
    uncounted: Container[str], before: Sequence[RoundMember], after: Sequence[RoundMember]
) -> tuple[int, int] | None:
    """Return the committee's new size and f if a change causes or worsens a shortage."""
    for ignored in (uncounted, ()):  # now, and after their probation
        old_size, old_f = _size_and_f(before, ignored)
        size, f = _size_and_f(after, ignored)
        if size <= 2 * f and size - 2 * f < old_size - 2 * old_f:
            return size, f
    return None
