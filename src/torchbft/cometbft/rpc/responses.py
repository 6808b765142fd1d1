"""Parses CometBFT's JSON-RPC results into the types of ``cometbft/protocol/messages.py``.

Only fields that hashes and signatures cover are kept. Our own CometBFT is trusted, but another
program could be at its socket, and relayed results come from other members. So every value is
bounded and only DecodeError is raised.

The schema is ``rpc/openapi/openapi.yaml`` of CometBFT v0.40.0. 64-bit numbers are JSON strings.
"""

from __future__ import annotations

import base64
import binascii
import re
from datetime import UTC, datetime
from typing import Annotated

import msgspec

from torchbft.cometbft.protocol.hashes import ED25519_FIELD, light_block_bytes, validator_bytes
from torchbft.cometbft.protocol.messages import (
    MAX_RECORD_BYTES,
    AccusedValidator,
    BlockEvidence,
    BlockHeader,
    BlockId,
    ChainRecord,
    CometValidator,
    CometVote,
    Commit,
    CommitSig,
    DuplicateVote,
    LightClientAttack,
    Timestamp,
    decode_record,
)
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.wire import decode, encode

_TIME = re.compile(r"(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)(?:\.(\d{1,9}))?Z", re.ASCII)
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
ED25519 = "tendermint/PubKeyEd25519"
DUPLICATE_VOTE = "tendermint/DuplicateVoteEvidence"
LIGHT_CLIENT_ATTACK = "tendermint/LightClientAttackEvidence"
KEY_FIELDS = {
    ED25519: ED25519_FIELD,
    "tendermint/PubKeySecp256k1": 2,
    "cometbft/PubKeyBls12_381": 3,
    "cometbft/PubKeyMlDsa65": 4,
    "tendermint/PubKeySecp256k1eth": 5,
}
"""The protobuf field of each key type. A false block's made-up validators can have any of them."""

_Number = Annotated[str, msgspec.Meta(pattern=r"^\d{1,19}\Z")]
_AnyInteger = Annotated[str, msgspec.Meta(pattern=r"^-?\d{1,20}\Z")]
_Byte = Annotated[int, msgspec.Meta(ge=0, le=255)]
_Int32 = Annotated[int, msgspec.Meta(ge=0, le=2**31 - 1)]


class _Json(msgspec.Struct, frozen=True):
    """A JSON object. Unknown fields are ignored."""


class _Parts(_Json, frozen=True):
    total: Annotated[int, msgspec.Meta(ge=0, le=2**32 - 1)]
    hash: str


class _BlockId(_Json, frozen=True):
    hash: str
    parts: _Parts


class _Version(_Json, frozen=True):
    block: _Number
    app: _AnyInteger = "0"


class _Header(_Json, frozen=True):
    version: _Version
    chain_id: str
    height: _Number
    time: str
    last_block_id: _BlockId
    last_commit_hash: str
    data_hash: str
    validators_hash: str
    next_validators_hash: str
    consensus_hash: str
    app_hash: str
    last_results_hash: str
    evidence_hash: str
    proposer_address: str


class _CommitSig(_Json, frozen=True):
    block_id_flag: _Byte
    validator_address: str
    timestamp: str
    signature: str | None


class _Commit(_Json, frozen=True):
    height: _Number
    round: _Int32
    block_id: _BlockId
    signatures: tuple[_CommitSig, ...]


class _Vote(_Json, frozen=True):
    type: _Byte
    height: _Number
    round: _Int32
    block_id: _BlockId
    timestamp: str
    validator_address: str
    validator_index: _Int32
    signature: str | None
    extension: str | None = None
    extension_signature: str | None = None


class _DuplicateVote(_Json, frozen=True):
    vote_a: _Vote
    vote_b: _Vote
    TotalVotingPower: _Number
    ValidatorPower: _Number
    Timestamp: str


class _Evidence(_Json, frozen=True):
    type: str
    value: object


class _EvidenceList(_Json, frozen=True):
    evidence: tuple[_Evidence, ...] | None = ()


class _BlockData(_Json, frozen=True):
    txs: tuple[str, ...] | None = ()


class _Block(_Json, frozen=True):
    header: _Header
    data: _BlockData
    evidence: _EvidenceList
    last_commit: _Commit | None


class _BlockResult(_Json, frozen=True):
    block: _Block


class _SignedHeader(_Json, frozen=True):
    commit: _Commit
    header: _Header | None = None


class _CommitResult(_Json, frozen=True):
    signed_header: _SignedHeader


class _PubKey(_Json, frozen=True):
    type: str
    value: str


class _Validator(_Json, frozen=True):
    pub_key: _PubKey
    voting_power: _Number


class _FullValidator(_Validator, frozen=True):
    address: str
    proposer_priority: _AnyInteger


