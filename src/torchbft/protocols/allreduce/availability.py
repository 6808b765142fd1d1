"""Who holds which contribution: what *hold* windows say, and why somebody does not count.

Pure functions of what is on the ledger, for all modes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from torchbft.primitives.ids import PeerId
from torchbft.protocols.allreduce.messages import HoldStatus
from torchbft.protocols.allreduce.state import Call, GroupState, Pair, WindowKind

ABSENT = "absent: no commitment in time"
EQUIVOCATED = "equivocated: signed two different statements for one slot"
WITHHELD = "withheld: committed, and did not deliver what it committed to"
UNFIT = "not finite: a NaN or an infinity in a sum"
BAD_OPENING = "bad opening: it does not fit the commitment"

_STATUS = tuple(HoldStatus)


def contributors(call: Call) -> tuple[PeerId, ...]:
    """Whose contributions may count."""
    if call.spec is not None and call.spec.root:
        return tuple(peer for peer in call.commits if peer == call.spec.root)
    if call.spec is not None and call.spec.authors:
        return tuple(peer for peer in call.commits if peer in call.spec.authors)
    return tuple(call.commits)


def words(state: GroupState, call: Call, index: int, places: int) -> dict[PeerId, list[HoldStatus]]:
    """By observer, what it said of each place in a hold window; a malformed word says nothing."""
    return {
        observer: [_STATUS[byte] for byte in body]
        for observer, body in call.bodies(index).items()
        if observer not in state.convicted and len(body) == places and max(body) < len(_STATUS)
    }


def statuses(state: GroupState, call: Call, index: int) -> dict[PeerId, dict[PeerId, HoldStatus]]:
    """By observer and author, what was said in a hold window that is about authors."""
    names = state.group.names
    said = words(state, call, index, len(names))
    return {observer: dict(zip(names, word, strict=True)) for observer, word in said.items()}


def reason(state: GroupState, said: Sequence[HoldStatus]) -> str:
    """Why a contribution does not count, from what observers said of it."""
    word, enough = Counter(said), state.group.faults.one_honest
    seen = {HoldStatus.BAD: BAD_OPENING, HoldStatus.UNFIT: UNFIT}
    return next((why for status, why in seen.items() if word[status] >= enough), WITHHELD)


def accept(state: GroupState, call: Call) -> None:
    """Fix S: who is not excluded. Fewer than n − f contributions give no result, unless only some
    were asked for."""
    spec, quorum = call.spec, state.group.faults.quorum
    assert spec is not None
    held = [peer for peer in contributors(call) if peer not in call.excluded]
    again = [peer for peer in state.withheld if peer not in held]
    withheld = [peer for peer, why in sorted(call.excluded.items()) if why == WITHHELD]
    state.withheld = list(dict.fromkeys([*again, *withheld]))
    if held != list(call.accepted):
        call.accepted = state.group.in_order(held)
        call.f = max(0, state.group.faults.f - len(state.out() - set(held)))
    if spec.root:
        if not held:
            call.fail(f"{spec.root}, root of the broadcast: {call.excluded[PeerId(spec.root)]}")
    elif len(held) < quorum and not spec.authors:
        why = "; ".join(f"{peer}: {told}" for peer, told in sorted(call.excluded.items()))
        call.fail(f"{len(held)} contributions where {quorum} are needed ({why})")


def same_part(call: Call, author: PeerId) -> tuple[PeerId, ...]:
    """Replicated mode: who computed the same."""
    part = call.commits[author].logical_part
    return tuple(peer for peer in call.accepted if call.commits[peer].logical_part == part)


def holders(state: GroupState, call: Call, pair: Pair) -> tuple[PeerId, ...]:
    """Who may have a part: its author, and who said so in a window that has ended."""
    author, part = pair
    found = [author]
    if call.spec is not None and call.spec.mode == "replicated":
        return same_part(call, author)
    for index, window in enumerate(call.windows if call.over else call.windows[:-1]):
        if window.kind is not WindowKind.HOLD:
            continue
        if pair in window.pairs:
            said = words(state, call, index, len(window.pairs))
            place = window.pairs.index(pair)
            found += [peer for peer, each in said.items() if each[place] is HoldStatus.HELD]
        elif not window.pairs:
            duties = window.duties
            found += [
                peer
                for peer, each in sorted(statuses(state, call, index).items())
                if each[author] is HoldStatus.HELD and (not duties or part in duties.get(peer, ()))
            ]
    return tuple(dict.fromkeys(found))
