"""The state transition function of a group's ledger.

It depends only on the finalized transactions and their order, never on the local member or the
time. Windows are closed at the end of a block.
"""

from __future__ import annotations

from collections.abc import Sequence

from torchbft.distributed.allreduce import decisions
from torchbft.distributed.allreduce import messages as m
from torchbft.distributed.allreduce.state import WINDOWS_AHEAD, Call, GroupState, WindowKind
from torchbft.distributed.allreduce.unanimous import reports
from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.evidence import Evidence, Fault
from torchbft.primitives.ids import PeerId

STATEMENTS_PER_SLOT = 2
"""Two different items per slot are enough to prove equivocation. More would allow spam."""


def apply_block(state: GroupState, txs: Sequence[bytes]) -> list[PeerId]:
    """Apply a finalized block to ``state`` and return the members that it newly convicts."""
    before = set(state.convicted)
    touched = set()
    for tx in txs:
        if tx_error(state, tx) is None:
            touched.add(_apply_tx(state, tx).number)
    convicted = [peer for peer in state.group.names if peer in {*state.convicted} - before]
    # A conviction can close a window in any call, because nobody waits for that member any more.
    for number in sorted(state.calls if convicted else touched):
        call = state.calls[number]
        while not call.over and _is_complete(state, call):
            decisions.close_window(state, call)
    state.calls = {n: call for n, call in state.calls.items() if n >= state.oldest}
    state.digest = sha256("allreduce/state", state.digest, *txs)
    return convicted


def tx_error(state: GroupState, tx: bytes) -> str | None:
    """Return why a transaction is invalid in ``state``, or None. Never raises.

    The signature is verified last, after the cheap checks.
    """
    try:
        statement, body, _ = m.parse(tx)
    except DecodeError as error:
        return error.what
    group = state.group
    if not isinstance(statement, m.CallTx) or statement.group != group.id:
        return "not a transaction for this group"
    public = group.publics.get(PeerId(statement.author))
    if public is None or statement.author in state.convicted:
        return "the author is not a member or has been convicted"
    invalid = _position_error(state, statement) or _slot_error(state, statement, body)
    return invalid or (None if m.is_signed(tx, public) else "invalid signature")


def _position_error(state: GroupState, statement: m.CallTx) -> str | None:
    if not state.accepts(PeerId(statement.author), statement.call):
        return f"call {statement.call} is too old or too far ahead"
    call, window = state.call(statement.call), statement.window
    if isinstance(statement, m.CallWindowTimeout):
        if m.from_bitmap(statement.authors, len(state.group.names)) is None:
            return "malformed member bitmap"
    elif window == 0:
        return None  # a late commitment shows that an absent member is back
    if call.over or not call.index <= window <= call.index + WINDOWS_AHEAD:
        return f"window {window} is closed or too far ahead"
    return None


def _slot(statement: m.CallTx) -> tuple[int, PeerId, str]:
    kind = "close" if isinstance(statement, m.CallWindowTimeout) else "item"
    return statement.window, PeerId(statement.author), kind


def _slot_error(state: GroupState, statement: m.CallTx, body: bytes) -> str | None:
    taken = state.call(statement.call).slots.get(_slot(statement), ())
    if any(m.parse(tx)[1] == body for tx in taken):
        return "already on the ledger"
    most = 1 if isinstance(statement, m.CallWindowTimeout) else STATEMENTS_PER_SLOT
    return "the slot is full" if len(taken) >= most else None


def _apply_tx(state: GroupState, tx: bytes) -> Call:
    statement, _, _ = m.parse(tx)
    assert isinstance(statement, m.CallTx)
    call = state.calls.setdefault(statement.call, Call(statement.call))
    author, slot = PeerId(statement.author), _slot(statement)
    state.reached[author] = max(state.reached.get(author, 0), statement.call)
    taken = call.slots.setdefault(slot, [])
    taken.append(tx)
    key = (statement.window, author)
    if isinstance(statement, m.CallWindowTimeout):
        listed = m.from_bitmap(statement.authors, len(state.group.names))
        call.timeout_votes[key] = listed or frozenset()
    elif len(taken) == 1:
        call.items[key] = statement.body
    else:
        state.convicted[author] = Evidence(Fault.EQUIVOCATION, author, statement.call, tuple(taken))
    if statement.window == 0 and author in state.absent:
        state.absent.remove(author)
    return call


def _is_complete(state: GroupState, call: Call) -> bool:
    """Return whether the current window can close."""
    names, quorum = state.group.names, state.group.faults.quorum
    if call.index == 0 and reports.standing_vote(state, call):
        return True
    present = call.authors(call.index)
    enough = len(present - set(state.convicted)) >= quorum
    if decisions.ends_by_quorum(call):
        return enough
    needs_more = call.window.kind is WindowKind.COMMIT and not enough
    if decisions.expected_members(state, call) <= present and not needs_more:
        return True
    present |= set(state.convicted)  # their items are now rejected, so do not wait for them
    listed = [vote for (at, _), vote in call.timeout_votes.items() if at == call.index]
    return sum({names[i] for i in vote} <= present for vote in listed) >= quorum
