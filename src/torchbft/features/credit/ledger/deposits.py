"""Take the contract's events into the accounts, in order, once a quorum has attested each."""

from __future__ import annotations

from collections import defaultdict

from msgspec.structs import replace

from torchbft.features.credit.ledger import accounts, staking
from torchbft.features.credit.ledger.bridge import is_signed, next_chain_event, stake_state
from torchbft.features.credit.ledger.events import Slashed
from torchbft.features.credit.ledger.records import ChainEvent, SeatClaim
from torchbft.features.credit.ledger.statements import DepositVote
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.wire import decode
from torchbft.protocols.round.ledger.changes import Remove
from torchbft.protocols.round.ledger.convictions import with_convicted
from torchbft.protocols.round.ledger.events import Event
from torchbft.protocols.round.ledger.membership import earlier
from torchbft.protocols.round.ledger.rules import Step
from torchbft.protocols.round.ledger.state import LedgerState

MAX_POSITIONS = 256
"""The most addresses that the contract settles."""
RESERVED_POSITIONS = 64
"""The last positions go only to members, so that outsiders cannot fill the table."""


def take_chain_events(state: LedgerState) -> Step:
    """Apply each next event that validators with a quorum of the power have attested alike."""
    emitted: list[Event] = []
    while (event := _attested(state, next_chain_event(state))) is not None:
        state = staking.update_stake(state, events=event.index + 1)
        funds = stake_state(state).funds
        if event.kind == "slash":
            state, more = _slash(state, event.address)
            emitted += more
        elif funds.issued + event.amount > accounts.MAX_UNITS:
            continue
        elif event.kind == "pool":
            state = staking.update_stake(state, funds=accounts.fund_pool(funds, event.amount))
        else:
            state = _deposit(state, event)
    return state, emitted


def _attested(state: LedgerState, index: int) -> ChainEvent | None:
    voters: defaultdict[ChainEvent, set[str]] = defaultdict(set)
    for known in state.rounds:
        for slot in known.of_kind(DepositVote.slot_for(index)):
            if isinstance(vote := slot.statement, DepositVote):
                voters[vote.event].add(slot.author)
    return next((event for event, names in voters.items() if state.current.is_quorum(names)), None)


def _claim_in(event: ChainEvent, run_id: bytes) -> SeatClaim | None:
    try:
        claim = decode(event.data, SeatClaim)
    except DecodeError:
        return None
    return claim if claim.address == event.address and is_signed(claim, run_id) else None


def _account_for(
    state: LedgerState, event: ChainEvent, claim: SeatClaim | None
) -> accounts.Account | None:
    """Return the account that has the depositor's address or can be given it, if there is one."""
    funds = stake_state(state).funds
    if known := next((x for x in funds.accounts if x.address == event.address), None):
        return known
    if claim is None or funds.find(claim.identity) is not None:
        return None
    is_member = any(member.identity == claim.identity for member in state.members)
    has_room = len(funds.accounts) < MAX_POSITIONS - (0 if is_member else RESERVED_POSITIONS)
    is_enough = event.amount >= staking.stake_settings(state).minimum
    return accounts.Account(claim.identity, event.address) if has_room and is_enough else None


def _deposit(state: LedgerState, event: ChainEvent) -> LedgerState:
    """Bond a deposit. One that fits no account is skipped, and the contract returns it."""
    claim = _claim_in(event, state.genesis.run_id)
    account = _account_for(state, event, claim)
    if account is None or any(
        x.identity == account.identity and x.convicted for x in state.members
    ):
        return state
    amount = event.amount
    account = replace(account, stake=account.stake + amount, deposited=account.deposited + amount)
    state = staking.update_stake(state, funds=stake_state(state).funds.put(account))
    admit = claim.admit if claim is not None and claim.identity == account.identity else None
    if admit is None or staking.queue_error(state, admit):
        return state
    return staking.enqueue(state, admit)


def _slash(state: LedgerState, address: bytes) -> Step:
    """Follow the contract, which has slashed a validator for signing two checkpoints."""
    funds = stake_state(state).funds
    account = next((x for x in funds.accounts if x.address == address), None)
    if account is None:
        return state, []
    state = staking.update_stake(state, funds=accounts.slash(funds, account.identity, (), 0))
    member = next((x for x in state.members if x.identity == account.identity), None)
    if member is None:
        return state, []
    slashed = Slashed(member.name, account.held, ())
    if state.genesis.format.changes_members_together:
        return with_convicted(state, [member.name]), [slashed]
    if state.genesis.format.retries_slashed_removals and not member.left:
        state = staking.expel(state, member.name)
    return earlier.pass_without_vote(state, Remove(member.name)), [slashed]
