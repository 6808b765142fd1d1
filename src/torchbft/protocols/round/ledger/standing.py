"""The one answer to "does this member count?", for the ledger's rules and for every view of a run.

The features say whom they restrict; see ``rules.Restriction``. ``standings`` adds what the core
knows, and the transition function applies the same restrictions through ``rules.lacking``.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import reduce
from operator import or_

from msgspec.structs import replace

from torchbft.primitives.telemetry import MemberStanding
from torchbft.protocols.round.ledger.jury import jury_of
from torchbft.protocols.round.ledger.membership.guests import guest_names
from torchbft.protocols.round.ledger.rules import Restriction, Right, restrictions
from torchbft.protocols.round.ledger.state import LedgerMember, LedgerState

ACTIVE = "active"
_STATUSES = ("convicted", "left", "suspended", "leaving", "away", "probation")
"""A member that has several is shown with the first."""


def standings(state: LedgerState) -> dict[str, MemberStanding]:
    """Return the standing of every present and former member, by name."""
    uncounted, found = jury_of(state, state.current).uncounted, {}
    for member in state.members:
        own = [one for one in restrictions(state) if one.name == member.name]
        found[member.name] = _combine(member, own, member.name in uncounted)
    for name in guest_names(state):
        found[name] = replace(found[name], is_guest=True)
    return found


def standing(state: LedgerState, name: str) -> MemberStanding:
    """Return whether a member is counted, aggregated, paid and allowed to judge, and why not."""
    return standings(state)[name]


def _core_restrictions(member: LedgerMember, is_uncounted: bool) -> Iterator[Restriction]:
    name, everything = member.name, ~Right.NONE
    if member.convicted:
        yield Restriction(name, everything, "convicted", "the ledger holds proof of its fault")
    elif member.left:
        yield Restriction(name, everything, "left", "it is no longer a member")
    elif not member.contributor:
        yield Restriction(name, Right.COUNTED, ACTIVE, "it does not contribute updates")
    elif is_uncounted:
        yield Restriction(name, Right.COUNTED, "probation", "it is not on this round's jury")
    elif member.inactive:
        yield Restriction(name, Right.NONE, ACTIVE, "it missed rounds, so none waits for it")


def _combine(member: LedgerMember, own: list[Restriction], is_uncounted: bool) -> MemberStanding:
    is_explained = any(Right.COUNTED in one.denies for one in own)
    core = list(_core_restrictions(member, is_uncounted and not is_explained))
    found = core if member.convicted or member.left else core + own
    denied = reduce(or_, (one.denies for one in found), Right.NONE)
    shown = [one.status for one in found if one.status != ACTIVE]
    is_counted = Right.COUNTED not in denied
    return MemberStanding(
        status=next((x for x in (*_STATUSES, *shown) if x in shown), ACTIVE),
        counted=is_counted,
        aggregated=is_counted and Right.AGGREGATED not in denied,
        paid=Right.PAID not in denied and (member.contributor or Right.WORK not in denied),
        may_judge=is_counted and Right.JUDGE not in denied,
        reasons=tuple(dict.fromkeys(one.reason for one in found)),
    )
