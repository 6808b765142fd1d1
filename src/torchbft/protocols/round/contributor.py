"""The statements that a peer signs as a contributor: commitment, opening, abstention, stop vote."""

from __future__ import annotations

from collections.abc import Callable

from torchbft.primitives.effects import Effect
from torchbft.primitives.ids import PeerId
from torchbft.primitives.ids import Round as RoundNumber
from torchbft.protocols.round import messages as m
from torchbft.protocols.round.arrivals import ArrivalLog
from torchbft.protocols.round.interface import Abstained, PayloadStored, Trained
from torchbft.protocols.round.progress import stop_voters
from torchbft.protocols.round.signed_log import SignedLog
from torchbft.protocols.round.state import LedgerState, RoundPhase, fits, opening_of

Head = Callable[[int], tuple[int, bytes, int, int, str]]
"""Returns the fields that this peer's statements for a round begin with."""


class Contributor:
    """Turns the trainer's results into signed statements.

    Args:
        me: This peer.
        secret: The 32 secret bytes from which salts and beacon shares are derived.
        own: This peer's statements, freshly read from its log.
        seen: Where this peer's own arrivals are recorded beside those of the others.
        head: Builds the common fields of a statement.
    """

    def __init__(
        self, me: PeerId, secret: bytes, own: SignedLog, seen: ArrivalLog, head: Head
    ) -> None:
        self._me, self._secret, self._own, self._seen, self._head = me, secret, own, seen, head
        self._wants_stop = own.has_slot(m.STOP_SLOT)

    def resume(self, state: LedgerState, now: float) -> list[Effect]:
        """After a restart, sign the commitment of each opening that was persisted without one."""
        effects = []
        for known in (state.previous, state.current):
            opening = known and self._own.statement(known.number, "open")
            if isinstance(opening, m.Reveal):
                effects += self._commit(opening, state, now)
        return effects

    def is_due(self, state: LedgerState, number: int) -> bool:
        """Return whether this peer contributes to a round and has signed nothing for it yet."""
        answered = self._own.own(number, "open") or self._own.own(number, m.ABSTAIN_SLOT)
        return self._contributes(state, number) and not answered

    def trained(self, event: Trained, state: LedgerState, now: float) -> list[Effect]:
        """Sign the opening and then its commitment, so that a restart can complete the pair."""
        if not self.is_due(state, event.round):
            return []
        opening = self._opening(event, state)
        return [*self._own.make(opening), *self._commit(opening, state, now)]

    def abstained(self, event: Abstained, state: LedgerState, now: float) -> list[Effect]:
        """Sign an abstention. Version 1 has no such statement, so the peer only does not commit."""
        if not self.is_due(state, event.round):
            return []
        self._seen.note(event.round, m.ABSTAIN_SLOT, self._me, now)
        if state.genesis.version == 1:
            return []
        reason = event.reason[: m.MAX_REASON_BYTES]
        return self._own.make(m.Abstention(*self._head(event.round), reason))

    def request_stop(self) -> None:
        """Vote to stop from now on. The first signed vote makes this survive a restart."""
        self._wants_stop = True

    def vote_stop(self, state: LedgerState, now: float) -> list[Effect]:
        """Sign a stop vote in each round until one is on the ledger: a vote that a lagging peer
        signs for an old round is no longer admissible."""
        if not self._wants_stop or state.genesis.version == 1 or state.phase == RoundPhase.FINISHED:
            return []
        number = state.current.number
        if self._me in stop_voters(state) or not self._contributes(state, number):
            return []
        return self._own.make(m.StopVote(*self._head(number)))

    def _contributes(self, state: LedgerState, number: int) -> bool:
        known = state.round_of(number)
        seat = known.member(self._me) if known is not None else None
        return seat is not None and seat.contributor

    def _prf(self, state: LedgerState, purpose: str, number: int) -> bytes:
        return m.derive_secret(self._secret, purpose, state.genesis.run_id, number)

    def _opening(self, event: Trained, state: LedgerState) -> m.Reveal:
        number = event.round
        share = m.share_commit(
            m.beacon_hash(self._prf(state, "beacon", number)),
            m.audit_hash(self._prf(state, "audit", number)),
        )
        before = state.round_of(number - 1)
        bound = before is not None and fits(before, self._me)
        return m.Reveal(
            *self._head(number),
            self._prf(state, "salt", number),
            event.payload_length,
            event.payload_root,
            event.trace_root,
            share,
            self._prf(state, "beacon", number - 1) if bound else b"",
            m.audit_hash(self._prf(state, "audit", number - 1)) if bound else b"",
        )

    def _commit(self, opening: m.Reveal, state: LedgerState, now: float) -> list[Effect]:
        """Commit to the opening, and reveal the audit secret of the round just decided."""
        number = RoundNumber(opening.round)
        self._seen.note(number, "commit", self._me, now)
        self._seen.note_payload(PayloadStored(number, self._me, opening.payload_root), now)
        before = state.round_of(number - 1)
        earlier = opening_of(before, self._me) if before is not None else None
        audited = earlier is not None and earlier.audit_hash
        secret = self._prf(state, "audit", number - 2) if audited else b""
        digest = m.commitment_digest(opening)
        return self._own.make(m.Commitment(*self._head(number), digest, secret))
