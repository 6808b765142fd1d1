"""The ledger's side of the bridge to a chain: addresses, claims and settlements.

Nothing here talks to a chain. See ``docs/protocol/credit.md``, "The bridge".
"""

from __future__ import annotations

from collections.abc import Sequence

from torchbft.features.credit.ledger.accounts import Account, Accounts
from torchbft.features.credit.ledger.claims import is_signed, sign_claim
from torchbft.features.credit.ledger.records import (
    MAX_CLAIM_BYTES,
    ChainEvent,
    Position,
    SeatClaim,
    Settlement,
    Signer,
    StakeSettings,
    StakeState,
)
from torchbft.primitives.digests import merkle_root, sha256
from torchbft.protocols.round.ledger.changes import Admit, Change
from torchbft.protocols.round.ledger.state import (
    GenesisConfig,
    LedgerState,
    PayloadRef,
    extension,
    feature,
    next_round_members,
)

__all__ = [
    "MAX_CLAIM_BYTES",
    "ChainEvent",
    "Position",
    "SeatClaim",
    "Settlement",
    "Signer",
    "address_error",
    "address_of",
    "contributions_root",
    "is_signed",
    "next_chain_event",
    "next_settlement",
    "settlement",
    "sign_claim",
    "stake_state",
]


def stake_state(state: LedgerState) -> StakeState:
    """Return the accounts and admissions. They are empty in a run without stake."""
    stored, settings = extension(state, StakeState), feature(state, StakeSettings)
    if stored.funds.accounts or settings is None:
        return stored
    return StakeState(_opening_funds(state.genesis, settings))


def _opening_funds(genesis: GenesisConfig, settings: StakeSettings) -> Accounts:
    if settings.on_chain:
        identities = {member.name: member.identity for member in genesis.members}
        known = [(name, address) for name, address in settings.addresses if name in identities]
        return Accounts().put(*(Account(identities[name], address) for name, address in known))
    pool, free = settings.reward * genesis.rounds, dict(settings.balances)
    bonded = {member.identity: settings.minimum for member in genesis.members}
    amounts = [(key, free.get(key, 0), bonded.get(key, 0)) for key in free | bonded]
    accounts = (Account(key, b"", own, stake, deposited=own + stake) for key, own, stake in amounts)
    return Accounts(pool=pool, pool_deposited=pool).put(*accounts)


def address_of(state: LedgerState, name: str) -> bytes:
    """Return a member's chain address, or empty bytes if it has none."""
    member = state.member(name)
    return b"" if member is None else stake_state(state).funds.get(member.identity).address


def address_error(state: LedgerState, change: Change) -> str | None:
    """Return why a change would add a validator that cannot sign for the contract, or None."""
    settings = feature(state, StakeSettings)
    if not (settings and settings.on_chain and isinstance(change, Admit) and change.validator):
        return None
    if stake_state(state).funds.get(change.identity).address:
        return None
    return f"{change.name} has no chain address; it must deposit its stake first"


def next_chain_event(state: LedgerState) -> int:
    """Return the index of the first event of the contract that the ledger has not taken."""
    return extension(state, StakeState).events


def settlement(state: LedgerState) -> Settlement | None:
    """Return the newest settlement, or None before the first and in a run without a chain."""
    return extension(state, StakeState).settlement


def contributions_root(accepted: Sequence[PayloadRef]) -> bytes:
    """Return the Merkle root of a round's accepted updates."""
    leaves = [sha256("credit/update", item.author.encode(), item.payload_root) for item in accepted]
    return merkle_root("credit/updates", leaves)


def next_settlement(state: LedgerState, *, final: bool) -> Settlement:
    """Settle the accounts as they are now, at the newest signed round."""
    stake, signed = stake_state(state), state.signed
    funds, last = stake.funds, stake.settlement
    known = state.round_of(signed.round) if signed is not None else None
    updates = last.contributions_root if last is not None else bytes(32)
    validators = (member for member in next_round_members(state.members) if member.validator)
    signers = (Signer(x.name, address_of(state, x.name), x.power) for x in validators)
    positions = (
        Position(a.address, a.deposited, a.balance, a.held, a.slashed) for a in funds.accounts
    )
    return Settlement(
        last.number + 1 if last is not None else 1,
        signed.round if signed is not None else 0,
        signed.root if signed is not None else bytes(32),
        contributions_root(known.accepted) if known is not None else updates,
        final,
        stake.events,
        funds.pool,
        funds.pool_deposited,
        funds.burned,
        tuple(signers),
        tuple(sorted(positions, key=lambda position: position.address)),
    )
