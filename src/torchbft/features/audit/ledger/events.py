"""The events that audits add to a block."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from torchbft.features.audit.ledger.records import Case
from torchbft.protocols.round.ledger.events import FeatureEvent


class AuditOutcome(StrEnum):
    """How an audit ended."""

    PASSED = "passed"
    CLEARED = "cleared"
    """The auditor named a step, and f + 1 replays of it found nothing wrong."""
    FAILED = "failed"
    """f + 1 replays exceeded the tolerance. The member is suspended."""
    CONVICTED = "convicted"
    """f + 1 replays in exact arithmetic differed, or the member was silent for
    ``stake.silence_limit``. It loses its place."""
    EXPIRED = "expired"
    """The auditors did not finish. The member's next update is audited instead."""
    DROPPED = "dropped"
    """The member has left, or another verdict has overtaken this one."""


@dataclass(frozen=True, slots=True)
class AuditClosed(FeatureEvent):
    """An audit ended."""

    case: Case
    outcome: AuditOutcome


@dataclass(frozen=True, slots=True)
class AuditUnanswered(FeatureEvent):
    """A quorum attested a member's silence, which suspends it until it answers."""

    case: Case


@dataclass(frozen=True, slots=True)
class AuditorFlagged(FeatureEvent):
    """Other replays contradict an auditor. This is a suspicion, and has no consequence.

    Attributes:
        round: The audited round.
        reason: ``lazy-audit`` or ``false-accusation``.
    """

    name: str
    round: int
    reason: str
