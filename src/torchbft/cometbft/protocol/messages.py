"""CometBFT's blocks, commits and validators in torchbft's canonical encoding.

Every field is covered by a hash or a signature, so no byte of a record can change undetected.
Fields of CometBFT's RPC responses that are not covered, such as proposer priorities and sizes, are
omitted.

No bound here may be tighter than what CometBFT can finalize, or one block would stop every chain
log. A Byzantine validator can reach CometBFT's limits in a vote's time, round, index, part count
and extensions. The false block of a light client attack may have empty or long hashes, any version
and any type of key, so it is recorded as opaque bytes, with the keys that signed it.

Reference: the data structures of the CometBFT v0.40.0 specification, and its protobuf types.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from enum import IntEnum
from typing import Annotated

import msgspec

from torchbft.primitives.runspec import MAX_MEMBERS
from torchbft.primitives.wire import Bytes32, Count, Wire, decode

ADDRESS_BYTES = 20
MAX_CHAIN_ID = 50
"""CometBFT's limit (``types.MaxChainIDLen``)."""
CHAIN_ID_DIGITS = 40
MAX_RECORD_BYTES = 8 * 1024 * 1024
"""Fits 1 MiB each of transactions and evidence, two commits and the validator set, with headroom
for a larger block limit.
"""
MAX_TXS = 16_384
"""More than fit in 1 MiB, since validators accept only transactions with a 64-byte signature."""
MAX_EVIDENCE = 1024
"""More than fit in the 64 KiB of evidence that a block may have."""
MAX_UNVERIFIED_SIGNATURE = 3309
"""CometBFT's ``types.MaxSignatureSize``, which is the size of an ML-DSA-65 signature."""
MAX_POWER = 2**60
"""CometBFT's limit on the total voting power: 2^63 / 8."""
FIRST_SECOND, LAST_SECOND = -62_135_596_800, 253_402_300_799
"""The range of a protobuf ``Timestamp``: years 1 to 9999."""

Address = Annotated[bytes, msgspec.Meta(min_length=ADDRESS_BYTES, max_length=ADDRESS_BYTES)]
ChainId = Annotated[str, msgspec.Meta(min_length=1, max_length=MAX_CHAIN_ID)]
Power = Annotated[int, msgspec.Meta(ge=1, le=MAX_POWER)]
Signature = Annotated[bytes, msgspec.Meta(max_length=64)]
"""A signature that CometBFT has verified against an Ed25519 key."""
AppHash = Annotated[bytes, msgspec.Meta(max_length=64)]
"""CometBFT leaves the length to the application. torchbft uses 32 bytes."""


def chain_id_of(run_id: bytes) -> str:
    """Return a run's chain id: the first 40 hex digits of the run id, within CometBFT's limit."""
    return run_id.hex()[:CHAIN_ID_DIGITS]


def address_of(public: bytes) -> bytes:
    """Return a validator's address: the first 20 bytes of the SHA-256 of its public key."""
    return hashlib.sha256(public).digest()[:ADDRESS_BYTES]


class BlockIdFlag(IntEnum):
    """Whether a validator's entry in a commit is absent, for the block, or nil."""

    ABSENT = 1
    COMMIT = 2
    NIL = 3


class SignedMsgType(IntEnum):
    """The type of a vote."""

    PREVOTE = 1
    PRECOMMIT = 2


class Timestamp(Wire, frozen=True, order=True):
    """Seconds since the Unix epoch, plus nanoseconds."""

    seconds: Annotated[int, msgspec.Meta(ge=FIRST_SECOND, le=LAST_SECOND)]
    nanos: Annotated[int, msgspec.Meta(ge=0, le=999_999_999)]


NO_TIME = Timestamp(FIRST_SECOND, 0)
"""Go's zero time, which is the timestamp of an absent vote."""


class BlockId(Wire, frozen=True):
    """The hash of a block's header, and the size and hash of the part set used to gossip it."""

    hash: Bytes32
    parts: Annotated[int, msgspec.Meta(ge=1, le=2**32 - 1)]
    parts_hash: Bytes32


class BlockHeader(Wire, frozen=True):
    """A block header. The commit signs its hash."""

    block_version: Count
    app_version: Count
    chain_id: ChainId
    height: Count
    time: Timestamp
    last_block_id: BlockId | None
    last_commit_hash: Bytes32
    data_hash: Bytes32
    validators_hash: Bytes32
    next_validators_hash: Bytes32
    consensus_hash: Bytes32
    app_hash: AppHash
    last_results_hash: Bytes32
    evidence_hash: Bytes32
    proposer: Address


