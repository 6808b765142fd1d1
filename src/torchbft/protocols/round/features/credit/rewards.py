"""The ledger's rules for stake: what each event of a block does to the accounts.

- Upon a rated round, pay its reward into escrow, in proportion to credit.
- Upon a conviction, slash. Nothing else does: not a score, a missed round or a tolerance audit.
- Upon a removal, unbond the member's stake.
- Upon a signed root, release what is due, unless an audit of its owner is unanswered or overdue.
- Upon the end of the run, release all escrow and unbonding under the same condition.

See ``docs/protocol/credit.md``.
"""

from __future__ import annotations

from collections.abc import Sequence

from torchbft.protocols.round.features.audit import queries as audits
from torchbft.protocols.round.features.audit.events import AuditClosed
from torchbft.protocols.round.features.audit.records import AuditSettings
from torchbft.protocols.round.features.credit import accounts, staking
from torchbft.protocols.round.features.credit.bridge import next_settlement, stake_state
from torchbft.protocols.round.features.credit.deposits import take_chain_events
from torchbft.protocols.round.features.credit.events import RoundRated, Settled, Slashed
from torchbft.protocols.round.features.credit.records import Newcomer, StakeState
from torchbft.protocols.round.features.credit.scores import UNIT
from torchbft.protocols.round.features.credit.sheets import standings
from torchbft.protocols.round.ledger import events as ev
from torchbft.protocols.round.ledger.changes import Remove
from torchbft.protocols.round.ledger.rules import Right, Step, restrictions
from torchbft.protocols.round.ledger.state import LedgerState, RoundPhase, extension, feature

FULL_REWARD_CREDIT = UNIT // 2
"""The mean credit below which a round pays out only that fraction of its reward. Otherwise a
negligible credit could take all of it."""


def on_events(state: LedgerState, events: Sequence[ev.Event]) -> Step:
    """Apply the rules above after a step of the ledger, and admit or dismiss newcomers."""
    is_on_chain = staking.stake_settings(state).on_chain
    is_open = state.phase != RoundPhase.FINISHED
    state, emitted = take_chain_events(state) if is_on_chain and is_open else (state, [])
    for event in events:
        match event:
            case RoundRated():
                state = _pay(state, event)
            case ev.Convicted():
                state, more = _slash(state, event.peer, events)
                emitted += more
            case ev.MembershipChanged():
                for name in (change.name for change in event.made if isinstance(change, Remove)):
                    identity = staking.identity_of(state, name)
                    state = staking.start_unbonding(state, identity, accounts.MAX_UNITS)
            case ev.RootSigned():
                state = _release(state, event.round)
            case ev.RunFinished():
                state = _close(state)
    if state.phase not in (RoundPhase.ROOT, RoundPhase.FINISHED):
        state = staking.seat_applicants(_review_leavers(_review_newcomers(state)))
    if is_on_chain and any(isinstance(event, ev.RootSigned | ev.RunFinished) for event in events):
        settlement = next_settlement(state, final=not is_open)
        state = staking.update_stake(state, settlement=settlement)
        emitted.append(Settled(settlement))
    return state, emitted


def _pay(state: LedgerState, rated: RoundRated) -> LedgerState:
    settings, books = staking.stake_settings(state), stake_state(state).books
    unpaid = {
        one.name
        for one in restrictions(state)
        if Right.PAID in one.denies and one.since <= rated.round
    }
    eligible, credits = set(rated.payable) - unpaid, dict(rated.credits)
    weights = {
        member.identity: credits[member.name]
        for member in state.members
        if member.name in eligible and not member.convicted
    }
    due = state.current.number + settings.unbonding_rounds
    books = accounts.pay(books, weights, FULL_REWARD_CREDIT * len(weights), settings.reward, due)
    return staking.update_stake(state, books=books)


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
    settings, books = staking.stake_settings(state), stake_state(state).books
    paid = {
        member.name: member.identity
        for member in state.members
        if member.name in reporters
        and not member.convicted
        and (books.get(member.identity).address or not settings.on_chain)
    }
    identity = staking.identity_of(state, name)
    after = accounts.slash(books, identity, list(paid.values()), settings.reporter_percent)
    slashed = Slashed(name, books.get(identity).held, tuple(paid))
    return staking.update_stake(state, books=after), [slashed]


def _release(state: LedgerState, now: int) -> LedgerState:
    silent = {*audits.unanswered(state), *audits.overdue(state)}
    if state.genesis.version > 2:  # the slashing may come later in this block
        silent.update(member.name for member in state.members if member.convicted)
    frozen = {
        member.identity
        for member in state.members
        if member.name in silent or (member.left and audits.has_open_audit(state, member.name))
    }
    return staking.update_stake(
        state, books=accounts.release(stake_state(state).books, now, frozen)
    )


def _close(state: LedgerState) -> LedgerState:
    """End the run. Rewards for work whose audit was never answered go back to the pool."""
    books = stake_state(state).books
    silent = {staking.identity_of(state, name) for name in audits.unanswered(state)}
    for identity in sorted(silent):
        books = accounts.return_escrow(books, identity)
    return staking.update_stake(state, books=accounts.release(books, accounts.MAX_UNITS, silent))


def _awaits_audits(state: LedgerState, name: str) -> bool:
    """Return whether a newcomer is suspended, or the audits of its probation are not all over."""
    settings = feature(state, AuditSettings)
    if settings is None:
        return False
    if audits.on_probation(state, name) or name in audits.suspended(state):
        return True
    is_audited = any(case.member == name for case in audits.audits(state).cases)
    is_audited = is_audited or name in audits.marks(state).repeats
    return is_audited and audits.standing(state, name).passed < settings.probation


def _review_newcomers(state: LedgerState) -> LedgerState:
    """Free the probation slots of newcomers that passed or are gone, and dismiss overdue ones."""
    newcomers = extension(state, StakeState).newcomers
    if not newcomers:
        return state
    limit, known = staking.stake_settings(state).probation_limit, standings(state)
    kept: list[Newcomer] = []
    for newcomer in newcomers:
        admit, member = newcomer.admit, state.member(newcomer.admit.name)
        if admit in state.passed:
            kept.append(newcomer)
        elif member is None or member.identity != admit.identity or member.left:
            state = staking.refund(state, admit)
        elif member.convicted:
            kept += [newcomer] if state.current.member(admit.name) else []
        elif known[admit.name].on_probation or _awaits_audits(state, admit.name):
            kept.append(newcomer)
            if state.current.number >= newcomer.since + limit - 1:
                state = staking.start_leaving(state, admit.name)
    return (
        state if len(kept) == len(newcomers) else staking.update_stake(state, newcomers=tuple(kept))
    )


def _review_leavers(state: LedgerState) -> LedgerState:
    """Remove each leaver once no audit can convict it of an update that counted."""
    leavers, known = extension(state, StakeState).leavers, audits.audits(state)
    if not leavers:
        return state
    seated = {member.name for member in state.members if not member.left and not member.convicted}
    claims = (*known.undrawn, *(x.claim for x in known.cases if audits.is_pending(state, x)))
    kept = tuple(leaver for leaver in leavers if leaver.name in seated)
    for leaver in kept:
        if not any(claim.member == leaver.name and claim.round < leaver.since for claim in claims):
            state = staking.remove_member(state, leaver.name)
    return state if kept == leavers else staking.update_stake(state, leavers=kept)
