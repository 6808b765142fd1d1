"""Each member's credit and units, and the cost of a Sybil attack, read from the ledger state."""

from __future__ import annotations

from torchbft.features.audit.ledger.queries import standing as audit_standing
from torchbft.features.audit.ledger.records import AuditSettings
from torchbft.features.credit.ledger.accounts import Account, total_of
from torchbft.features.credit.ledger.bridge import stake_state
from torchbft.features.credit.ledger.grants import free_grants, holders
from torchbft.features.credit.ledger.queries import standings
from torchbft.features.credit.ledger.records import (
    CreditSettings,
    CreditStanding,
    StakeSettings,
)
from torchbft.features.credit.ledger.scores import REGAINS_PLACE
from torchbft.features.credit.ledger.staking import stake_settings
from torchbft.features.scoring.ledger import UNIT
from torchbft.primitives.account_rows import (
    AccountRow,
    AccountsSummary,
    Probation,
    SybilCost,
)
from torchbft.protocols.round.ledger import standing
from torchbft.protocols.round.ledger.membership.bounds import feasible_bounds
from torchbft.protocols.round.ledger.rules import Right, lacking
from torchbft.protocols.round.ledger.state import LedgerState, feature


def summarize_accounts(state: LedgerState) -> AccountsSummary | None:
    """Return the accounts, or None in a run without credit."""
    if feature(state, CreditSettings) is None:
        return None
    stake, known, status = stake_state(state), standings(state), standing.standings(state)
    held = {account.identity: account for account in stake.funds.accounts}
    rows = {
        x.name: _row(
            state, known[x.name], held.get(x.identity) or Account(x.identity), status[x.name].status
        )
        for x in state.members
    }
    if (settings := feature(state, StakeSettings)) is None:
        return AccountsSummary(rows)
    contributors = {x.name for x in state.members if x.contributor and not x.convicted}
    n = len(contributors.difference(lacking(state, Right.COUNTED)))
    seats = feasible_bounds(state.genesis, n).f + 1
    present = _sybil_cost(state, settings, n, seats)
    while seats <= feasible_bounds(state.genesis, n + seats).f:
        seats += 1
    funds, beyond = stake.funds, _sybil_cost(state, settings, n, seats)
    totals = funds.pool, funds.burned, len(stake.queue)
    granted = len(holders(state)), free_grants(state)
    return AccountsSummary(rows, True, settings.is_open, *totals, present, beyond, *granted)


def _row(state: LedgerState, rated: CreditStanding, account: Account, status: str) -> AccountRow:
    return AccountRow(
        rated.credit / UNIT,
        rated.reputation / UNIT,
        account.stake,
        account.earned,
        account.slashed,
        total_of(account.escrow),
        total_of(account.unbonding),
        account.balance,
        status,
        _probation(state, rated) if status == "probation" else None,
        min((lot.due for lot in account.escrow), default=None),
    )


def _probation(state: LedgerState, rated: CreditStanding) -> Probation | None:
    credit, audit = feature(state, CreditSettings), feature(state, AuditSettings)
    assert credit is not None, "the run has accounts"
    new = next((x for x in stake_state(state).newcomers if x.admit.name == rated.name), None)
    if new is None and not rated.on_probation:
        return None
    return Probation(
        rated.probation_rounds if rated.on_probation else None,
        credit.probation_rounds,
        REGAINS_PLACE / UNIT,
        audit_standing(state, rated.name).passed,
        audit.probation if new and audit else 0,
        new.since + stake_settings(state).probation_limit - 1 if new else None,
    )


def _sybil_cost(state: LedgerState, settings: StakeSettings, n: int, seats: int) -> SybilCost:
    credit, audit = feature(state, CreditSettings), feature(state, AuditSettings)
    assert credit is not None, "stake implies credit"
    audited = audit.probation if audit is not None else 0
    each, seated, waves = max(credit.probation_rounds, audited), 0, 0
    while seated < seats:
        seated += (
            max(1, feasible_bounds(state.genesis, n + seated).f) if settings.is_open else seats
        )
        waves += 1
    stake = max(seats - free_grants(state), 0) * settings.minimum
    return SybilCost(seats, stake, seats * each, seats * audited, waves * each)