class _ValidatorSet(_Json, frozen=True):
    validators: tuple[_FullValidator, ...]
    proposer: _FullValidator


class _LightBlock(_Json, frozen=True):
    signed_header: _SignedHeader
    validator_set: _ValidatorSet


class _LightClientAttack(_Json, frozen=True):
    ConflictingBlock: _LightBlock
    CommonHeight: _Number
    ByzantineValidators: tuple[_FullValidator, ...] | None
    TotalVotingPower: _Number
    Timestamp: str


class _ValidatorsResult(_Json, frozen=True):
    block_height: _Number
    validators: tuple[_Validator, ...]
    total: _Number


class _SyncInfo(_Json, frozen=True):
    latest_block_height: _Number
    earliest_block_height: _Number


class _StatusResult(_Json, frozen=True):
    sync_info: _SyncInfo


def _convert[T](result: object, type_: type[T]) -> T:
    try:
        return msgspec.convert(result, type_)
    except (msgspec.ValidationError, UnicodeError, OverflowError, RecursionError) as error:
        raise DecodeError(f"unexpected RPC result from CometBFT: {error}") from None


def _hex(text: str) -> bytes:
    try:
        return bytes.fromhex(text)
    except ValueError:
        raise DecodeError(f"{text[:20]!r} is not hexadecimal") from None


def _base64(text: str | None) -> bytes:
    try:
        return base64.b64decode(text or "", validate=True)
    except binascii.Error, ValueError:
        raise DecodeError("a value in CometBFT's RPC result is not base64") from None


def parse_time(text: str) -> Timestamp:
    """Parse an RFC 3339 UTC time with up to nine fractional digits. Raises DecodeError.

    Example:
        >>> parse_time("1970-01-01T00:01:00.5Z").nanos
        500000000
    """
    match = _TIME.fullmatch(text)
    try:
        if match is None:
            raise ValueError
        moment = datetime.fromisoformat(match[1]).replace(tzinfo=UTC)
    except ValueError:
        raise DecodeError(f"{text[:40]!r} is not an RFC 3339 time in UTC") from None
    since = moment - _EPOCH
    return Timestamp(since.days * 86_400 + since.seconds, int((match[2] or "0").ljust(9, "0")))


def _block_id(raw: _BlockId) -> BlockId | None:
    if (raw.hash, raw.parts.total, raw.parts.hash) == ("", 0, ""):
        return None
    return BlockId(_hex(raw.hash), raw.parts.total, _hex(raw.parts.hash))


def _header(raw: _Header) -> BlockHeader:
    return BlockHeader(
        int(raw.version.block),
        int(raw.version.app),
        raw.chain_id,
        int(raw.height),
        parse_time(raw.time),
        _block_id(raw.last_block_id),
        _hex(raw.last_commit_hash),
        _hex(raw.data_hash),
        _hex(raw.validators_hash),
        _hex(raw.next_validators_hash),
        _hex(raw.consensus_hash),
        _hex(raw.app_hash),
        _hex(raw.last_results_hash),
        _hex(raw.evidence_hash),
        _hex(raw.proposer_address),
    )


def _commit(raw: _Commit | None) -> Commit | None:
    """Convert a commit. The first block's ``last_commit``, which has no votes, becomes None.

    Its proposer may put any round and block id there, because no hash covers them.
    """
    id_ = _block_id(raw.block_id) if raw and raw.signatures else None
    if raw is None or id_ is None:
        return None
    signatures = [
        CommitSig(
            one.block_id_flag,
            _hex(one.validator_address),
            parse_time(one.timestamp),
            _base64(one.signature),
        )
        for one in raw.signatures
    ]
    return Commit(int(raw.height), raw.round, id_, tuple(signatures))


def _vote(raw: _Vote) -> CometVote:
    return CometVote(
        raw.type,
        int(raw.height),
        raw.round,
        _block_id(raw.block_id),
        parse_time(raw.timestamp),
        _hex(raw.validator_address),
        raw.validator_index,
        _base64(raw.signature),
        _base64(raw.extension),
        _base64(raw.extension_signature),
    )


def _unsupported(what: str) -> DecodeError:
    return DecodeError(
        f"evidence {what} cannot be recorded",
        code="unsupported-evidence",
        hint="check that all members run CometBFT v0.40, and that no retired voting keys leaked",
    )


def _validator_bytes(raw: _FullValidator) -> bytes:
    if raw.pub_key.type not in KEY_FIELDS:
        raise _unsupported(f"with a key of type {raw.pub_key.type[:60]!r}")
    return validator_bytes(
        _hex(raw.address),
        KEY_FIELDS[raw.pub_key.type],
        _base64(raw.pub_key.value),
        int(raw.voting_power),
        int(raw.proposer_priority),
    )


