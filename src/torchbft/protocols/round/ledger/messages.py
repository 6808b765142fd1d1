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
from collections.abc import Set
from dataclasses import dataclass
from functools import lru_cache
from typing import Annotated, Literal, cast

import msgspec

from torchbft.primitives.digests import DOMAIN_PREFIX, sha256
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.evidence import Evidence
from torchbft.primitives.keys import SigningKey, verify
from torchbft.primitives.runspec import MAX_ROSTER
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
from torchbft.protocols.round.features.credit.records import ChainEvent, Claim
from torchbft.protocols.round.features.rollouts.records import Finding as RolloutFinding
from torchbft.protocols.round.ledger.changes import Change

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


class _Header(Wire, frozen=True):
    """The fields that follow the kind in every statement."""

    version: Count
    run_id: Bytes32
    epoch: Count
    round: Count
    author: Name

    @property
    def slot(self) -> str:
        """The place that the author may fill once per round. By default, the statement's tag."""
        return str(self.__struct_config__.tag)


class Ready(_Header, frozen=True, tag="ready"):
    """A validator of this epoch is up."""


class Commitment(_Header, frozen=True, tag="commit"):
    """A contributor commits to its update without disclosing it.

    Attributes:
        digest: The ``commitment_digest`` of its ``Reveal``.
        audit_secret: The audit secret for the previous round, which is decided by now.
    """

    digest: Bytes32
    audit_secret: Secret


class Reveal(_Header, frozen=True, tag="open"):
    """A contributor opens its commitment.

    Attributes:
        salt: Makes the commitment hiding.
        payload_length: The size of the encoded update in bytes.
        payload_root: The digest by which the payload is fetched.
        trace_root: The Merkle root of the training transcript.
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


class Attestation(_Header, frozen=True, tag="attest"):
    """A validator reports a ``PayloadStatus`` for each member of the round, sorted by name."""

    statuses: Annotated[bytes, msgspec.Meta(min_length=1, max_length=MAX_ROSTER)]


class WindowTimeout(_Header, frozen=True, tag="close"):
    """A validator votes to close a window, and lists the authors whose statements it holds."""

    window: Window
    authors: Bitmap

    @property
    def slot(self) -> str:
        """One slot per window."""
        return f"close-{self.window}"


class RootVote(_Header, frozen=True, tag="root"):
    """A validator applied the round and got this root. Sent peer to peer, not to the ledger."""

    root: Bytes32


class RootCertificate(_Header, frozen=True, tag="rooted"):
    """A quorum of equal root votes: the signers, and their signatures concatenated in order."""

    root: Bytes32
    signers: Bitmap
    signatures: Annotated[bytes, msgspec.Meta(max_length=MAX_ITEM_BYTES)]

    def vote_of(self, signer: str) -> RootVote:
        """Return the vote whose signature the certificate claims to hold for ``signer``."""
        return RootVote(self.version, self.run_id, self.epoch, self.round, signer, self.root)


class VoidVote(_Header, frozen=True, tag="void"):
    """A validator votes to void a decided round whose root is still unsigned."""

    reason: Reason


class EvidenceTx(_Header, frozen=True, tag="evidence"):
    """A member submits evidence from outside the ledger's slots, such as a double vote."""

    evidence: Evidence

    @property
    def slot(self) -> str:
        """One slot per accused member."""
        return f"evidence-{self.evidence.accused}"


class MembershipVote(_Header, frozen=True, tag="member"):
    """A validator approves a membership change. The vote counts in its own round only."""

    change: Change

    @property
    def slot(self) -> str:
        """One slot per change."""
        return "member-" + sha256("round/change", encode(self.change)).hex()[:32]


class Abstention(_Header, frozen=True, tag=ABSTAIN_SLOT):
    """A contributor has no update for this round."""

    reason: Reason


class StopVote(_Header, frozen=True, tag=STOP_SLOT):
    """A contributor votes to end the run early. The vote also counts in all later rounds."""


Finding = Literal["pass", "fail", "unable"]
Witness = Annotated[bytes, msgspec.Meta(max_length=32)]


