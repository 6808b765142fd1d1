"""Bonding, unbonding and admission by stake: their statements, and the queue of applicants.

An applicant bonds one minimum stake, or gets a grant, and joins a queue. The ledger seats its head
whenever fewer than max(1, f) newcomers are on probation, through an ordinary membership change that
needs no votes. See ``docs/protocol/credit.md``, "Admission by stake".

A newcomer joins the jury of the first round that opens after both its credit and audit probations.
Until then its update is never aggregated, even if the round is void without it.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from torchbft.features.credit.ledger import accounts, grants
from torchbft.features.credit.ledger.bridge import is_signed, next_chain_event, stake_state
from torchbft.features.credit.ledger.records import (
    GrantSettings,
    Leaver,
    Newcomer,
    StakeSettings,
    StakeState,
)
from torchbft.features.credit.ledger.statements import DepositVote, SeatRequest, SetStake
from torchbft.primitives.runspec import MAX_CONTRIBUTORS
from torchbft.protocols.round.ledger.changes import Admit, Remove
from torchbft.protocols.round.ledger.events import Event
from torchbft.protocols.round.ledger.membership import earlier
from torchbft.protocols.round.ledger.membership.guests import guest_names
from torchbft.protocols.round.ledger.membership.succession import automatic_error, pending_changes
from torchbft.protocols.round.ledger.state import LedgerState, extension, feature, with_extension

MAX_QUEUE = 1024
MAX_ACCOUNTS = 2048
MAX_ADMISSIONS = 512
"""Seats given by stake in one run. The other names and retired keys are kept for votes."""
MAX_RELAYS = 16
"""The applications that one member may relay per round."""
DEPOSIT_WINDOW = 16
"""How far a validator may attest ahead of the contract's first event that is not taken yet."""


def stake_settings(state: LedgerState) -> StakeSettings:
    """Return the settings of a run with stake."""
    settings = feature(state, StakeSettings)
    assert settings is not None, "the run has no stake"
    return settings


def update_stake(state: LedgerState, **changes: Any) -> LedgerState:
    """Return the state with these fields of its ``StakeState`` replaced."""
    return with_extension(state, replace(stake_state(state), **changes))


def identity_of(state: LedgerState, name: str) -> bytes:
    """Return the identity key of a present or former member."""
    member = state.member(name)
    assert member is not None, f"{name} was never a member"
    return member.identity


def is_bonded(state: LedgerState, identity: bytes) -> bool:
    """Return whether an identity has the minimum stake, or a grant in its place."""
    stake = stake_state(state).funds.get(identity).stake
    return stake >= stake_settings(state).minimum or identity in grants.holders(state)


def newcomer_names(state: LedgerState) -> frozenset[str]:
    """Return the members admitted by stake that have not completed their first probation."""
    keys = {one.admit.identity for one in extension(state, StakeState).newcomers}
    names = frozenset(member.name for member in state.members if keys and member.identity in keys)
    return names & guest_names(state) if state.genesis.format.changes_members_together else names


def leaver_names(state: LedgerState) -> list[str]:
    """Return the members that are giving up their seats."""
    return [leaver.name for leaver in extension(state, StakeState).leavers]


def start_leaving(state: LedgerState, name: str) -> LedgerState:
    """Begin to end a member's seat. Removing it at once would drop its open audits."""
    if name in leaver_names(state):
        return state
    leavers = (*stake_state(state).leavers, Leaver(name, state.current.number))
    return update_stake(state, leavers=leavers)


def expel(state: LedgerState, name: str) -> LedgerState:
    """End a member's seat as soon as the run can do without it, whatever audits are open."""
    others = (leaver for leaver in stake_state(state).leavers if leaver.name != name)
    return update_stake(state, leavers=(*others, Leaver(name, 0)))  # no audit predates round 0


def start_unbonding(state: LedgerState, identity: bytes, amount: int) -> LedgerState:
    """Unbond up to ``amount`` of an identity's stake."""
    due = state.current.number + stake_settings(state).unbonding_rounds
    return update_stake(
        state, funds=accounts.unbond(stake_state(state).funds, identity, amount, due)
    )


# --- Admission ------------------------------------------------------------------------------------


def queue_error(state: LedgerState, admit: Admit) -> str | None:
    """Return why an applicant cannot join the queue, apart from its signatures and its stake."""
    stake = stake_state(state)
    if not stake_settings(state).is_open:
        return "this run admits members only by vote"
    if admit.validator or not admit.contributor or admit.power != 1:
        return "stake buys a contributor's seat; validators are admitted by vote"
    if len(stake.queue) >= MAX_QUEUE or len(stake.funds.accounts) >= MAX_ACCOUNTS:
        return "the queue of applicants is full"
    if stake.admissions >= MAX_ADMISSIONS:
        return f"this run has given out its {MAX_ADMISSIONS} seats by stake"
    waiting = (*stake.queue, *(newcomer.admit for newcomer in stake.newcomers))
    if any(admit.name == other.name or admit.identity == other.identity for other in waiting):
        return f"{admit.name} or its identity has already applied"
    return None


def enqueue(state: LedgerState, admit: Admit) -> LedgerState:
    """Add an applicant to the queue. Those with stake go before those with a grant."""
    queue, granted = (*stake_state(state).queue, admit), grants.holders(state)
    return update_stake(state, queue=tuple(sorted(queue, key=lambda x: x.identity in granted)))