def _light_client_attack(raw: _LightClientAttack) -> LightClientAttack:
    """Convert the evidence. Its false block need not be within the bounds of a real one."""
    signed, members = raw.ConflictingBlock.signed_header, raw.ConflictingBlock.validator_set
    commit = _commit(signed.commit)
    if signed.header is None or commit is None:
        raise DecodeError("evidence of a light client attack lacks its header or commit")
    if "\ufffd" in signed.header.chain_id:  # the JSON encoder has replaced the original bytes
        raise _unsupported("with a chain id that is not UTF-8")
    validators = [_validator_bytes(one) for one in members.validators]
    proposer = _validator_bytes(members.proposer)
    accused = (
        AccusedValidator(
            _base64(one.pub_key.value), int(one.voting_power), int(one.proposer_priority)
        )
        for one in raw.ByzantineValidators or ()
    )
    return LightClientAttack(
        light_block_bytes(_header(signed.header), commit, validators, proposer),
        int(raw.CommonHeight),
        tuple(accused),
        int(raw.TotalVotingPower),
        parse_time(raw.Timestamp),
    )


def _evidence(raw: _Evidence) -> BlockEvidence:
    if raw.type == LIGHT_CLIENT_ATTACK:
        return _light_client_attack(_convert(raw.value, _LightClientAttack))
    if raw.type != DUPLICATE_VOTE:
        raise _unsupported(f"of type {raw.type[:60]!r}")
    votes = _convert(raw.value, _DuplicateVote)
    return DuplicateVote(
        _vote(votes.vote_a),
        _vote(votes.vote_b),
        int(votes.TotalVotingPower),
        int(votes.ValidatorPower),
        parse_time(votes.Timestamp),
    )


def parse_heights(status: object) -> tuple[int, int]:
    """Return the first and last stored height from a ``status`` result, or 0 without blocks."""
    info = _convert(status, _StatusResult).sync_info
    return int(info.earliest_block_height), int(info.latest_block_height)


def parse_validators(result: object) -> tuple[CometValidator, ...]:
    """Return the complete validator set from a ``validators`` result, in CometBFT's order."""
    raw = _convert(result, _ValidatorsResult)
    if len(raw.validators) != int(raw.total) or not raw.validators:
        raise DecodeError(f"got {len(raw.validators)} of {raw.total} validators")
    if any(one.pub_key.type != ED25519 for one in raw.validators):
        raise DecodeError("a validator has no Ed25519 key")
    return tuple(
        CometValidator(_base64(one.pub_key.value), int(one.voting_power)) for one in raw.validators
    )


def parse_validators_hash(block: object) -> bytes:
    """Return the header's validator set hash from a ``block`` result."""
    return _hex(_convert(block, _BlockResult).block.header.validators_hash)


def parse_signed_header(result: object) -> tuple[BlockHeader, Commit]:
    """Return the header and commit from a ``commit`` result, well-formed but not verified."""
    raw = _convert(result, _CommitResult).signed_header
    commit = _commit(raw.commit)
    if raw.header is None or commit is None:
        raise DecodeError("CometBFT does not have the requested block")
    try:
        header = decode(encode(_header(raw.header)), BlockHeader)
        return header, decode(encode(commit), Commit, limit=MAX_RECORD_BYTES)
    except (UnicodeError, OverflowError) as error:
        raise DecodeError(f"a header cannot be encoded: {error}") from None


def parse_commit(result: object) -> Commit | None:
    """Return the commit from a ``commit`` result."""
    return _commit(_convert(result, _CommitResult).signed_header.commit)


def parse_last_commit(block: object) -> Commit | None:
    """Return the previous height's commit from a ``block`` result."""
    return _commit(_convert(block, _BlockResult).block.last_commit)


def parse_record(
    block: object, commit: Commit | None, validators: tuple[CometValidator, ...]
) -> tuple[ChainRecord, bytes]:
    """Build the chain log record of a ``block`` result, and return it with its canonical encoding.

    Raises:
        DecodeError: The result is malformed, or exceeds the bounds of a record.
    """
    raw = _convert(block, _BlockResult).block
    if commit is None:
        raise DecodeError(f"CometBFT has no commit for block {raw.header.height}")
    try:
        record = ChainRecord(
            _header(raw.header),
            tuple(_base64(tx) for tx in raw.data.txs or ()),
            tuple(_evidence(one) for one in raw.evidence.evidence or ()),
            _commit(raw.last_commit),
            commit,
            validators,
        )
        data = encode(record)
    except (UnicodeError, OverflowError) as error:
        raise DecodeError(f"block {raw.header.height} cannot be encoded: {error}") from None
    if len(data) > MAX_RECORD_BYTES:
        raise DecodeError(f"block {raw.header.height} is too large: {len(data)} bytes")
    return decode_record(data), data