class AuditVerdict(_Header, frozen=True, tag="audit-verdict"):
    """An auditor or panel member reports its replay, with the wrong step or with its witness."""

    case: Count
    turn: Count
    finding: Finding
    step: Count
    witness: Witness

    @property
    def slot(self) -> str:
        """One slot per turn of an audit."""
        return f"audit-verdict-{self.case}-{self.turn}"


class AuditAnswer(_Header, frozen=True, tag="audit-answer"):
    """An audited member opens the witness under its trace root."""

    case: Count
    states_root: Bytes32
    witness: Witness
    carry_root: Bytes32

    @property
    def slot(self) -> str:
        """One slot per audit."""
        return f"audit-answer-{self.case}"


class AuditOpening(_Header, frozen=True, tag="audit-opening"):
    """An audited member names the payload that opens the claim with the digest ``claim``."""

    case: Count
    claim: Bytes32
    is_full: bool
    root: Bytes32
    length: Count

    @property
    def slot(self) -> str:
        """One slot for each of an audit's two openings."""
        return f"audit-opening-{self.case}-{self.is_full:d}"


class AuditTimeout(_Header, frozen=True, tag="audit-timeout"):
    """A validator timed out on an audit. ``is_silent``: it lacks the member's answer."""

    case: Count
    turn: Count
    is_silent: bool

    @property
    def slot(self) -> str:
        """One slot per turn and opinion: the answer may still arrive."""
        return f"audit-timeout-{self.case}-{self.turn}-{self.is_silent:d}"


class ScoreCommitment(_Header, frozen=True, tag="score-commit"):
    """A scorer commits to its scores for the previous round. An empty digest declines to score."""

    digest: Secret


class ScoreReveal(_Header, frozen=True, tag="score-open"):
    """A scorer reveals its scores, and the salt from which its batch was drawn."""

    salt: Bytes32
    scores: Annotated[bytes, msgspec.Meta(max_length=MAX_ITEM_BYTES)]


class ScoreTimeout(_Header, frozen=True, tag="score-timeout"):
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


class SeatRequest(_Header, frozen=True, tag="seat"):
    """A member relays an application for a seat by stake. If ``sponsored``, it pays the stake."""

    claim: Claim
    sponsored: bool

    @property
    def slot(self) -> str:
        """One slot per applicant."""
        return "seat-" + self.claim.identity.hex()[:32]


class SetStake(_Header, frozen=True, tag="stake"):
    """A member bonds or unbonds units, so that its stake is ``amount``. 0 gives up its seat."""

    amount: Count


class DepositVote(_Header, frozen=True, tag="deposit"):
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


CreditStatement = (
    ScoreCommitment | ScoreReveal | ScoreTimeout | SeatRequest | SetStake | DepositVote
)


class Pace(_Header, frozen=True, tag="pace"):
    """A contributor declares how many steps it can take in a round, until further notice."""

    steps: Count


class RolloutsMade(_Header, frozen=True, tag="rollouts"):
    """A worker names the policy that it sampled from for a ticket, and the payload that it made."""

    ticket: Count
    policy: Count
    policy_root: Bytes32
    root: Bytes32
    length: Count

    @property
    def slot(self) -> str:
        """One slot per ticket and policy: a batch can become too stale before it is final."""
        return f"rollouts-{self.ticket}-{self.policy}"


class RolloutVerdict(_Header, frozen=True, tag="rollout-verdict"):
    """A learner reports its check of the batch for a ticket."""

    ticket: Count
    finding: RolloutFinding

    @property
    def slot(self) -> str:
        """Two slots per batch: one that was unavailable may still arrive."""
        return f"rollout-verdict-{self.ticket}-{self.finding == 'unavailable':d}"


Statement = (
    Ready
    | Pace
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
    | AuditVerdict
    | AuditAnswer
    | AuditOpening
    | AuditTimeout
    | CreditStatement
    | RolloutsMade
    | RolloutVerdict
)


class SignedStatement(Wire, frozen=True):
    """A transaction: an encoded ``Statement`` and its author's signature."""

    statement: Annotated[bytes, msgspec.Meta(max_length=MAX_STATEMENT_BYTES)]
    signature: Bytes64


class PayloadStatus:
    """What an attestation reports about one member's payload. ``NONE``: it revealed none."""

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
    statement = cast(Statement, decode(signed.statement, Statement, limit=limit))  # type: ignore[arg-type]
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
