"""The rollouts' entry in a ``Verdict``."""

from __future__ import annotations

from dataclasses import dataclass

from torchbft.features.rollouts.ledger.events import TicketOutcome
from torchbft.features.rollouts.ledger.records import RolloutStanding


@dataclass(frozen=True, slots=True)
class RoundStaleness:
    """The staleness of the batches that passed in one round."""

    round: int
    batches: int
    mean: float
    most: int


@dataclass(frozen=True, slots=True)
class Suspension:
    """A worker's suspension, with the learners that caused it."""

    round: int
    worker: str
    reason: str
    learners: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class VerifiedRollouts:
    """What the verified ledger says about a run's rollouts.

    Attributes:
        max_staleness: The run's bound.
        suspended: The workers that are suspended after the last verified block.
    """

    max_staleness: int
    max_staleness_seen: int
    suspended: tuple[str, ...]
    members: tuple[RolloutStanding, ...]
    rounds: tuple[RoundStaleness, ...]
    suspensions: tuple[Suspension, ...]

    def describe(self) -> str:
        """Return the counts of batches, the staleness and the consequences as one line."""
        counts = (
            f"{sum(getattr(member, outcome) for member in self.members)} {outcome}"
            for outcome in TicketOutcome
        )
        reasons = (f"{x.name} ({x.reason})" for x in self.members if x.name in self.suspended)
        accusers = ", ".join(member.name for member in self.members if member.contradicted)
        return (
            f"{', '.join(counts)}; staleness up to {self.max_staleness_seen}"
            f" of {self.max_staleness}; suspended: {', '.join(reasons) or 'none'}"
            + (f"; contradicted as learners: {accusers}" if accusers else "")
        )
