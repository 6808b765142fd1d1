"""The pure reader of a group's ledger: what finalized transactions mean, in their order.

Nothing here knows which peer is us, or what time it is. Windows are judged at the end of a block.
"""

from __future__ import annotations

from collections.abc import Sequence

from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.evidence import Evidence, Fault
from torchbft.primitives.ids import PeerId
from torchbft.protocols.allreduce import decisions
from torchbft.protocols.allreduce.messages import (
    CallItem,
    CallWindowTimeout,
    from_map,
    is_signed,
    parse,
)
from torchbft.protocols.allreduce.state import (
    CALLS_AHEAD,
    WINDOWS_AHEAD,
    Call,
    GroupState,
    WindowKind,
)

STATEMENTS_PER_SLOT = 2
"""Two different ones, so that equivocation can be seen and spam cannot."""


def apply_block(state: GroupState, txs: Sequence[bytes]) -> list[PeerId]:
    """Take in the transactions of a finalized block; who was convicted by them."""
    before = set(state.convicted)
    touched = set()
    for tx in txs:
        if refusal(state, tx) is None:
            touched.add(_take(state, tx).number)
    convicted = [peer for peer in state.group.names if peer in {*state.convicted} - before]
    for number in sorted(state.calls if convicted else touched):  # nobody waits for a convict
        _judge(state, state.calls[number])
    state.calls = {n: call for n, call in state.calls.items() if n >= state.oldest}
    state.digest = sha256("allreduce/state", state.digest, *txs)
    return convicted


def refusal(state: GroupState, tx: bytes) -> str | None:
    """Why a transaction has no place on the ledger after ``state``; None if it has. Total.

    Cheap checks come before the signature.
    """
    try:
        statement, body, _ = parse(tx)
    except DecodeError as error:
        return error.what
    group = state.group
    if not isinstance(statement, CallItem | CallWindowTimeout) or statement.group != group.id:
        return "not a transaction of this group"
    public = group.publics.get(PeerId(statement.author))
    if public is None or statement.author in state.convicted:
        return "its author is no member, or convicted"
    wrong = _misplaced(state, statement) or _surplus(state, statement, body)
    if wrong:
        return wrong
    return None if is_signed(tx, public) else "its signature is false"


def _misplaced(state: GroupState, statement: CallItem | CallWindowTimeout) -> str | None:
    if not state.oldest <= statement.call <= state.newest + CALLS_AHEAD:
        return "of a call that is forgotten, or far ahead"
    call, window = state.call(statement.call), statement.window
    if (
        isinstance(statement, CallWindowTimeout)
        and from_map(statement.authors, len(state.group.names)) is None
    ):
        return "not a map of the members"
    if window == 0 and isinstance(statement, CallItem):
        return None  # a late one shows that its author is back
    if call.over or not call.index <= window <= call.index + WINDOWS_AHEAD:
        return "of a window that is closed, or far ahead"
    return None


def _slot(statement: CallItem | CallWindowTimeout) -> tuple[int, PeerId, str]:
    kind = "close" if isinstance(statement, CallWindowTimeout) else "item"
    return statement.window, PeerId(statement.author), kind


def _surplus(state: GroupState, statement: CallItem | CallWindowTimeout, body: bytes) -> str | None:
    taken = state.call(statement.call).slots.get(_slot(statement), ())
    if any(parse(tx)[1] == body for tx in taken):
        return "already on the ledger"
    most = 1 if isinstance(statement, CallWindowTimeout) else STATEMENTS_PER_SLOT
    return "too many for its slot" if len(taken) >= most else None


def _take(state: GroupState, tx: bytes) -> Call:
    statement, _, _ = parse(tx)
    assert isinstance(statement, CallItem | CallWindowTimeout)
    call = state.calls.setdefault(statement.call, Call(statement.call))
    author, slot = PeerId(statement.author), _slot(statement)
    state.reached[author] = max(state.reached.get(author, 0), statement.call)
    taken = call.slots.setdefault(slot, [])
    taken.append(tx)
    place = (statement.window, author)
    if isinstance(statement, CallWindowTimeout):
        listed = from_map(statement.authors, len(state.group.names))
        call.closings[place] = listed if listed is not None else frozenset()
    elif len(taken) == 1:
        call.items[place] = statement.body
    else:
        state.convicted[author] = Evidence(
            Fault.EQUIVOCATION, author, statement.call, (taken[0], taken[1])
        )
    if statement.window == 0 and author in state.absent:
        state.absent.remove(author)
    return call


def _judge(state: GroupState, call: Call) -> None:
    """Close windows as long as the current one is complete."""
    while not call.over and closes(state, call):
        decisions.decide(state, call)


def closes(state: GroupState, call: Call) -> bool:
    """Whether the current window is complete."""
    names, quorum = state.group.names, state.group.faults.quorum
    there = call.authors(call.index)
    enough = len(there - set(state.convicted)) >= quorum
    if decisions.ends_by_quorum(call):
        return enough
    if decisions.needed(state, call) <= there and (
        enough or call.window.kind is not WindowKind.COMMIT
    ):
        return True
    there |= set(state.convicted)  # what was listed of them is refused by now
    listed = [closing for (at, _), closing in call.closings.items() if at == call.index]
    return sum({names[i] for i in closing} <= there for closing in listed) >= quorum


def expected(state: GroupState, call: Call) -> set[PeerId]:
    """Members whose item the current window waits for."""
    return decisions.needed(state, call) - call.authors(call.index)
