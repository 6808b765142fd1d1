"""Wire format of the statements that members sign and the ledger orders.

A transaction is a ``SignedStatement``: the canonical encoding of one statement and a signature by
the author's voting key. Every statement starts with (kind, version, run, epoch, round, author), so
a signature cannot be replayed in another context. Two transactions with the same statement bytes
are the same statement, whatever their signatures.

How the ledger treats each statement is defined in ``kinds``. See ``docs/protocol/round.md``,
"Statements".
"""

from __future__ import annotations

import hmac
from collections.abc import Callable, Iterable, Mapping, Set
from dataclasses import dataclass
from functools import lru_cache, reduce
from operator import or_
from typing import Annotated, Any, Literal, Protocol

import msgspec

from torchbft.primitives.digests import DOMAIN_PREFIX, sha256
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.evidence import Evidence
from torchbft.primitives.features import Layer, cached
from torchbft.primitives.keys import SigningKey, verify
from torchbft.primitives.runspec import MAX_ROSTER, RunSpec
from torchbft.primitives.wire import (
    MAX_ITEM_BYTES,
    WIRE_VERSION,
    Bytes32,
    Bytes64,
    Count,
    Name,
    Wire,
    decode,
    encode,
)
from torchbft.protocols.round.ledger.changes import Change, Move

SIGN_DOMAIN = "round/statement"

MAX_REASON_BYTES = 120
"""The limit for a human-readable reason: one short line."""

MAX_STATEMENT_BYTES = MAX_ITEM_BYTES + 512
"""The size limit of a transaction from version 2 on. With weighted votes a quorum can need nearly
every validator, and this fits a certificate with all 64 signatures."""

PARSE_CACHE = 8192
"""The number of decoded transactions cached: those of three rounds of the largest run."""

