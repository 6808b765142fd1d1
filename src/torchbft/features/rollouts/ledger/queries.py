"""Read policies, batches and standings from the ledger state."""

from __future__ import annotations

from collections import Counter

from torchbft.features.rollouts.ledger.records import (
    AnnouncedBatch,
    Policy,
    RolloutSettings,
    RolloutStanding,
    RolloutState,
)
from torchbft.protocols.round.ledger.rules import Right, lacking
from torchbft.protocols.round.ledger.state import LedgerState, RoundPhase, extension, feature


def settings_of(state: LedgerState) -> RolloutSettings:
    """Return the settings of a run with rollouts."""
    settings = feature(state, RolloutSettings)
    assert settings is not None, "the run has no [rl] table"
    return settings


def policies(state: LedgerState) -> tuple[Policy, ...]:
    """Return the policies that are not too stale to sample from, oldest first."""
    return extension(state, RolloutState).policies or (Policy(0, settings_of(state).start_root),)


def version(state: LedgerState) -> int:
    """Return the version of the newest signed policy."""
    return policies(state)[-1].version


def standing(state: LedgerState, name: str) -> RolloutStanding:
    """Return a member's record."""
    known = extension(state, RolloutState).standings
    return next((one for one in known if one.name == name), RolloutStanding(name))


def suspended(state: LedgerState) -> tuple[str, ...]:
    """Return the workers that are suspended now. Empty in a run without rollouts."""
    known = extension(state, RolloutState).standings
    return tuple(one.name for one in known if one.suspended_until > version(state))


def supply(state: LedgerState) -> list[AnnouncedBatch]:
    """Return the batches that the current round's learners may train on."""
    batches = extension(state, RolloutState).batches
    return [one for one in batches if one.learner and one.round == state.current.number]


def is_training(state: LedgerState) -> bool:
    """Return whether the commit window is open, and the policy to train from is signed."""
    return state.phase == RoundPhase.COMMIT and state.unsigned_round is None


def is_disputed(state: LedgerState, batch: AnnouncedBatch) -> bool:
    """Return whether a learner that is not being ignored has rejected a batch."""
    return any(name not in lacking(state, Right.JUDGE) for name, _ in batch.rejected_by)


def ticket_credit(state: LedgerState, unit: int) -> int:
    """Return the credit for a passed batch, if one learner's batches of a round earn ``unit``."""
    return unit // settings_of(state).batches_per_round


def worker_credits(state: LedgerState, number: int, unit: int) -> Counter[str]:
    """Return the credit of each worker that a round pays. Empty in a run without rollouts."""
    counts = Counter(name for paid, name in extension(state, RolloutState).earned if paid == number)
    return Counter({name: count * ticket_credit(state, unit) for name, count in counts.items()})
