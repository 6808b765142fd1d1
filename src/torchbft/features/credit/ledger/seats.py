"""The seats that stake gives and takes back, as membership changes that need no vote."""

from __future__ import annotations

from collections.abc import Iterator
from functools import reduce

from torchbft.features.audit.ledger import queries as audits
from torchbft.features.audit.ledger.records import AuditSettings
from torchbft.features.credit.ledger import accounts, grants, staking
from torchbft.features.credit.ledger.bridge import stake_state
from torchbft.features.credit.ledger.queries import standings
from torchbft.features.credit.ledger.records import Newcomer, StakeState
from torchbft.protocols.round.ledger.changes import Change, Remove, Replace
from torchbft.protocols.round.ledger.membership import earlier
from torchbft.protocols.round.ledger.membership.guests import away_guests
from torchbft.protocols.round.ledger.membership.succession import pending_changes
from torchbft.protocols.round.ledger.state import LedgerState, extension, feature

PATIENT_ROUNDS = 8
"""A guest that has missed so many rounds loses a seat that another applicant may need."""


def review(state: LedgerState) -> LedgerState:
    """Decide who is to get or to lose a seat."""
    state = _review_away(state)
    state = _review_newcomers(state)
    state = _review_leavers(state)
    state = staking.seat_applicants(state)
    return _review_grants(state)


def wanted_changes(state: LedgerState) -> Iterator[Change]:
    """Yield the removals of leavers, and the admissions of the applicants that got a place."""
    yield from _removals(state)
    for newcomer in extension(state, StakeState).newcomers:
        if newcomer.since > state.current.number:
            yield newcomer.admit


def on_change(state: LedgerState, change: Change) -> LedgerState:
    """Forget that a removed member was leaving, or hand an account to a successor."""
    if not state.genesis.format.changes_members_together:
        return state
    stake = stake_state(state)
    if isinstance(change, Remove):
        leavers = tuple(one for one in stake.leavers if one.name != change.name)
        return staking.update_stake(state, leavers=leavers)
    if isinstance(change, Replace):
        old = staking.identity_of(state, change.name)
        funds = accounts.hand_over(stake.funds, old, change.successor.identity)
        return staking.update_stake(state, funds=funds)
    return state


def _removals(state: LedgerState) -> Iterator[Remove]:
    """Yield one for each leaver that no audit can convict of an update that counted."""
    known = audits.audits(state)
    claims = (*known.undrawn, *(x.claim for x in known.cases if audits.is_pending(state, x)))
    for leaver in extension(state, StakeState).leavers:
        if not any(claim.member == leaver.name and claim.round < leaver.since for claim in claims):
            yield Remove(leaver.name)


def _review_leavers(state: LedgerState) -> LedgerState:
    """Forget the leavers that are gone."""
    if not (leavers := extension(state, StakeState).leavers):
        return state
    seated = {member.name for member in state.members if not member.left and not member.convicted}
    state = staking.update_stake(state, leavers=tuple(x for x in leavers if x.name in seated))
    return reduce(earlier.pass_without_vote, _removals(state), state)


def _review_away(state: LedgerState) -> LedgerState:
    """Dismiss guests that stay away, and do so early if they keep applicants out."""
    for guest in away_guests(state):
        blocks_queue = guest.name in staking.newcomer_names(state) and stake_state(state).queue
        has_grant = staking.identity_of(state, guest.name) in grants.holders(state)
        limit = 2 * staking.stake_settings(state).probation_limit
        if blocks_queue or (has_grant and not grants.free_grants(state)):
            limit = min(limit, PATIENT_ROUNDS)
        if guest.missed >= limit:
            state = staking.start_leaving(state, guest.name)
    return state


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
        if admit in pending_changes(state):
            kept.append(newcomer)
        elif member is None or member.identity != admit.identity or member.left:
            state = staking.refund(state, admit)
        elif member.convicted:
            kept += [newcomer] if state.current.member(admit.name) else []
        elif admit.name not in staking.newcomer_names(state):  # votes have admitted it
            continue
        elif known[admit.name].on_probation or _awaits_audits(state, admit.name):
            kept.append(newcomer)
            if state.current.number >= newcomer.since + limit - 1:
                state = staking.start_leaving(state, admit.name)
    return (
        state if len(kept) == len(newcomers) else staking.update_stake(state, newcomers=tuple(kept))
    )


def _review_grants(state: LedgerState) -> LedgerState:
    """Take back the grants that are not needed, and dismiss holders whose updates never count."""
    if not (holders := grants.holders(state)):
        return state
    stake, settings = stake_state(state), staking.stake_settings(state)
    idle = grants.idle_rounds(state)
    kept = {x.identity for x in (*stake.queue, *(one.admit for one in stake.newcomers))}
    for member in (member for member in state.members if member.identity in holders):
        is_staked = stake.funds.get(member.identity).stake >= settings.minimum
        if is_staked or member.validator or member.left or member.convicted:
            continue
        kept.add(member.identity)
        if idle.get(member.name, 0) >= 2 * settings.probation_limit:  # includes its probation
            state = staking.start_leaving(state, member.name)
    return grants.with_holders(state, tuple(filter(kept.__contains__, holders)))