Secret = Annotated[bytes, msgspec.Meta(max_length=32)]
"""32 secret bytes, or empty if the author has no secret to reveal."""
Reason = Annotated[str, msgspec.Meta(max_length=MAX_REASON_BYTES)]
Bitmap = Annotated[bytes, msgspec.Meta(min_length=1, max_length=MAX_ROSTER // 8)]
"""One bit per member of the round, sorted by name. Bit 0 is the lowest bit of the first byte."""

Window = Literal["commit", "open"]
"""The commit window and the reveal window, named after the slot that each collects."""

ABSTAIN_SLOT = "abstain"
STOP_SLOT = "stop"
GO_ON_SLOT = "go-on"


class Statement(Wire, frozen=True):
    """Base class of all statements, with the fields that follow the kind."""

    version: Count
    run_id: Bytes32
    epoch: Count
    round: Count
    author: Name

    @property
    def slot(self) -> str:
        """The place that the author may fill once per round. By default, the statement's tag."""
        return str(self.__struct_config__.tag)


class Ready(Statement, frozen=True, tag="ready"):
    """A validator of this epoch is up."""


class StartChoice(Statement, frozen=True, tag="start"):
    """A member holds this initial model, and will adopt no other than the one that is decided."""

    root: Bytes32

    @property
    def slot(self) -> str:
        """One slot per model, since a corrected script may choose another."""
        return "start-" + self.root.hex()[:32]


class Commitment(Statement, frozen=True, tag="commit"):
    """A contributor commits to its update without disclosing it.

    Attributes:
        digest: The ``commitment_digest`` of its ``Reveal``.
        audit_secret: The audit secret for the previous round, which is decided by now.
    """

    digest: Bytes32
    audit_secret: Secret


class Reveal(Statement, frozen=True, tag="open"):
    """A contributor opens its commitment.

    Attributes:
        salt: Makes the commitment hiding.
        payload_length: The size of the encoded update in bytes.
        payload_root: The digest by which the payload is fetched.
        trace_root: The Merkle root of the training transcript. With short rounds, the steps taken.
        share_commit: Binds a new beacon secret and a new audit secret.
        beacon_secret: The beacon secret that the previous round's reveal bound.
        audit_hash: The hash of the audit secret that the previous round's reveal bound.
    """

    salt: Bytes32
    payload_length: Count
    payload_root: Bytes32
    trace_root: Bytes32
    share_commit: Bytes32
    beacon_secret: Secret
    audit_hash: Secret


class Attestation(Statement, frozen=True, tag="attest"):
    """A validator reports a ``PayloadStatus`` for each member of the round, sorted by name."""

    statuses: Annotated[bytes, msgspec.Meta(min_length=1, max_length=MAX_ROSTER)]


class WindowTimeout(Statement, frozen=True, tag="close"):
    """A validator votes to close a window, and lists the authors whose statements it holds."""

    window: Window
    authors: Bitmap

    @property
    def slot(self) -> str:
        """One slot per window."""
        return f"close-{self.window}"


class RootVote(Statement, frozen=True, tag="root"):
    """A validator applied the round and got this root. Sent peer to peer, not to the ledger."""

    root: Bytes32


class RootCertificate(Statement, frozen=True, tag="rooted"):
    """A quorum of equal root votes: the signers, and their signatures concatenated in order."""

    root: Bytes32
    signers: Bitmap
    signatures: Annotated[bytes, msgspec.Meta(max_length=MAX_ITEM_BYTES)]

    def vote_of(self, signer: str) -> RootVote:
        """Return the vote whose signature the certificate claims to hold for ``signer``."""
        return RootVote(self.version, self.run_id, self.epoch, self.round, signer, self.root)


class VoidVote(Statement, frozen=True, tag="void"):
    """A validator votes to void a decided round whose root is still unsigned."""

    reason: Reason


class EvidenceTx(Statement, frozen=True, tag="evidence"):
    """A member submits evidence from outside the ledger's slots, such as a double vote."""

    evidence: Evidence

    @property
    def slot(self) -> str:
        """One slot per accused member."""
        return f"evidence-{self.evidence.accused}"


class MembershipVote(Statement, frozen=True, tag="member"):
    """A validator approves a membership change. The vote counts in its own round only."""

    change: Change

    @property
    def slot(self) -> str:
        """One slot per change."""
        return "member-" + sha256("round/change", encode(self.change)).hex()[:32]


class MoveNotice(Statement, frozen=True, tag="move"):
    """A member announces its own new address, which takes effect at once."""

    move: Move


class Abstention(Statement, frozen=True, tag=ABSTAIN_SLOT):
    """A contributor has no update for this round."""

    reason: Reason


class StopVote(Statement, frozen=True, tag=STOP_SLOT):
    """A contributor votes to end the run early. The vote also counts in all later rounds."""


class StopWithdrawal(Statement, frozen=True, tag=GO_ON_SLOT):
    """A contributor withdraws its stop votes of this round and of earlier ones."""


CoreStatement = (
    Ready
    | Commitment
    | Reveal
    | Attestation
    | WindowTimeout
    | RootVote
    | RootCertificate
    | VoidVote
    | EvidenceTx
    | MembershipVote
    | Abstention
    | StopVote
    | StopWithdrawal
    | MoveNotice
    | StartChoice
)


class FeatureFormats(Protocol):
    """The fields of ``rules.FeatureRules`` that encoding and decoding need."""

    settings: tuple[type[Wire], ...]
    extensions: tuple[type[Wire], ...]
    statements: Mapping[type[Statement], object]
    from_run: Callable[[RunSpec], Iterable[Wire]]


FEATURE_FORMATS: Layer[FeatureFormats] = Layer("ledger")


@cached
def statement_type() -> Any:
    """Return the union of all statements, those of the optional features included."""
    added = (kind for rules in FEATURE_FORMATS.parts() for kind in rules.statements)
    return reduce(or_, added, CoreStatement)


class SignedStatement(Wire, frozen=True):
    """A transaction: an encoded ``Statement`` and its author's signature."""

    statement: Annotated[bytes, msgspec.Meta(max_length=MAX_STATEMENT_BYTES)]
    signature: Bytes64


class PayloadStatus:
    """What an attestation reports about one member's payload.

    ``NONE`` means that it revealed none, or one above the limit of ``roles.sizes``.
    """

    NONE = 0
    HELD = 1
    MISSING = 2
    MALFORMED = 3
    ALL = frozenset((NONE, HELD, MISSING, MALFORMED))


@dataclass(frozen=True, slots=True)
class ParsedTx:
    """A decoded transaction whose signature has not been verified.

    Attributes:
        body: The signed bytes.
        slot: ``statement.slot``, computed once.
    """

    statement: Statement
    body: bytes
    signature: bytes
    slot: str

    def is_signed_by(self, public: bytes) -> bool:
        """Return whether the signature is valid for this public key."""
        return verify(public, SIGN_DOMAIN, self.body, self.signature)


@lru_cache(maxsize=PARSE_CACHE)
def parse(tx: bytes) -> ParsedTx:
    """Decode a transaction without verifying its signature.

    Raises:
        DecodeError: If the bytes are not a canonical statement. Nothing else is raised.
    """
    signed, limit = decode(tx, SignedStatement, limit=MAX_STATEMENT_BYTES), MAX_STATEMENT_BYTES
    statement: Statement = decode(signed.statement, statement_type(), limit=limit)
    if statement.version != WIRE_VERSION:
        raise DecodeError(f"statement has version {statement.version}, expected {WIRE_VERSION}")
    return ParsedTx(statement, signed.statement, signed.signature, statement.slot)


def try_parse(tx: bytes) -> ParsedTx | None:
    """Decode a transaction, or return None if it is malformed."""
    try:
        return parse(tx)
    except DecodeError:
        return None


def sign(statement: Statement, key: SigningKey) -> bytes:
    """Sign a statement and return the transaction.

    Example:
        >>> key = SigningKey.derive(bytes(32), "alice")
        >>> tx = sign(Ready(WIRE_VERSION, bytes(32), 0, 0, "alice"), key)
        >>> parse(tx).slot, parse(tx).is_signed_by(key.public)
        ('ready', True)
    """
    body = encode(statement)
    return encode(SignedStatement(body, key.sign(SIGN_DOMAIN, body)))


def beacon_hash(secret: bytes) -> bytes:
    """Hash a beacon secret."""
    return sha256("round/beacon-secret", secret)


def audit_hash(secret: bytes) -> bytes:
    """Hash an audit secret."""
    return sha256("round/audit-secret", secret)


def share_commit(beacon_digest: bytes, audit_digest: bytes) -> bytes:
    """Bind two secrets so that either can be revealed together with only the other's hash."""
    return sha256("round/share", beacon_digest, audit_digest)


def commitment_digest(reveal: Reveal) -> bytes:
    """Return the digest that commits to a reveal, apart from its last two fields."""
    header = (reveal.version, reveal.run_id, reveal.epoch, reveal.round, reveal.author)
    payload = (reveal.payload_length, reveal.payload_root, reveal.trace_root)
    return sha256("round/commitment", encode((*header, reveal.salt, *payload, reveal.share_commit)))


def derive_secret(seed: bytes, purpose: str, run_id: bytes, number: int) -> bytes:
    """Derive 32 bytes from a peer's secret seed with HMAC-SHA256, so salts need no storage."""
    message = encode((DOMAIN_PREFIX + "round/secret", purpose, run_id, number))
    return hmac.digest(seed, message, "sha256")


def encode_bitmap(indices: Set[int], size: int) -> bytes:
    """Return a bitmap of ``size`` bits in which those at ``indices`` are set."""
    return sum(1 << index for index in indices).to_bytes((size + 7) // 8, "little")


def decode_bitmap(bits: bytes, size: int) -> tuple[int, ...] | None:
    """Return the indices of the set bits, or None if this is not a bitmap of ``size`` bits."""
    value = int.from_bytes(bits, "little")
    if len(bits) != (size + 7) // 8 or value >> size:
        return None
    return tuple(index for index in range(size) if value >> index & 1)
