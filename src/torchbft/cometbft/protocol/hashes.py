"""The bytes that CometBFT hashes and signs: canonical protobuf encodings and Merkle roots.

Only encoding is implemented. A verifier encodes the values that it holds and compares digests, so
untrusted protobuf is never parsed. As in CometBFT, fields are written in order of their numbers,
and a zero value is omitted unless the field is non-nullable (gogoproto).

Reference: CometBFT v0.40.0, ``proto/tendermint``, ``types/canonical.go`` and ``crypto/merkle``.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

from torchbft.cometbft.protocol.messages import (
    BlockEvidence,
    BlockHeader,
    BlockId,
    CometValidator,
    CometVote,
    Commit,
    CommitSig,
    DuplicateVote,
    LightClientAttack,
    SignedMsgType,
    Timestamp,
    address_of,
)
from torchbft.cometbft.protocol.varint import encode_varint
from torchbft.primitives.abci import TxResult

_VARINT, _FIXED64, _LENGTH = 0, 1, 2
ED25519_FIELD = 1
"""The field of an Ed25519 key in the ``PublicKey`` message."""


def _int(field: int, number: int) -> bytes:
    return encode_varint(field << 3 | _VARINT) + encode_varint(number) if number else b""


def _fixed64(field: int, number: int) -> bytes:
    return encode_varint(field << 3 | _FIXED64) + number.to_bytes(8, "little") if number else b""


def _message(field: int, body: bytes) -> bytes:
    """Encode a length-delimited field, even if it is empty."""
    return encode_varint(field << 3 | _LENGTH) + encode_varint(len(body)) + body


def _bytes(field: int, body: bytes) -> bytes:
    """Encode a length-delimited field, or omit it if it is empty."""
    return _message(field, body) if body else b""


def merkle_root(leaves: Sequence[bytes]) -> bytes:
    """Return the RFC 6962 Merkle root. The left subtree has the largest power of two below n."""
    if not leaves:
        return hashlib.sha256(b"").digest()
    if len(leaves) == 1:
        return hashlib.sha256(b"\x00" + leaves[0]).digest()
    half = 1 << (len(leaves) - 1).bit_length() - 1
    return hashlib.sha256(
        b"\x01" + merkle_root(leaves[:half]) + merkle_root(leaves[half:])
    ).digest()


def _timestamp(time: Timestamp) -> bytes:
    return _int(1, time.seconds) + _int(2, time.nanos)


def _block_id(id_: BlockId | None) -> bytes:
    if id_ is None:
        return _message(2, b"")
    return _bytes(1, id_.hash) + _message(2, _int(1, id_.parts) + _bytes(2, id_.parts_hash))


def _byte_fields(header: BlockHeader) -> tuple[bytes, ...]:
    """Return fields 6 to 14 of a header."""
    return (
        header.last_commit_hash,
        header.data_hash,
        header.validators_hash,
        header.next_validators_hash,
        header.consensus_hash,
        header.app_hash,
        header.last_results_hash,
        header.evidence_hash,
        header.proposer,
    )


def header_hash(header: BlockHeader) -> bytes:
    """Return the block hash: the Merkle root of the protobuf-encoded header fields."""
    h = header
    return merkle_root(
        [
            _int(1, h.block_version) + _int(2, h.app_version),
            _bytes(1, h.chain_id.encode()),
            _int(1, h.height),
            _timestamp(h.time),
            _block_id(h.last_block_id),
            *(_bytes(1, body) for body in _byte_fields(h)),
        ]
    )


def commit_hash(commit: Commit | None) -> bytes:
    """Return ``last_commit_hash``. None stands for the empty commit in the first block."""
    return merkle_root([_commit_sig(one) for one in commit.signatures] if commit else [])


def _commit_sig(one: CommitSig) -> bytes:
    return (
        _int(1, one.flag)
        + _bytes(2, one.address)
        + _message(3, _timestamp(one.time))
        + _bytes(4, one.signature)
    )


def validators_hash(validators: Sequence[CometValidator]) -> bytes:
    """Return the hash of a validator set that is in CometBFT's order."""
    return merkle_root([_message(1, _bytes(1, v.public)) + _int(2, v.power) for v in validators])


