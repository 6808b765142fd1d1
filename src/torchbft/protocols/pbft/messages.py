"""Wire messages and log records of PBFT. Every field is bounded and the encoding is canonical.

Only votes are signed. Proposals, prepare votes, finalize votes and timeouts are four kinds of
``Vote``, so a single rule detects equivocation: one author signed two different votes in one slot.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import Annotated, cast

import msgspec

from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.ids import Height, PeerId, View
from torchbft.primitives.keys import SigningKey, verify
from torchbft.primitives.wire import (
    MAX_CONTROL_BYTES,
    WIRE_VERSION,
    Bytes32,
    Bytes64,
    Name,
    Wire,
    decode,
    encode,
)

MAX_VALIDATORS = 128
"""Keeps a certificate below 10 KiB."""

MAX_BLOCK_TXS = 4096
"""Enough for 64 members with 64 transactions each."""

MAX_BLOCK_BYTES = 1024 * 1024
"""The limit on a block's transactions in total. One phase of a round with 64 members needs 256 KiB.
"""

MAX_TX_BYTES = 64 * 1024
"""The limit on one transaction, well above the largest round statement or evidence (16 KiB)."""

BATCH_BLOCKS = 64
"""Finalized blocks per catch-up response, about one second of work for the receiver."""

BATCH_BYTES = 2 * MAX_BLOCK_BYTES
"""Bytes per catch-up response: at least one full block, and well below ``MAX_CONTROL_BYTES``."""

_MAX_COUNT = 2**62
"""The largest height or view on the wire, low enough that incrementing it cannot overflow."""

WireHeight = Annotated[Height, msgspec.Meta(ge=1, le=_MAX_COUNT)]
WireView = Annotated[View, msgspec.Meta(ge=0, le=_MAX_COUNT)]
Index = Annotated[int, msgspec.Meta(ge=0, lt=MAX_VALIDATORS)]
Signers = Annotated[tuple[Index, ...], msgspec.Meta(max_length=MAX_VALIDATORS)]
Signatures = Annotated[tuple[Bytes64, ...], msgspec.Meta(max_length=MAX_VALIDATORS)]
Tx = Annotated[bytes, msgspec.Meta(min_length=1, max_length=MAX_TX_BYTES)]

NO_DIGEST = bytes(32)
"""The digest in a vote that refers to no block, that is, a timeout."""

VOTE_DOMAIN = "ledger/vote"


class VoteKind(IntEnum):
    """The kind of a vote. Kind, height and view together form the vote's *slot*."""

    PROPOSE = 0
    PREPARE = 1
    FINALIZE = 2
    TIME_OUT = 3


class Vote(Wire, frozen=True, tag="ledger.vote"):
    """A signed vote.

    ``high`` is 0 except in a timeout, where it is 1 + the view of the author's highest prepare
    certificate, or 0 if the author has none.
    """

    kind: VoteKind
    height: WireHeight
    view: WireView
    high: WireView
    digest: Bytes32
    author: Name
    signature: Bytes64

    @property
    def slot(self) -> tuple[VoteKind, View]:
        """The vote's slot within its height."""
        return self.kind, self.view


class PbftBlock(Wire, frozen=True):
    """The value agreed at one height. It omits the view, so a later leader can re-propose it."""

    version: int
    run_id: Bytes32
    height: WireHeight
    previous: Bytes32
    """The digest of the previous block; all zeros at height 1."""
    app_hash: Bytes32
    """The application hash after the previous block, as in ABCI."""
    proposer: Name
    txs: Annotated[tuple[Tx, ...], msgspec.Meta(min_length=1, max_length=MAX_BLOCK_TXS)]


class Certificate(Wire, frozen=True):
    """A quorum of prepare votes, or of finalize votes, for one block in one view."""

    kind: VoteKind
    height: WireHeight
    view: WireView
    digest: Bytes32
    signers: Signers
    """Strictly increasing indices into the validator set of this height."""
    signatures: Signatures


class FinalizedBlock(Wire, frozen=True):
    """A block with its finalize certificate: a record of the ``blocks`` log, verifiable offline."""

    block: PbftBlock
    certificate: Certificate


class TimeoutCertificate(Wire, frozen=True, tag="ledger.timeouts"):
    """A quorum of timeouts for one view, with the highest prepare certificate among them."""

    height: WireHeight
    view: WireView
    signers: Signers
    highs: Annotated[tuple[WireView, ...], msgspec.Meta(max_length=MAX_VALIDATORS)]
    signatures: Signatures
    prepared: Certificate | None


