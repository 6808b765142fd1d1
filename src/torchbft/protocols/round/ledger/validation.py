"""Decide whether a transaction may be in the block that follows a ledger state.

The checks run from cheap to expensive: encoding, run and round, author, content, duplicates and
quotas, and last the signatures. Validity never depends on a window: an early or late statement is
valid, and ``transition`` decides its effect. It does not depend on the order within a block either,
because every conflict between two transactions is symmetric.

A statement that has lost its purpose is invalid: ``Ready`` once the round is open, certificates and
void votes once the root is settled, and everything once the run is finished. ``tx_error`` serves
``CheckTx``, ``PrepareProposal`` and ``ProcessProposal``, and ``FinalizeBlock`` checks again.
"""

from __future__ import annotations

from torchbft.primitives.errors import DecodeError
from torchbft.primitives.evidence import Evidence, Fault
from torchbft.primitives.wire import MAX_ITEM_BYTES
from torchbft.protocols.round.ledger.kinds import CONVICTABLE, kind_of
from torchbft.protocols.round.ledger.messages import MAX_STATEMENT_BYTES, ParsedTx, Statement, parse
from torchbft.protocols.round.ledger.rules import EvidenceChecks, Role
from torchbft.protocols.round.ledger.state import (
    MAX_TXS_PER_SLOT,
    LedgerState,
    RoundMember,
    RoundPhase,
    find_member,
    find_slot,
)


def signed_pair(evidence: Evidence, public: bytes) -> tuple[ParsedTx, ParsedTx] | None:
    """Return the evidence's two statements if the accused signed both for the evidence's round."""
    try:
        first, second = (parse(tx) for tx in evidence.statements)
    except DecodeError, ValueError:
        return None
    one, two = first.statement, second.statement
    is_pair = (
        (one.run_id, one.epoch) == (two.run_id, two.epoch)
        and one.round == two.round == evidence.round
        and one.author == two.author == evidence.accused
        and first.body != second.body
    )
    is_signed = is_pair and first.is_signed_by(public) and second.is_signed_by(public)
    return (first, second) if is_signed else None


def check_equivocation(evidence: Evidence, public: bytes) -> bool:
    """Return whether a key signed two different statements for one slot. Never raises."""
    pair = signed_pair(evidence, public)
    return pair is not None and pair[0].slot == pair[1].slot and pair[0].slot in CONVICTABLE


ROUND_CHECKS: EvidenceChecks = {Fault.EQUIVOCATION: check_equivocation}
"""The evidence that this package can verify. ``protocols.peer`` adds consensus double votes."""


def tx_error(tx: bytes, state: LedgerState, checks: EvidenceChecks = ROUND_CHECKS) -> str | None:
    """Return why a transaction must not be in the block after ``state``, or None if it is valid.

    Deterministic, and never raises.
    """
    limit = MAX_STATEMENT_BYTES if state.genesis.format.has_large_statements else MAX_ITEM_BYTES
    if len(tx) > limit:
        return f"transaction has {len(tx)} bytes, more than the limit of {limit}"
    try:
        parsed = parse(tx)
    except DecodeError as error:
        return error.what
    statement, kind = parsed.statement, kind_of(parsed.statement)
    members = state.members_of(statement.round)
    if reason := _header_error(statement, state, bool(members)):
        return reason
    author = find_member(members, statement.author)
    if author is None:
        return f"{statement.author} is not a member in round {statement.round}"
    return (
        _author_error(statement, author, state)
        or (kind.check(statement, state) if kind.check else None)
        or slot_conflict(tx, state)
        or (None if parsed.is_signed_by(author.voting) else f"not signed by {author.name}")
        or (kind.verify(statement, state, checks) if kind.verify else None)
    )


def slot_conflict(tx: bytes, state: LedgerState) -> str | None:
    """Return why a well-formed transaction conflicts with those already recorded, or None.

    This is the only part of ``tx_error`` that depends on other transactions of the same block.
    """
    parsed = parse(tx)
    statement, slots = parsed.statement, state.slots_of(parsed.statement.round)
    slot = find_slot(slots, parsed.slot, statement.author)
    if slot is not None:
        if any(parse(recorded).body == parsed.body for recorded in slot.txs):
            return "already on the ledger"
        return "slot already holds two statements" if len(slot.txs) >= MAX_TXS_PER_SLOT else None
    limit = kind_of(statement).limit
    if limit is None:
        return None
    used = sum(s.author == statement.author and type(s.statement) is type(statement) for s in slots)
    return f"more than {limit} statements of this kind in one round" if used >= limit else None


def _header_error(statement: Statement, state: LedgerState, is_near: bool) -> str | None:
    """Check run, round and epoch. ``is_near``: the round is the previous, current or next one."""
    genesis = state.genesis
    needed = kind_of(statement).needs
    if statement.run_id != genesis.run_id:
        return "statement is for another run"
    if state.phase == RoundPhase.FINISHED:
        return "the run is over"
    if needed is not None and not genesis.format.has(needed):
        return f"{statement.slot} statements need run file version {needed.since}"
    is_past_end = statement.round >= genesis.rounds and not genesis.format.repeats_void_rounds
    if not is_near or is_past_end:
        return f"round {statement.round} is not the previous, current or next round"
    epoch = state.epoch_of(statement.round)
    return None if statement.epoch == epoch else f"epoch is {statement.epoch}, expected {epoch}"


def _author_error(statement: Statement, author: RoundMember, state: LedgerState) -> str | None:
    kind = kind_of(statement)
    if kind.role is Role.NOBODY:
        return f"{statement.slot} statements are not transactions"
    if not kind.role.includes(author):
        return f"{author.name} is not a {kind.role.value}"
    record = state.member(author.name)
    is_barred = record is not None and record.convicted and not kind.allows_convicted
    return f"{author.name} is convicted" if is_barred else None