class CommitSig(Wire, frozen=True):
    """One validator's entry in a commit. An absent entry has no address, time or signature."""

    flag: Annotated[int, msgspec.Meta(ge=1, le=3)]
    address: Annotated[bytes, msgspec.Meta(max_length=ADDRESS_BYTES)]
    time: Timestamp
    signature: Signature


class Commit(Wire, frozen=True):
    """The precommits of one round for one block, with one entry per validator in set order."""

    height: Count
    round: Annotated[int, msgspec.Meta(ge=0, le=2**31 - 1)]
    block_id: BlockId
    signatures: Annotated[tuple[CommitSig, ...], msgspec.Meta(max_length=MAX_MEMBERS)]


class CometValidator(Wire, frozen=True):
    """An Ed25519 public key and its voting power."""

    public: Bytes32
    power: Power

    @property
    def address(self) -> bytes:
        """The address by which commits and evidence identify this validator."""
        return address_of(self.public)


class CometVote(Wire, frozen=True):
    """A signed vote as it appears in evidence.

    ``index`` and the extension fields are not signed, and CometBFT accepts any content in them,
    even with vote extensions disabled. They are kept because the evidence hash covers them.
    """

    kind: Annotated[int, msgspec.Meta(ge=1, le=2)]
    height: Count
    round: Annotated[int, msgspec.Meta(ge=0, le=2**31 - 1)]
    block_id: BlockId | None
    time: Timestamp
    address: Address
    index: Annotated[int, msgspec.Meta(ge=0, le=2**31 - 1)]
    signature: Signature
    extension: bytes = b""
    extension_signature: Annotated[bytes, msgspec.Meta(max_length=MAX_UNVERIFIED_SIGNATURE)] = b""


class DuplicateVote(Wire, frozen=True):
    """Evidence in a block: two votes by one key in one slot.

    The powers and ``time`` are those at the votes' height.
    """

    first: CometVote
    second: CometVote
    total_power: Count
    power: Count
    time: Timestamp


class AccusedValidator(Wire, frozen=True):
    """A signer of a false block. ``priority`` is arbitrary, but the evidence hash covers it."""

    public: Bytes32
    power: Power
    priority: Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]


@dataclass(frozen=True, slots=True)
class LightClientAttack:
    """Evidence in a block: over a third of the power at ``common_height`` signed a false block.

    The keys may have been retired since, so this can happen while at most f validators are
    Byzantine. It is encoded as a map, which distinguishes it from a ``DuplicateVote``.

    Attributes:
        conflicting_block: The false block, as a protobuf ``LightBlock``. It is only hashed.
        accused: Its signers, as determined by each CometBFT that voted for the evidence.
    """

    conflicting_block: bytes
    common_height: Count
    accused: Annotated[tuple[AccusedValidator, ...], msgspec.Meta(max_length=MAX_EVIDENCE)]
    total_power: Count
    time: Timestamp


BlockEvidence = DuplicateVote | LightClientAttack


class ChainRecord(Wire, frozen=True):
    """One height of the chain: a record of the ``chain`` log.

    ``last_commit`` is part of the block (None in the first). ``commit`` is the commit for this
    block that CometBFT held when the record was written. It may contain different votes than the
    next block's ``last_commit``; both are valid.
    """

    header: BlockHeader
    txs: Annotated[tuple[bytes, ...], msgspec.Meta(max_length=MAX_TXS)]
    evidence: Annotated[tuple[BlockEvidence, ...], msgspec.Meta(max_length=MAX_EVIDENCE)]
    last_commit: Commit | None
    commit: Commit
    validators: Annotated[
        tuple[CometValidator, ...], msgspec.Meta(min_length=1, max_length=MAX_MEMBERS)
    ]

    @property
    def double_votes(self) -> list[DuplicateVote]:
        """The duplicate votes among the block's evidence."""
        return [one for one in self.evidence if isinstance(one, DuplicateVote)]


class _ShallowRecord(ChainRecord, frozen=True):
    """Bounds the nesting. msgspec skips the unknown fields of a dataclass, however deep."""

    evidence: Annotated[  # type: ignore[assignment]
        tuple[DuplicateVote | dict[str, int | bytes | tuple[int | AccusedValidator, ...]], ...],
        msgspec.Meta(max_length=MAX_EVIDENCE),
    ]


def decode_record(data: bytes) -> ChainRecord:
    """Decode a log record or raise DecodeError. Memory use is bounded by the record's size."""
    decode(data, _ShallowRecord, limit=MAX_RECORD_BYTES)
    return decode(data, ChainRecord, limit=MAX_RECORD_BYTES)