def data_hash(txs: Sequence[bytes]) -> bytes:
    """Return the hash of a block's transactions."""
    return merkle_root([hashlib.sha256(tx).digest() for tx in txs])


def evidence_hash(evidence: Sequence[BlockEvidence]) -> bytes:
    """Return the hash of a block's evidence."""
    return merkle_root(
        [_duplicate(one) if isinstance(one, DuplicateVote) else _attack(one) for one in evidence]
    )


def _attack(evidence: LightClientAttack) -> bytes:
    accused = (
        validator_bytes(address_of(one.public), ED25519_FIELD, one.public, one.power, one.priority)
        for one in evidence.accused
    )
    return (
        _message(1, evidence.conflicting_block)
        + _int(2, evidence.common_height)
        + b"".join(_message(3, one) for one in accused)
        + _int(4, evidence.total_power)
        + _message(5, _timestamp(evidence.time))
    )


def validator_bytes(address: bytes, key_field: int, key: bytes, power: int, priority: int) -> bytes:
    """Encode a ``Validator``. ``key_field`` selects the key type in the ``PublicKey`` message."""
    public = _message(key_field, key)
    return _bytes(1, address) + _message(2, public) + _int(3, power) + _int(4, priority)


def light_block_bytes(
    header: BlockHeader, commit: Commit, validators: Sequence[bytes], proposer: bytes
) -> bytes:
    """Encode a ``LightBlock``, given the ``validator_bytes`` of its validators and proposer."""
    votes = (
        _int(1, commit.height)
        + _int(2, commit.round)
        + _message(3, _block_id(commit.block_id))
        + b"".join(_message(4, _commit_sig(one)) for one in commit.signatures)
    )
    signed_header = _message(1, _header(header)) + _message(2, votes)
    validator_set = b"".join(_message(1, one) for one in validators) + _message(2, proposer)
    return _message(1, signed_header) + _message(2, validator_set)


def _header(header: BlockHeader) -> bytes:
    return (
        _message(1, _int(1, header.block_version) + _int(2, header.app_version))
        + _bytes(2, header.chain_id.encode())
        + _int(3, header.height)
        + _message(4, _timestamp(header.time))
        + _message(5, _block_id(header.last_block_id))
        + b"".join(_bytes(field, body) for field, body in enumerate(_byte_fields(header), 6))
    )


def _duplicate(evidence: DuplicateVote) -> bytes:
    return (
        _message(1, _vote(evidence.first))
        + _message(2, _vote(evidence.second))
        + _int(3, evidence.total_power)
        + _int(4, evidence.power)
        + _message(5, _timestamp(evidence.time))
    )


def _vote(vote: CometVote) -> bytes:
    return (
        _int(1, vote.kind)
        + _int(2, vote.height)
        + _int(3, vote.round)
        + _message(4, _block_id(vote.block_id))
        + _message(5, _timestamp(vote.time))
        + _bytes(6, vote.address)
        + _int(7, vote.index)
        + _bytes(8, vote.signature)
        + _bytes(9, vote.extension)
        + _bytes(10, vote.extension_signature)
    )


def results_hash(results: Sequence[TxResult]) -> bytes:
    """Return the next block's ``last_results_hash``, from each result's code and data.

    CometBFT does not hash logs or events, and torchbft leaves the gas fields at zero.
    """
    return merkle_root([_int(1, one.code) + _bytes(2, one.data) for one in results])


def consensus_hash(max_bytes: int, max_gas: int) -> bytes:
    """Return the hash of the consensus parameters. It covers only these two (``HashedParams``)."""
    return hashlib.sha256(_int(1, max_bytes) + _int(2, max_gas)).digest()


def sign_bytes(
    chain_id: str,
    kind: SignedMsgType,
    height: int,
    round_: int,
    id_: BlockId | None,
    time: Timestamp,
) -> bytes:
    """Return the length-prefixed ``CanonicalVote`` that a validator signs. Nil has no block id."""
    body = (
        _int(1, kind)
        + _fixed64(2, height)
        + _fixed64(3, round_)
        + (_message(4, _block_id(id_)) if id_ else b"")
        + _message(5, _timestamp(time))
        + _bytes(6, chain_id.encode())
    )
    return encode_varint(len(body)) + body
