"""Who counts in a decision, and how many of them may be Byzantine.

The bound f holds for one set of members. A tally that mixes the votes of one set with the f of
another can be carried by Byzantine members alone. So from version 3 on, each round freezes its
*jury* when it opens, and that jury decides everything about the round, however much later: its
thresholds, its scores, its audits and its batches of rollouts.

Earlier versions keep no juries, and use the present membership instead.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence, Set

from msgspec.structs import replace

from torchbft.protocols.round.features.credit.records import StakeState
from torchbft.protocols.round.ledger.state import (
    FeaturedState,
    Juries,
    Jury,
    LedgerState,
    RoundState,
    extension,
    with_extension,
)


def newcomer_names(state: LedgerState) -> frozenset[str]:
    """Return the members admitted by stake that have not completed their first probation."""
    keys = {one.admit.identity for one in extension(state, StakeState).newcomers}
    return frozenset(member.name for member in state.members if keys and member.identity in keys)


def _frozen(state: LedgerState, number: int) -> Jury | None:
    return next((x for x in reversed(extension(state, Juries).held) if x.since <= number), None)


def _present(state: LedgerState, known: RoundState) -> Jury:
    names = [member.name for member in known.contributors]
    return _split(known.number, names, newcomer_names(state), known.f)


def _split(number: int, names: Sequence[str], uncounted: Set[str], f: int) -> Jury:
    members = tuple(name for name in names if name not in uncounted)
    return Jury(number, members, f, tuple(name for name in names if name in uncounted))


def jury_of(state: LedgerState, known: RoundState) -> Jury:
    """Return the jury of the current or the previous round."""
    return _frozen(state, known.number) or _present(state, known)


def judges_of(state: LedgerState, number: int) -> Jury:
    """Return the jury that judges an audit or a batch of an earlier round."""
    return _frozen(state, number) or _present(state, state.current)


def counted(state: LedgerState, names: Iterable[str]) -> set[str]:
    """Return those of the names that count towards the current round's thresholds.

    Before version 3, that includes the newcomers.
    """
    jury = _frozen(state, state.current.number)
    return set(names).difference(jury.uncounted if jury else ())


def freeze_jury(
    state: LedgerState, opened: RoundState, uncounted: Set[str], open_rounds: Iterable[int]
) -> LedgerState:
    """Record the jury of a round that opens, and forget those that have nothing left to decide."""
    if state.genesis.version < 3 or not isinstance(state, FeaturedState):
        return state
    names = [member.name for member in opened.contributors]
    new = _split(opened.number, names, uncounted, opened.f)
    needed = {_frozen(state, number) for number in {opened.number - 1, *open_rounds}}
    held = [jury for jury in extension(state, Juries).held if jury in needed]
    last = _frozen(state, opened.number)
    if last is None or replace(last, since=new.since) != new:
        held.append(new)
    return with_extension(state, Juries(tuple(held)))
