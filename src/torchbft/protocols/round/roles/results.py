"""The results of recent rounds, for the trainer.

The ledger state holds only the last two rounds, but a slow trainer may ask about an older one. The
answer decides what happens to its error-feedback residual.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from torchbft.protocols.round.ledger import events as ev
from torchbft.protocols.round.ledger.outcomes import outcomes
from torchbft.protocols.round.ledger.state import LedgerState, PayloadRef

RESULTS_KEPT = 1024
"""The number of rounds whose result is remembered."""


@dataclass(frozen=True, slots=True)
class RoundResult:
    """How a round ended for one peer.

    Attributes:
        accepted: Whether the ledger has accepted the peer's update.
        void: Whether the round was void.
        reason: Why the round was void, or else the reason code of the peer's outcome.
        members: The authors of the accepted updates. Empty unless the round counted.
        dropped: Those of them that screening kept from the rule: all, if the model is unchanged.
    """

    accepted: bool
    void: bool
    reason: str
    members: tuple[str, ...] = ()
    dropped: tuple[str, ...] = ()


class RoundResults:
    """Derives one peer's results from the ledger's events and state."""

    def __init__(self, me: str) -> None:
        self._me = me
        self._results: dict[int, RoundResult] = {}

    def get(self, number: int) -> RoundResult:
        """Return the result of a round that has ended.

        An unknown round ended long ago, so a commitment to it is late.
        """
        return self._results.get(number, RoundResult(False, False, "late-commitment"))

    def update(self, state: LedgerState, events: Iterable[ev.Event] = ()) -> None:
        """Record the rounds that a block ended, and any decided before a restart or snapshot."""
        for event in events:
            if isinstance(event, ev.RoundDecided):
                self._record_decided(event.round, event.accepted, event.outcomes)
            elif isinstance(event, ev.RoundVoid):
                self.record_void(event.round, event.reason)
            elif isinstance(event, ev.RunStopped):
                self._record(event.round, RoundResult(False, False, "run-stopped"))
        for known in state.rounds:
            if known.accepted and known.number not in self._results:
                found = outcomes(known, attested=True, fixed=True, records=known.members_before)
                self._record_decided(known.number, known.accepted, found)

    def record_void(self, number: int, reason: str) -> None:
        """Record that a round is void, replacing any earlier result."""
        self._record(number, RoundResult(False, True, reason))

    def _record_decided(
        self, number: int, accepted: Iterable[PayloadRef], found: Iterable[ev.MemberOutcome]
    ) -> None:
        authors = tuple(item.author for item in accepted)
        reason = next((one.reason for one in found if one.peer == self._me), "")
        self._record(number, RoundResult(self._me in authors, False, reason, authors))

    def _record(self, number: int, result: RoundResult) -> None:
        self._results[number] = result
        if len(self._results) > RESULTS_KEPT:
            del self._results[min(self._results)]
