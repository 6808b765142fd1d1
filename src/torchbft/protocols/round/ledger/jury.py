"""Who counts in a decision, and how many of them may be Byzantine.

The bound f holds for one set of members. A tally that mixes the votes of one set with the f of
another can be carried by Byzantine members alone. So from version 3 on, each round freezes its
*jury* when it opens, and that jury decides everything about the round, however much later: its
thresholds, its scores, its audits and its batches of rollouts.

Earlier versions keep no juries, and use the present membership instead.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from itertools import accumulate

from msgspec.structs import replace

from torchbft.primitives.faults import FaultModel, Threshold
from torchbft.protocols.round.ledger.rules import Right, enabled_rules, has_light_members, lacking
from torchbft.protocols.round.ledger.state import (
    FeaturedState,
    GenesisConfig,
    Juries,
    Jury,
    LedgerState,
    MemberConfig,
    RoundMember,
    RoundState,
    extension,
    with_extension,
)


def _frozen(state: LedgerState, number: int) -> Jury | None:
    return next((x for x in reversed(extension(state, Juries).held) if x.since <= number), None)


def _present(state: LedgerState, known: RoundState) -> Jury:
    names, uncounted = [x.name for x in known.contributors], lacking(state, Right.COUNTED)
    members = tuple(name for name in names if name not in uncounted)
    return Jury(known.number, members, known.f, tuple(x for x in names if x in uncounted))


def jury_of(state: LedgerState, known: RoundState) -> Jury:
    """Return the jury of the current or the previous round."""
    return _frozen(state, known.number) or _present(state, known)


def threshold_of(state: LedgerState, known: RoundState) -> Threshold:
    """Return how many faulty members the current or the previous round tolerates, for display."""
    jury = FaultModel(max(len(jury_of(state, known).members), 1))
    contributors = FaultModel(jury.n, min(known.f, jury.f))  # an unfrozen jury may have shrunk
    return Threshold.of((member.power for member in known.validators), contributors)


def judges_of(state: LedgerState, number: int) -> Jury:
    """Return the jury that judges an audit or a batch of an earlier round."""
    return _frozen(state, number) or _present(state, state.current)


def committee_of(state: LedgerState, known: RoundState, jury: Jury) -> Jury | None:
    """Return who scores and judges for a jury in a run with light members, or None if all do.

    These are the jury's validators in round ``known``, which hold every payload anyway. Their f is
    the most of them that f_W power can be, and they must be more than 3f. A run that began with
    a committee keeps it at any size, because a majority of light members could frame someone.
    """
    if not has_light_members(state):
        return None
    voters = [x for x in known.validators if x.name in jury.members]
    f = _most_faulty((x.power for x in voters), known.voting)
    is_usable = len(voters) > 3 * f or _keeps_committee(state.genesis)
    return Jury(jury.since, tuple(x.name for x in voters), f) if is_usable else None


def _most_faulty(powers: Iterable[int], voting: FaultModel) -> int:
    return sum(total <= voting.f for total in accumulate(sorted(powers)))


def _size_and_f(
    members: Iterable[MemberConfig | RoundMember], uncounted: Container[str] = ()
) -> tuple[int, int]:
    validators = [x for x in members if x.validator]
    powers = [x.power for x in validators if x.contributor and x.name not in uncounted]
    voting = FaultModel(max(sum(x.power for x in validators), 1))
    return len(powers), _most_faulty(powers, voting)


def _keeps_committee(genesis: GenesisConfig) -> bool:
    size, f = _size_and_f(genesis.members)
    return genesis.format.keeps_small_committees and size > 3 * f


def committee_error(
    state: LedgerState, before: Sequence[RoundMember], after: Sequence[RoundMember]
) -> str | None:
    """Return why a membership change leaves a kept committee too small to decide, or None.

    If convictions have already done so, any change that makes it no worse is allowed.
    """
    if not has_light_members(state) or not _keeps_committee(state.genesis):
        return None
    if (shortfall := _shortfall(state, before, after)) is None:
        return None
    size, f = shortfall
    idle = {x.name for x in before if not x.contributor}  # would the change pass without these?
    old, new = ([x for x in members if x.name not in idle] for members in (before, after))
    remedy = "admit validators that train and have the others' power"
    if any(x.validator for x in new) and not _shortfall(state, old, new):
        remedy = "first remove a validator that does not train"
    return (
        f"{f} of the committee's {size} members could be Byzantine, so it could not score"
        f" or judge; {remedy}"
    )


def _shortfall(
    state: LedgerState, before: Sequence[RoundMember], after: Sequence[RoundMember]
) -> tuple[int, int] | None:
    """Return the committee's new size and f if a change causes or worsens a shortage."""
    for uncounted in (lacking(state, Right.COUNTED), []):  # now, and after their probation
        (old_size, old_f), (size, f) = _size_and_f(before, uncounted), _size_and_f(after, uncounted)
        if size <= 2 * f and size - 2 * f < old_size - 2 * old_f:
            return size, f
    return None


def counted(state: LedgerState, names: Iterable[str]) -> set[str]:
    """Return those of the names that count towards the current round's thresholds.

    Before version 3, that includes the contributors outside the jury.
    """
    jury = _frozen(state, state.current.number)
    return set(names).difference(jury.uncounted if jury else ())


def freeze_jury(state: LedgerState, opened: RoundState) -> LedgerState:
    """Record the jury of a round that opens, and forget those that have nothing left to decide."""
    if not state.genesis.format.has_juries or not isinstance(state, FeaturedState):
        return state
    new = _present(state, opened)
    open_rounds = (number for rules in enabled_rules(state) for number in rules.open_rounds(state))
    needed = {_frozen(state, number) for number in {opened.number - 1, *open_rounds}}
    held = [jury for jury in extension(state, Juries).held if jury in needed]
    last = _frozen(state, opened.number)
    if last is None or replace(last, since=new.since) != new:
        held.append(new)
    return with_extension(state, Juries(tuple(held)))
