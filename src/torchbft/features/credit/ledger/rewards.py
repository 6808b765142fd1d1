"""The ledger's rules for stake: what each event of a block does to the accounts.

- Upon a rated round, pay its reward into escrow, in proportion to credit.
- With audits, pay most of it upon the signed root instead, in proportion to the samples trained.
  Upon a failed audit, return the member's escrow to the pool.
- Upon a conviction, slash. Nothing else does: not a score, a missed round or a tolerance audit.
- Upon a removal, unbond the member's stake.
- Upon a signed root, release what is due, unless an audit of its owner is unanswered or overdue.
- Upon the end of the run, release all escrow and unbonding under the same condition.

See ``docs/protocol/credit.md``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from torchbft.features.audit.ledger import queries as audits
from torchbft.features.audit.ledger.events import AuditClosed, AuditOutcome
from torchbft.features.audit.ledger.records import AuditSettings
from torchbft.features.credit.ledger import accounts, grants, seats, staking
from torchbft.features.credit.ledger.bridge import next_settlement, stake_state
from torchbft.features.credit.ledger.deposits import take_chain_events
from torchbft.features.credit.ledger.events import RoundRated, Settled, Slashed
from torchbft.features.credit.ledger.queries import standings
from torchbft.features.scoring.ledger import UNIT
from torchbft.protocols.round.ledger import events as ev
from torchbft.protocols.round.ledger.changes import Remove
from torchbft.protocols.round.ledger.rules import Right, Step, restrictions
from torchbft.protocols.round.ledger.state import LedgerState, RoundPhase, feature

FULL_REWARD_CREDIT = UNIT // 2
"""The mean credit below which a round pays out only that fraction of its reward. Otherwise a
negligible credit could take all of it."""
CREDIT_DIVISOR = 8
"""Where audits verify the work, credit decides this small a part of the reward. Scores are noisy,
and scorers can collude."""


def on_events(state: LedgerState, events: Sequence[ev.Event]) -> Step:
    """Apply the rules above after a step of the ledger, and admit or dismiss newcomers."""
    is_on_chain = staking.stake_settings(state).on_chain
    is_open = state.phase != RoundPhase.FINISHED
    state, emitted = take_chain_events(state) if is_on_chain and is_open else (state, [])
    for event in events:
        match event:
            case RoundRated():
                state = _pay_credit(state, event)
            case AuditClosed(outcome=AuditOutcome.FAILED) if _pays_work(state):
                state = _forfeit(state, event.case.member)
            case ev.RoundDecided():
                state = grants.count_idle_round(state, {item.author for item in event.accepted})
            case ev.Convicted():
                state, more = _slash(state, event.peer, events)
                emitted += more
            case ev.MembershipChanged():
                state = grants.drop_stale_tokens(state)
                for name in (change.name for change in event.made if isinstance(change, Remove)):
                    identity = staking.identity_of(state, name)
                    state = staking.start_unbonding(state, identity, accounts.MAX_UNITS)
            case ev.RootSigned():
                state = _release(_pay_work(state, event.round), event.round)
            case ev.RunFinished():
                state = _close(state)
    if state.phase not in (RoundPhase.ROOT, RoundPhase.FINISHED):
        state = seats.review(state)
    if is_on_chain and any(isinstance(event, ev.RootSigned | ev.RunFinished) for event in events):
        settlement = next_settlement(state, final=not is_open)
        state = staking.update_stake(state, settlement=settlement)
        emitted.append(Settled(settlement))
    return state, emitted


def _pays_work(state: LedgerState) -> bool:
    return state.genesis.format.pays_for_samples and feature(state, AuditSettings) is not None


def _pay_credit(state: LedgerState, rated: RoundRated) -> LedgerState:
    credits = {name: credit for name, credit in rated.credits if name in rated.payable}
    reward = staking.stake_settings(state).reward // (CREDIT_DIVISOR if _pays_work(state) else 1)
    return _pay(state, rated.round, credits, reward, FULL_REWARD_CREDIT)


def _pay_work(state: LedgerState, number: int) -> LedgerState:
    signed = state.round_of(number)
    if signed is None or not _pays_work(state):
        return state
    known, assignments = standings(state), dict(signed.assignments)
    samples = {
        item.author: sum(part.count for part in assignments[item.author])
        for item in signed.accepted
        if not known[item.author].on_probation
    }
    reward = staking.stake_settings(state).reward
    return _pay(state, number, samples, reward - reward // CREDIT_DIVISOR, 0)


def _pay(
    state: LedgerState, number: int, earned: Mapping[str, int], reward: int, full_weight: int
) -> LedgerState:
    """Share a reward for a round among those that are paid, or less if their weights are low."""
    unpaid = {x.name for x in restrictions(state) if Right.PAID in x.denies and x.since <= number}
    weights = {
        member.identity: earned[member.name]
        for member in state.members
        if member.name in earned and member.name not in unpaid and not member.convicted
    }
    due = state.current.number + staking.stake_settings(state).unbonding_rounds
    funds = accounts.pay(stake_state(state).funds, weights, full_weight * len(weights), reward, due)
    return staking.update_stake(state, funds=funds)


def _forfeit(state: LedgerState, name: str) -> LedgerState:
    """Take back the recent pay of a member that failed an audit, and a seat that it was granted."""
    identity = staking.identity_of(state, name)
    if identity in grants.holders(state):
        state = staking.start_leaving(state, name)
    funds = accounts.return_escrow(stake_state(state).funds, identity)
    return staking.update_stake(state, funds=funds)


def _slash(state: LedgerState, name: str, events: Sequence[ev.Event]) -> Step:
    """Slash a convicted member. Nobody reported two statements that the ledger saw by itself."""
    slots = (*(slot for known in state.rounds for slot in known.slots), *state.early)
    reporters = {slot.author for slot in slots if slot.kind == f"evidence-{name}"}
    for event in events:
        if isinstance(event, AuditClosed) and (event.case.member, event.outcome) == (
            name,
            "convicted",
        ):
            reporters.add(event.case.auditor)
    settings, funds = staking.stake_settings(state), stake_state(state).funds
    if state.genesis.format.retries_slashed_removals:  # a slashed validator may still audit
        expelled = {x.name for x in state.current.validators} & {*staking.leaver_names(state)}
        reporters -= expelled | {x.name for x in state.members if funds.get(x.identity).slashed}
    paid = {
        member.name: member.identity
        for member in state.members
        if member.name in reporters
        and not member.convicted
        and (funds.get(member.identity).address or not settings.on_chain)
    }
    identity = staking.identity_of(state, name)
    after = accounts.slash(funds, identity, list(paid.values()), settings.reporter_percent)
    slashed = Slashed(name, funds.get(identity).held, tuple(paid))
    return staking.update_stake(state, funds=after), [slashed]


def _release(state: LedgerState, now: int) -> LedgerState:
    silent = {*audits.unanswered(state), *audits.overdue(state)}
    if state.genesis.format.freezes_convicted_funds:  # the slashing may come later in this block
        silent.update(member.name for member in state.members if member.convicted)
    frozen = {
        member.identity
        for member in state.members
        if member.name in silent or (member.left and audits.has_open_audit(state, member.name))
    }
    return staking.update_stake(
        state, funds=accounts.release(stake_state(state).funds, now, frozen)
    )


def _close(state: LedgerState) -> LedgerState:
    """End the run. Rewards for work whose audit was never answered go back to the pool."""
    funds = stake_state(state).funds
    silent = {staking.identity_of(state, name) for name in audits.unanswered(state)}
    for identity in sorted(silent):
        funds = accounts.return_escrow(funds, identity)
    return staking.update_stake(state, funds=accounts.release(funds, accounts.MAX_UNITS, silent))
