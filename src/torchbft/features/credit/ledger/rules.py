"""Credit and stake, as the ledger sees them."""

from __future__ import annotations

from collections.abc import Iterator

from torchbft.features.credit.ledger import grants, queries, rating, rewards, seats, staking
from torchbft.features.credit.ledger import statements as s
from torchbft.features.credit.ledger.bridge import address_error, stake_state
from torchbft.features.credit.ledger.events import credit_notice
from torchbft.features.credit.ledger.records import (
    CreditSettings,
    CreditState,
    GrantSettings,
    GrantState,
    SilenceSettings,
    StakeSettings,
    StakeState,
    credit_features,
)
from torchbft.features.credit.ledger.summary import summarize_accounts
from torchbft.primitives.formats import Format
from torchbft.protocols.round.ledger.changes import Change, Replace
from torchbft.protocols.round.ledger.membership.guests import away_guests, guest_names
from torchbft.protocols.round.ledger.rules import (
    FeatureRules,
    Restriction,
    Right,
    Role,
    feature_statement,
)
from torchbft.protocols.round.ledger.state import LedgerState


def _on_probation(state: LedgerState) -> Iterator[Restriction]:
    reason = "it is new, or its updates have not been lowering the loss"
    since = state.current.number + 1  # a rating's ``payable`` covers the rounds that have opened
    for name in queries.left_out(state):
        yield Restriction(name, Right.AGGREGATED | Right.PAID, "probation", reason, since=since)


def _stake_restrictions(state: LedgerState) -> Iterator[Restriction]:
    stake, minimum = stake_state(state), staking.stake_settings(state).minimum
    for name in sorted(staking.newcomer_names(state)):
        yield Restriction(name, Right.COUNTED, "probation", "it joined by stake, and is still new")
    for one in stake.leavers:
        denies = Right.AGGREGATED | Right.PAID
        if one.name in guest_names(state):
            denies |= Right.COUNTED
        yield Restriction(one.name, denies, "leaving", "it is giving up its seat", since=one.since)
    for guest in away_guests(state):
        reason = "as a guest, it counts again once it trains"
        yield Restriction(guest.name, Right.COUNTED, "away", reason)
    bonded = {account.identity for account in stake.funds.accounts if account.stake >= minimum}
    bonded.update(grants.holders(state))
    for member in (member for member in state.members if member.identity not in bonded):
        yield Restriction(member.name, Right.PAID, "active", f"its stake is below {minimum:,}")


def _change_error(state: LedgerState, change: Change) -> str | None:
    if not isinstance(change, Replace):
        return address_error(state, change)
    if not state.genesis.format.changes_members_together:
        return "stake belongs to an identity key, so a run with stake cannot replace a member"
    if stake_state(state).funds.find(change.successor.identity):
        return "the successor inherits an account, so its identity key must not have one"
    return None


CREDIT = FeatureRules(
    settings=(CreditSettings,),
    from_run=lambda run: credit_features(run)[:1],
    extensions=(CreditState,),
    statements={
        s.ScoreCommitment: feature_statement(Role.CONTRIBUTOR, queries.commitment_error),
        s.ScoreReveal: feature_statement(Role.CONTRIBUTOR, queries.reveal_error),
        s.ScoreTimeout: feature_statement(
            Role.VALIDATOR, queries.timeout_error, allows_convicted=True
        ),
    },
    order=30,
    on_events=rating.on_events,
    restrictions=_on_probation,
    is_busy=rating.is_busy,
    summary=lambda state: {"accounts": summarize_accounts(state)},
    notice=credit_notice,
)
STAKE = FeatureRules(
    settings=(StakeSettings, SilenceSettings, GrantSettings),
    from_run=lambda run: credit_features(run)[1:],
    extensions=(StakeState, GrantState),
    statements={
        s.SeatRequest: feature_statement(
            Role.MEMBER,
            staking.seat_error,
            staking.apply_seat,
            limit=staking.MAX_RELAYS,
            verify=lambda request, state, _: staking.applicant_error(request, state),
        ),
        s.SetStake: feature_statement(Role.MEMBER, staking.target_error, staking.apply_target),
        s.PublishToken: feature_statement(
            Role.VALIDATOR, grants.token_error, grants.apply_token, needs=Format.has_grants
        ),
        s.DepositVote: feature_statement(Role.VALIDATOR, staking.deposit_vote_error),
    },
    order=40,
    on_events=rewards.on_events,
    restrictions=_stake_restrictions,
    change_error=_change_error,
    changes=seats.wanted_changes,
    on_change=seats.on_change,
)
