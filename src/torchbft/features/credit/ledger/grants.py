"""Seats without stake of one's own, and the public tokens with which anyone may apply for one.

A grant stands in for the minimum stake. It is not a number of units, so it can be neither withdrawn
nor paid out to a reporter. See ``docs/protocol/credit.md``, "Grants".
"""

from __future__ import annotations

from collections.abc import Set

from msgspec.structs import replace

from torchbft.features.credit.ledger.records import GrantSettings, GrantState
from torchbft.features.credit.ledger.statements import PublishToken
from torchbft.protocols.round.ledger.rules import Step
from torchbft.protocols.round.ledger.state import LedgerState, extension, feature, with_extension


def holders(state: LedgerState) -> tuple[bytes, ...]:
    """Return the identity keys that hold a grant."""
    return extension(state, GrantState).holders


def with_holders(state: LedgerState, identities: tuple[bytes, ...]) -> LedgerState:
    """Return the state in which exactly these hold a grant."""
    known = extension(state, GrantState)
    is_same = identities == known.holders
    return state if is_same else with_extension(state, replace(known, holders=identities))


def idle_rounds(state: LedgerState) -> dict[str, int]:
    """Return the decided rounds since each seated holder's last accepted update, by name."""
    return dict(extension(state, GrantState).idle)


def count_idle_round(state: LedgerState, accepted: Set[str]) -> LedgerState:
    """Count a decided round. Unlike ``LedgerMember.absent``, this includes abstentions."""
    known, before = extension(state, GrantState), idle_rounds(state)
    seated = (x.name for x in state.members if x.identity in known.holders and not x.left)
    idle = tuple((name, before.get(name, 0) + 1) for name in seated if name not in accepted)
    return state if idle == known.idle else with_extension(state, replace(known, idle=idle))


def free_grants(state: LedgerState) -> int:
    """Return how many grants nobody holds."""
    settings = feature(state, GrantSettings)
    return settings.seats - len(holders(state)) if settings else 0


def grant_error(state: LedgerState, relay: str) -> str | None:
    """Return why an application that this member relays gets no grant, in a run that has them."""
    if not is_validator(state, relay):
        return f"only a validator can give a grant, and {relay} is none"
    return None if free_grants(state) else f"all {len(holders(state))} grants are taken"


def public_tokens(state: LedgerState) -> dict[str, bytes]:
    """Return the public guest key of each token that is valid, by the validator that issued it."""
    tokens = extension(state, GrantState).tokens
    return {name: key for name, key in tokens if is_validator(state, name)}


def has_revoked(state: LedgerState, name: str) -> bool:
    """Return whether a validator revoked its token in this round.

    That it has no token is not enough, since one may still be on its way to the ledger.
    """
    own = (slot.statement for slot in state.current.slots if slot.author == name)
    return any(isinstance(statement, PublishToken) and not statement.key for statement in own)


def token_error(statement: PublishToken, state: LedgerState) -> str | None:
    """Return why a member cannot publish or revoke its token, or None."""
    if feature(state, GrantSettings) is None:
        return "this run has no grants"
    if len(statement.key) not in (0, 32):
        return f"a guest key has 32 bytes, not {len(statement.key)}"
    if statement.round < state.current.number:  # it could undo a later revocation
        return "its round is over"
    is_allowed = is_validator(state, statement.author)
    return None if is_allowed else f"{statement.author} is not a validator"


def apply_token(statement: PublishToken, state: LedgerState) -> Step:
    """Replace the author's token. Nobody can replace another validator's."""
    tokens = public_tokens(state) | {statement.author: statement.key}
    kept = tuple(sorted(item for item in tokens.items() if item[1]))
    return with_extension(state, replace(extension(state, GrantState), tokens=kept)), []


def drop_stale_tokens(state: LedgerState) -> LedgerState:
    """Forget the tokens of former validators, which must not become valid again with them."""
    known, kept = extension(state, GrantState), tuple(public_tokens(state).items())
    return state if kept == known.tokens else with_extension(state, replace(known, tokens=kept))


def is_validator(state: LedgerState, name: str) -> bool:
    """Return whether a member may give grants and issue a token."""
    member = state.member(name)
    return member is not None and member.validator and not member.convicted
