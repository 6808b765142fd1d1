"""What convinces a third party who knows the group's keys, and nothing else of it."""

from __future__ import annotations

from torchbft.primitives.errors import DecodeError
from torchbft.primitives.evidence import Evidence, Fault
from torchbft.primitives.ids import PeerId
from torchbft.protocols.allreduce.messages import (
    CallItem,
    CallReveal,
    CallWindowTimeout,
    Statement,
    commitment,
    decode_commitment,
    is_signed,
    parse,
)
from torchbft.protocols.allreduce.state import Group


def bad_opening(commit_tx: bytes, opening: bytes) -> Evidence:
    """Evidence of a signed opening that does not fit the author's signed commitment."""
    statement, _, _ = parse(opening)
    return Evidence(Fault.BAD_OPENING, statement.author, statement.call, (commit_tx, opening))


def fits(opening: CallReveal, digest: bytes) -> bool:
    """Whether an opening is that of a commitment."""
    found = commitment(opening.group, opening.call, opening.author, opening.salt, opening.leaves)
    return found == digest


def check(evidence: Evidence, group: Group) -> bool:
    """Whether it proves what it says of the accused. Total."""
    public = group.publics.get(PeerId(evidence.accused))
    if public is None or len(evidence.statements) != 2:
        return False
    try:
        read = [parse(data) for data in evidence.statements]
    except DecodeError:
        return False
    if not all(is_signed(data, public) for data in evidence.statements):
        return False
    (first, one, _), (second, other, _) = read
    if not _of(evidence, group, first) or not _of(evidence, group, second):
        return False
    if evidence.fault == Fault.EQUIVOCATION:
        return one != other and _same_slot(first, second)
    return evidence.fault == Fault.BAD_OPENING and _unfit(first, second)


def _of(evidence: Evidence, group: Group, statement: Statement) -> bool:
    place = (group.id, evidence.accused, evidence.round)
    return (statement.group, statement.author, statement.call) == place


def _same_slot(first: Statement, second: Statement) -> bool:
    """Closings never convict."""
    if isinstance(first, CallWindowTimeout) or isinstance(second, CallWindowTimeout):
        return False
    same = isinstance(first, CallItem) and isinstance(second, CallItem)
    return same and first.window == second.window  # type: ignore[union-attr]


def _unfit(first: Statement, second: Statement) -> bool:
    if not isinstance(first, CallItem) or not isinstance(second, CallReveal) or first.window != 0:
        return False
    commit = decode_commitment(first.body)
    return commit is not None and not fits(second, commit.digest)