class Proposal(Wire, frozen=True, tag="ledger.proposal"):
    """A leader's block. After view 0 it carries the timeout certificate of the previous view."""

    vote: Vote
    block: PbftBlock
    justification: TimeoutCertificate | None


class Timeout(Wire, frozen=True, tag="ledger.timeout"):
    """A timeout vote, with the prepare certificate that its ``high`` field refers to."""

    vote: Vote
    prepared: Certificate | None


class HeightStatus(Wire, frozen=True, tag="ledger.status"):
    """The sender's height. A peer that is ahead replies with blocks; one behind requests them."""

    height: WireHeight


class BlockRequest(Wire, frozen=True, tag="ledger.want"):
    """A request for the block with a certified digest."""

    height: WireHeight
    digest: Bytes32


class BlockResponse(Wire, frozen=True, tag="ledger.body"):
    """The reply to ``BlockRequest``."""

    block: PbftBlock


class BlockBatch(Wire, frozen=True, tag="ledger.blocks"):
    """The sender's current height, and encoded ``FinalizedBlock`` values of consecutive heights."""

    height: WireHeight
    blocks: Annotated[tuple[bytes, ...], msgspec.Meta(max_length=BATCH_BLOCKS)]


class SignerRecord(Wire, frozen=True, tag="ledger.signer"):
    """A key whose votes the ``votes`` log covers. The log starts with one of these."""

    run_id: Bytes32
    public: Bytes32


class PreparedRecord(Wire, frozen=True, tag="ledger.prepared"):
    """A record of the ``votes`` log: the lock that justifies the finalize vote after it."""

    certificate: Certificate


class SignedVote(Wire, frozen=True):
    """A vote together with its run id: one of the two statements in double-vote evidence."""

    run_id: Bytes32
    vote: Vote


ConsensusMessage = Vote | Proposal | Timeout | TimeoutCertificate
Message = ConsensusMessage | HeightStatus | BlockRequest | BlockResponse | BlockBatch
VoteRecord = SignerRecord | Proposal | PreparedRecord | Vote | Timeout | TimeoutCertificate


@dataclass(frozen=True, slots=True)
class Transaction:
    """Input: a transaction to order. It counts against the mempool quota of ``sender``."""

    tx: bytes
    sender: PeerId | None = None


def _decode_union[T](data: bytes, type_: type[T], name: str) -> T:
    try:
        return decode(data, type_, limit=MAX_CONTROL_BYTES)
    except DecodeError:
        raise DecodeError(f"{len(data)} bytes do not decode as a {name}") from None


def decode_message(data: bytes) -> Message:
    """Decode a message from a peer, or raise DecodeError."""
    return _decode_union(data, cast("type[Message]", Message), "PBFT message")


def decode_vote_record(data: bytes) -> VoteRecord:
    """Decode a record of the ``votes`` log, or raise DecodeError."""
    return _decode_union(data, cast("type[VoteRecord]", VoteRecord), "vote log record")


def decode_finalized(data: bytes) -> FinalizedBlock:
    """Decode a record of the ``blocks`` log, or raise DecodeError."""
    return decode(data, FinalizedBlock, limit=MAX_CONTROL_BYTES)


def block_digest(block: PbftBlock) -> bytes:
    """Return the 32-byte digest by which votes refer to a block."""
    return sha256("ledger/block", encode(block))


def _signed_bytes(run_id: bytes, vote: Vote) -> bytes:
    fields = (vote.kind, vote.height, vote.view, vote.high, vote.digest, vote.author)
    return encode((WIRE_VERSION, run_id, *fields))


def sign_vote(
    key: SigningKey,
    run_id: bytes,
    author: PeerId,
    kind: VoteKind,
    height: Height,
    view: View,
    digest: bytes,
    high: View = View(0),  # noqa: B008 - an int
) -> Vote:
    """Sign a vote without checking the rules in ``safety.py``."""
    unsigned = Vote(kind, height, view, high, digest, author, bytes(64))
    signature = key.sign(VOTE_DOMAIN, _signed_bytes(run_id, unsigned))
    return msgspec.structs.replace(unsigned, signature=signature)


def vote_is_signed(public: bytes, run_id: bytes, vote: Vote) -> bool:
    """Return whether the vote has a valid signature by this key for this run."""
    return verify(public, VOTE_DOMAIN, _signed_bytes(run_id, vote), vote.signature)
