"""The members that follow a round, whether it is decided, void, stopped or the run's last.

``together`` has the rules, and ``earlier`` those of runs before version 5. All functions are pure.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from torchbft.protocols.round.ledger.changes import Change
from torchbft.protocols.round.ledger.membership import earlier, together
from torchbft.protocols.round.ledger.membership.roster import Succession
from torchbft.protocols.round.ledger.state import LedgerState


class _SuccessionRules(Protocol):
    def next_members(self, state: LedgerState) -> Succession: ...

    def automatic_changes(self, state: LedgerState) -> list[Change]: ...

    def vote_error(self, state: LedgerState, change: Change) -> str | None: ...

    def automatic_error(self, state: LedgerState, change: Change) -> str | None: ...

    def change_error(
        self, state: LedgerState, change: Change, others: Sequence[Change]
    ) -> str | None: ...


def _rules(state: LedgerState) -> _SuccessionRules:
    if state.genesis.format.changes_members_together:
        return together
    return earlier


def next_members(state: LedgerState) -> Succession:
    """Return the members that would follow if the open round ended now."""
    return _rules(state).next_members(state)


def pending_changes(state: LedgerState) -> tuple[Change, ...]:
    """Return the changes that the end of the open round will make or reject."""
    return (*state.passed, *_rules(state).automatic_changes(state))


def vote_error(state: LedgerState, change: Change) -> str | None:
    """Return why a vote is invalid. It may rely on other votes to leave enough members."""
    return _rules(state).vote_error(state, change)


def change_error(state: LedgerState, change: Change, others: Sequence[Change] = ()) -> str | None:
    """Return why a change would be rejected if it passed now, with ``others``, or None."""
    return _rules(state).change_error(state, change, others)


def automatic_error(state: LedgerState, change: Change) -> str | None:
    """Return why a change would be rejected if a feature asked for it now, or None."""
    return _rules(state).automatic_error(state, change)
