"""The event that rollouts add to a block's."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from torchbft.features.rollouts.ledger.records import AnnouncedBatch, Ticket
from torchbft.protocols.round.ledger.events import FeatureEvent


class TicketOutcome(StrEnum):
    """How a ticket ended."""

    PASSED = "passed"
    FAILED = "failed"
    """f + 1 learners rejected its batch."""
    WITHHELD = "withheld"
    """No batch was announced in time, or n - f learners could not fetch it."""
    UNUSED = "unused"
    """Its batch became too stale or got no verdict, which is not held against the worker."""


@dataclass(frozen=True, slots=True)
class TicketClosed(FeatureEvent):
    """A ticket has ended.

    Attributes:
        round: The ledger's round at that time.
        batch: Its batch, with the verdicts. None if it had none.
        reason: The most frequent finding if its worker is now suspended, and otherwise empty.
    """

    round: int
    ticket: Ticket
    outcome: TicketOutcome
    batch: AnnouncedBatch | None = None
    reason: str = ""


def ticket_notice(event: object) -> str:
    """Return a line for the operator about a failed or withheld ticket, or else nothing."""
    if not isinstance(event, TicketClosed):
        return ""
    worker, batch = event.ticket.worker, event.batch
    if event.reason and batch is not None:
        judges = sorted([*dict(batch.rejected_by), *batch.missed_by])
        why = " (not what the agreed policy samples)" * (event.reason == "wrong-tokens")
        return f"{worker} is suspended as a worker by {', '.join(judges)}: {event.reason}{why}"
    if event.outcome == TicketOutcome.WITHHELD:
        return f"{worker} did not deliver the rollouts of ticket {event.ticket.number} in time"
    return ""