def seat_applicants(state: LedgerState) -> LedgerState:
    """Admit applicants while probation has room. One that has become invalid is refunded."""
    while (stake := extension(state, StakeState)).queue:
        is_full = len(state.current.contributors) + len(pending_changes(state)) >= MAX_CONTRIBUTORS
        if is_full or len(stake.newcomers) >= max(1, state.current.f):
            break
        admit, state = stake.queue[0], update_stake(state, queue=stake.queue[1:])
        # The stake of a member that is about to be removed will unbond, so it cannot buy a seat.
        is_funded = is_bonded(state, admit.identity) and not _has_seat(state, admit.identity)
        if not is_funded or stake.admissions >= MAX_ADMISSIONS or automatic_error(state, admit):
            state = refund(state, admit)
            continue
        newcomers = (*stake.newcomers, Newcomer(admit, state.current.number + 1))
        state = update_stake(state, newcomers=newcomers, admissions=stake.admissions + 1)
        state = earlier.pass_without_vote(state, admit)
    return state


def _has_seat(state: LedgerState, identity: bytes) -> bool:
    return any(member.identity == identity and not member.left for member in state.members)


def refund(state: LedgerState, admit: Admit) -> LedgerState:
    """Unbond the stake of an applicant that gets no seat, unless votes have given it one."""
    is_voted_in = any(isinstance(x, Admit) and x.identity == admit.identity for x in state.passed)
    if is_voted_in or _has_seat(state, admit.identity):
        return state
    return start_unbonding(state, admit.identity, accounts.MAX_UNITS)


def _payer_and_cost(request: SeatRequest, state: LedgerState) -> tuple[bytes, int]:
    applicant = request.claim.identity
    cost = max(stake_settings(state).minimum - stake_state(state).funds.get(applicant).stake, 0)
    return identity_of(state, request.author) if request.sponsored else applicant, cost


def seat_error(request: SeatRequest, state: LedgerState) -> str | None:
    """Return why a relayed application is invalid, or None."""
    claim = request.claim
    if stake_settings(state).on_chain:
        return "on a chain, applicants apply with their deposit"
    if claim.admit is None or claim.address:
        return "an application must have a member entry and no chain address"
    if error := queue_error(state, claim.admit):
        return error
    payer, cost = _payer_and_cost(request, state)
    if (balance := stake_state(state).funds.get(payer).balance) < cost:
        if not request.sponsored and feature(state, GrantSettings):
            return grants.grant_error(state, request.author)
        name = request.author if request.sponsored else claim.admit.name
        return f"a seat costs {cost} units, but {name} has a balance of {balance}"
    return None


def applicant_error(request: SeatRequest, state: LedgerState) -> str | None:
    """The expensive part of ``seat_error``: the applicant's signatures, name and keys."""
    claim = request.claim
    assert claim.admit is not None, "seat_error has passed"
    if not is_signed(claim, state.genesis.run_id):
        return f"the application is not signed by {claim.admit.name} for this run"
    return automatic_error(state, claim.admit)


def apply_seat(request: SeatRequest, state: LedgerState) -> tuple[LedgerState, list[Event]]:
    """Bond an applicant's stake, or give it a grant, and queue it."""
    assert request.claim.admit is not None, "seat_error has passed"
    payer, cost = _payer_and_cost(request, state)
    funds, applicant = stake_state(state).funds, request.claim.identity
    if funds.get(payer).balance < cost:
        state = grants.with_holders(state, tuple(sorted({*grants.holders(state), applicant})))
    else:
        state = update_stake(state, funds=accounts.bond(funds, payer, applicant, cost))
    return enqueue(state, request.claim.admit), []


# --- A member's own stake -------------------------------------------------------------------------


def target_error(order: SetStake, state: LedgerState) -> str | None:
    """Return why a member cannot set its stake to this amount, or None."""
    settings, member = stake_settings(state), state.member(order.author)
    if member is None or member.left:
        return f"{order.author} is not a member"
    if member.name in leaver_names(state):
        return f"{member.name} is leaving"
    account = stake_state(state).funds.get(member.identity)
    if order.amount == 0:
        if member.validator:
            return "a validator's stake is unbonded when it is removed by vote"
        return automatic_error(state, Remove(member.name))
    if order.amount < settings.minimum:
        return f"stake must be 0 or at least {settings.minimum}, got {order.amount}"
    if order.amount > account.stake and settings.on_chain:
        return "on a chain, stake is raised by a deposit"
    if order.amount > (most := account.stake + account.balance):
        return f"{order.author} has only {most} units in stake and balance, not {order.amount}"
    return None


def apply_target(order: SetStake, state: LedgerState) -> tuple[LedgerState, list[Event]]:
    """Bond or unbond the difference. At 0 the member leaves first, and then its stake unbonds."""
    if order.amount == 0:
        return start_leaving(state, order.author), []
    identity, funds = identity_of(state, order.author), stake_state(state).funds
    change = order.amount - funds.get(identity).stake
    if change < 0:
        return start_unbonding(state, identity, -change), []
    return update_stake(state, funds=accounts.bond(funds, identity, identity, change)), []


def deposit_vote_error(vote: DepositVote, state: LedgerState) -> str | None:
    """Return why a validator's attestation of a chain event is invalid, or None."""
    if not stake_settings(state).on_chain:
        return "this run has no chain"
    first = next_chain_event(state)
    is_due = first <= vote.event.index < first + DEPOSIT_WINDOW
    return None if is_due else f"the next event of the contract is {first}, not {vote.event.index}"
