"""The statements of credit and stake. They are signed, so their fields must not change."""

from __future__ import annotations

from typing import Annotated

import msgspec

from torchbft.features.credit.ledger.records import ChainEvent, SeatClaim
from torchbft.primitives.wire import MAX_ITEM_BYTES, Bytes32, Count
from torchbft.protocols.round.ledger.messages import Secret, Statement


class ScoreCommitment(Statement, frozen=True, tag="score-commit"):
    """A scorer commits to its scores for the previous round. An empty digest declines to score."""

    digest: Secret


class ScoreReveal(Statement, frozen=True, tag="score-open"):
    """A scorer reveals its scores, and the salt from which its batch was drawn."""

    salt: Bytes32
    scores: Annotated[bytes, msgspec.Meta(max_length=MAX_ITEM_BYTES)]


class ScoreTimeout(Statement, frozen=True, tag="score-timeout"):
    """At the end of a run, a validator stops waiting for commitments to scores, or for reveals."""

    scored: Count
    sealed: bool

    @property
    def slot(self) -> str:
        """One slot per scored round and stage."""
        return self.slot_for(self.scored, sealed=self.sealed)

    @staticmethod
    def slot_for(scored: int, *, sealed: bool) -> str:
        """Return the slot of the votes for one round and stage."""
        return f"score-timeout-{scored}-{'open' if sealed else 'commit'}"


class SeatRequest(Statement, frozen=True, tag="seat"):
    """A member relays an application for a seat by stake. If ``sponsored``, it pays the stake."""

    claim: SeatClaim
    sponsored: bool

    @property
    def slot(self) -> str:
        """One slot per applicant."""
        return "seat-" + self.claim.identity.hex()[:32]


class SetStake(Statement, frozen=True, tag="stake"):
    """A member bonds or unbonds units, so that its stake is ``amount``. 0 gives up its seat."""

    amount: Count


class PublishToken(Statement, frozen=True, tag="public-token"):
    """A validator names the public guest key of its public token. An empty key revokes it."""

    key: Annotated[bytes, msgspec.Meta(max_length=32)]


class DepositVote(Statement, frozen=True, tag="deposit"):
    """A validator has seen an event of the run's contract confirmed."""

    event: ChainEvent

    @property
    def slot(self) -> str:
        """One slot per event."""
        return self.slot_for(self.event.index)

    @staticmethod
    def slot_for(index: int) -> str:
        """Return the slot of the votes for one event."""
        return f"deposit-{index}"
