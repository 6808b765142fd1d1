"""The hooks through which optional features extend the transition function.

A feature runs only if the genesis lists its settings, so other runs keep their states and hashes.
See ``docs/protocol/round.md``, "Optional features".
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import dataclass

from torchbft.primitives.evidence import ContributionOutcome
from torchbft.protocols.round.features.audit import queries as audits
from torchbft.protocols.round.features.audit import selection as audit_selection
from torchbft.protocols.round.features.audit.records import AuditSettings
from torchbft.protocols.round.features.credit import rating, rewards, sheets, staking
from torchbft.protocols.round.features.credit.records import CreditSettings, StakeSettings
from torchbft.protocols.round.features.rollouts import ledger as rollouts
from torchbft.protocols.round.features.rollouts.records import RolloutSettings
from torchbft.protocols.round.ledger.draws import follow_secrets
from torchbft.protocols.round.ledger.events import Event, MemberOutcome
from torchbft.protocols.round.ledger.kinds import Step
from torchbft.protocols.round.ledger.state import Feature, LedgerState, PayloadRef, feature


@dataclass(frozen=True, slots=True, kw_only=True)
class FeatureRules:
    """How one feature takes part in the transition function. All hooks are pure.

    Attributes:
        on_events: Runs after a block's statements and after each phase rule, with the events since
            its last call, including those of the features before it.
        left_out: Returns the members whose updates should not be aggregated, worst first.
        outcome: The outcome of those updates.
        is_busy: Returns whether the run must not finish yet.
        uncounted: Returns the contributors that do not count towards n, and so raise neither f nor
            ``m_min``. Their updates are never aggregated.
        open_rounds: Returns the rounds whose juries still have something to decide.
    """

    on_events: Callable[[LedgerState, Sequence[Event]], Step]
    left_out: Callable[[LedgerState], Sequence[str]] = lambda state: ()
    outcome: ContributionOutcome = ContributionOutcome.SUSPENDED
    is_busy: Callable[[LedgerState], bool] = lambda state: False
    uncounted: Callable[[LedgerState], Set[str]] = lambda state: frozenset()
    open_rounds: Callable[[LedgerState], Set[int]] = lambda state: frozenset()


RULES: Mapping[type[Feature], FeatureRules] = {
    AuditSettings: FeatureRules(
        on_events=audit_selection.on_events,
        left_out=audits.left_out,
        is_busy=audits.is_busy,
        open_rounds=audits.open_rounds,
    ),
    RolloutSettings: FeatureRules(on_events=rollouts.on_events, open_rounds=rollouts.open_rounds),
    CreditSettings: FeatureRules(
        on_events=rating.on_events,
        left_out=sheets.left_out,
        outcome=ContributionOutcome.PROBATION,
        is_busy=rating.is_busy,
    ),
    StakeSettings: FeatureRules(
        on_events=rewards.on_events,
        left_out=staking.leaver_names,
        outcome=ContributionOutcome.LEAVING,
        uncounted=staking.newcomer_names,
    ),
}
"""The rules of each feature by the type of its settings, in the order in which they run."""


def _enabled(state: LedgerState) -> list[FeatureRules]:
    return [rules for kind, rules in RULES.items() if feature(state, kind) is not None]


def on_events(state: LedgerState, events: Sequence[Event]) -> Step:
    """Let every enabled feature react to new events, and return the events that they add."""
    if not (enabled := _enabled(state)):
        return state, []
    state, added = follow_secrets(state, events)
    for rules in enabled:
        state, emitted = rules.on_events(state, [*events, *added])
        added += emitted
    return state, added


def without_left_out(state: LedgerState, held: tuple[PayloadRef, ...]) -> tuple[PayloadRef, ...]:
    """Drop the updates that a feature leaves out, as long as ``m_min`` updates remain."""
    authors = {item.author for item in held}
    names = (name for rules in _enabled(state) for name in rules.left_out(state))
    wanted = [name for name in dict.fromkeys(names) if name in authors]
    dropped = wanted[: len(held) - state.current.m_min]
    return tuple(item for item in held if item.author not in dropped)


def with_cause(state: LedgerState, result: MemberOutcome) -> MemberOutcome:
    """Give an update that was left out the outcome of the first feature that names its author."""
    if result.outcome != ContributionOutcome.SUSPENDED:
        return result
    causes = (rules.outcome for rules in _enabled(state) if result.peer in rules.left_out(state))
    cause = next(causes, ContributionOutcome.PROBATION)  # otherwise it was not counted yet
    return MemberOutcome(result.peer, cause, cause.value)


def is_busy(state: LedgerState) -> bool:
    """Return whether a feature keeps the run from finishing."""
    return any(rules.is_busy(state) for rules in _enabled(state))


def uncounted(state: LedgerState) -> set[str]:
    """Return the contributors that f does not account for."""
    return {name for rules in _enabled(state) for name in rules.uncounted(state)}


def open_rounds(state: LedgerState) -> set[int]:
    """Return the rounds about which a feature has yet to decide something."""
    return {number for rules in _enabled(state) for number in rules.open_rounds(state)}
