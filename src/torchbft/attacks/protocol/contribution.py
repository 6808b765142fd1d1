"""Protocol attacks on contributions: conflicting or false statements, and omissions."""

from __future__ import annotations

import dataclasses
from typing import Any

from msgspec.structs import replace

from torchbft.attacks.declaration import EvidenceKind, Expectation
from torchbft.attacks.protocol.agent import Agent, equivocate
from torchbft.primitives.effects import Broadcast, Effect
from torchbft.primitives.wire import MAX_ITEM_BYTES
from torchbft.protocols.pbft.messages import MAX_TX_BYTES
from torchbft.protocols.peer import TRANSACTION
from torchbft.protocols.round.ledger.kinds import CONVICTABLE
from torchbft.protocols.round.ledger.messages import (
    Attestation,
    Commitment,
    ParsedTx,
    PayloadStatus,
    Reveal,
    Statement,
)
from torchbft.protocols.round.roles.interface import OfferPayload, Trained

OVERSIZED_LENGTH = 2**40
"""The claimed size of an oversized payload in bytes, more than any run file allows."""


def flip_bit(digest: bytes) -> bytes:
    """Return a different digest of the same size."""
    return bytes([digest[0] ^ 1]) + digest[1:]


class Equivocator(Agent):
    """Signs two conflicting statements for one slot and sends one to each half of the peers.

    The slot rotates by round among commitment, reveal and attestation. Both statements reach the
    ledger through different leaders, where two signatures for one slot convict the signer. Source:
    Bano et al., "Twins: BFT systems made robust" (OPODIS 2021).
    """

    name = "equivocator"
    defence = "Its two signatures convict it"
    leaves = EvidenceKind.TRANSFERABLE
    expected = Expectation(named=True)

    def on_effect(self, effect: Effect, now: float) -> list[Effect]:
        """Replace the broadcast in this round's slot with two conflicting statements."""
        parsed = self.own_broadcast(effect)
        if parsed is None or not isinstance(effect, Broadcast) or not self._is_target(parsed):
            return [effect]
        return equivocate(self.others, effect.message, self.signed(conflicting(parsed.statement)))

    def _is_target(self, parsed: ParsedTx) -> bool:
        return parsed.slot == CONVICTABLE[parsed.statement.round % len(CONVICTABLE)]


def conflicting(statement: Statement) -> Statement:
    """Return a different statement for the same slot."""
    match statement:
        case Commitment():
            return replace(statement, digest=flip_bit(statement.digest))
        case Reveal():
            return replace(statement, payload_root=flip_bit(statement.payload_root))
        case Attestation():
            swap = {
                PayloadStatus.HELD: PayloadStatus.MISSING,
                PayloadStatus.MISSING: PayloadStatus.HELD,
            }
            changed = bytes(
                swap.get(status, PayloadStatus.MISSING) for status in statement.statuses
            )
            return replace(statement, statuses=changed)
        case _:
            return statement


class BadOpener(Agent):
    """Reveals a payload root other than the one it committed to.

    The commitment and the reveal are both signed, so together they prove the fault.
    """

    name = "bad_opener"
    defence = "The signed pair proves the mismatch"
    leaves = EvidenceKind.TRANSFERABLE
    expected = Expectation(named=True)

    def on_effect(self, effect: Effect, now: float) -> list[Effect]:
        """Replace this peer's reveal with one that does not match its commitment."""
        parsed = self.own_broadcast(effect)
        if parsed is not None and isinstance(parsed.statement, Reveal):
            return [Broadcast(self.signed(conflicting(parsed.statement)))]
        return [effect]

    def should_submit(self, tx: bytes) -> bool:
        """Keep the correct reveal out of this peer's own proposals."""
        parsed = self.own_tx(tx)
        return parsed is None or parsed.slot != "open"


class _Omitting(Agent):
    """Omits some of its own statements. Omitting the reveal also omits the payload."""

    def omits(self, slot: str, round: int) -> bool:
        """Return whether this peer never sends its statement for this slot and round."""
        raise NotImplementedError

    def on_effect(self, effect: Effect, now: float) -> list[Effect]:
        """Drop omitted statements and payloads."""
        if isinstance(effect, OfferPayload):
            return [] if self.omits("open", effect.round) else [effect]
        parsed = self.own_broadcast(effect)
        omitted = parsed is not None and self.omits(parsed.slot, parsed.statement.round)
        return [] if omitted else [effect]

    def should_submit(self, tx: bytes) -> bool:
        """Keep omitted statements out of this peer's own proposals."""
        parsed = self.own_tx(tx)
        return parsed is None or not self.omits(parsed.slot, parsed.statement.round)


class Withholder(_Omitting):
    """Commits in every round and never reveals. The omission shows when the window closes."""

    name = "withholder"
    defence = "The window times out"
    expected = Expectation(suspected=True)

    def omits(self, slot: str, round: int) -> bool:
        """Omit every reveal."""
        return slot == "open"


class Flickerer(_Omitting):
    """Skips one round in every s, so that the others keep waiting for it.

    The strength s is 3 by default. It never misses two rounds in a row, so it costs one timeout in
    every period.
    """

    name = "flickerer"
    defence = "The window times out"
    default_strength = 3.0
    expected = Expectation(suspected=True)

    def omits(self, slot: str, round: int) -> bool:
        """Omit the commitment and the reveal in the last round of each period."""
        return slot in ("commit", "open") and round % int(self.strength) == int(self.strength) - 1


class SilentValidator(_Omitting):
    """Contributes honestly, but sends neither window-timeout votes nor attestations."""

    name = "silent_validator"
    defence = "The others form a quorum"

    def omits(self, slot: str, round: int) -> bool:
        """Omit attestations and window-timeout votes."""
        return slot == "attest" or slot.startswith("close-")


class Oversized(Agent):
    """Commits to and reveals a 2^40-byte payload, and broadcasts oversized transactions."""

    name = "oversized"
    defence = "Validators reject the payload"
    expected = Expectation(suspected=True)

    def on_input(self, event: Any, now: float) -> list[Any]:
        """Report a false payload size to the machine."""
        if not isinstance(event, Trained):
            return [event]
        return [dataclasses.replace(event, payload_length=OVERSIZED_LENGTH)]

    def on_effect(self, effect: Effect, now: float) -> list[Effect]:
        """Broadcast oversized random transactions instead of offering the payload."""
        if not isinstance(effect, OfferPayload):
            return [effect]
        too_large = (MAX_ITEM_BYTES + 1, MAX_TX_BYTES + 1)
        return [Broadcast(TRANSACTION + self.random.randbytes(size)) for size in too_large]
