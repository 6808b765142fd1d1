"""What an operator signs and orders: claims to an address or a seat, and changes of stake."""

from __future__ import annotations

from torchbft.features.credit.ledger.records import SeatClaim
from torchbft.primitives.keys import SigningKey, verify
from torchbft.primitives.wire import Wire, encode
from torchbft.protocols.round.ledger.changes import Admit

CLAIM_DOMAIN = "credit/claim"


class Seat(Wire, frozen=True):
    """An application that this peer relays. If ``sponsored``, its balance pays the stake."""

    claim: SeatClaim
    sponsored: bool


StakeOrder = int | Seat | bytes
"""What an operator can ask for: a new amount of own stake, a seat for an applicant, or a public
token with this guest key. An empty key revokes the token."""


def sign_claim(
    run_id: bytes, identity: SigningKey, address: bytes, admit: Admit | None
) -> SeatClaim:
    """Sign a claim for one run.

    Args:
        run_id: The run's id.
        identity: The claimant's identity key.
        address: Its 20-byte chain address, or empty in a run without a chain.
        admit: Its member entry, if it applies for a seat.
    """
    signature = identity.sign(CLAIM_DOMAIN, encode((run_id, address, admit)))
    return SeatClaim(identity.public, address, admit, signature)


def is_signed(claim: SeatClaim, run_id: bytes) -> bool:
    """Return whether a claim, and the member entry in it, are from its identity for this run."""
    if claim.admit is not None and claim.admit.identity != claim.identity:
        return False
    body = encode((run_id, claim.address, claim.admit))
    return verify(claim.identity, CLAIM_DOMAIN, body, claim.signature)
