"""Validates a CometBFT chain as a full node does, using pure functions.

References: CometBFT v0.40.0, ``types/validation.go`` (``VerifyCommit``) and
``state/validation.go``; Buchman, Kwon and Milosevic, "The latest gossip on BFT consensus" (2018).

Each ``ChainRecord`` gets three checks:

1. ``record_error``: its hashes match, and the validator set that it carries signed its commit.
2. ``link_error`` or ``first_block_error``: it extends the previous record or the genesis. This
   authenticates that validator set.
3. ``application_error``: its header carries the hash, results and validator changes that the
   application computed.

These checks are stricter than CometBFT's light client, which stops after two thirds of the power
and skips nil votes. Here every signature of a commit must be valid, including surplus and nil
votes, and must be at its validator's index. Full nodes require the same of a commit in a block, so
no valid chain is rejected. A quorum is n−f of the voting power, which equals strictly more than two
thirds.

Two things are not checked: whose turn it was to propose (CometBFT does not check it either), and
the block's part set, beyond the quorum having signed its hash.

No input raises. If a chain passes from genesis on, each of its blocks was signed by a quorum of the
validators that the preceding blocks appointed.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate

from torchbft.cometbft.protocol.hashes import (
    commit_hash,
    data_hash,
    evidence_hash,
    header_hash,
    results_hash,
    sign_bytes,
    validators_hash,
)
from torchbft.cometbft.protocol.messages import (
    MAX_POWER,
    NO_TIME,
    BlockHeader,
    BlockIdFlag,
    ChainRecord,
    CometValidator,
    Commit,
    CommitSig,
    SignedMsgType,
    Timestamp,
)
from torchbft.primitives.abci import FinalizeResult, ValidatorUpdate
from torchbft.primitives.errors import MisuseError
from torchbft.primitives.faults import FaultModel
from torchbft.primitives.zip215 import verify_zip215

Validators = Sequence[CometValidator]

BLOCK_VERSION = 11
"""The block protocol of CometBFT v0.34 to v0.40 (``version.BlockProtocol``)."""


@dataclass(frozen=True, slots=True)
class Genesis:
    """The starting point of a chain. ``validators`` may be in any order."""

    chain_id: str
    time: Timestamp
    validators: tuple[CometValidator, ...]
    consensus_hash: bytes
    app_hash: bytes
    app_version: int = 0


@dataclass(frozen=True, slots=True)
class ExpectedHeader:
    """The fields of the next header that the application determines."""

    app_hash: bytes
    results_hash: bytes
    next_validators: tuple[CometValidator, ...]


def sort_validators(validators: Validators) -> tuple[CometValidator, ...]:
    """Sort validators as CometBFT does: by decreasing power, then by address."""
    return tuple(sorted(validators, key=lambda v: (-v.power, v.address)))


def apply_validator_updates(
    validators: Validators, updates: Sequence[ValidatorUpdate]
) -> tuple[CometValidator, ...]:
    """Return the validator set after an application's updates. Power 0 removes a validator."""
    powers = {v.public: v.power for v in validators}
    powers.update({update.public: update.power for update in updates})
    return sort_validators(
        [CometValidator(public, power) for public, power in powers.items() if power > 0]
    )


def expected_at_start(genesis: Genesis) -> ExpectedHeader:
    """Return what the first header must contain."""
    return ExpectedHeader(genesis.app_hash, results_hash(()), sort_validators(genesis.validators))


def expected_after(before: ExpectedHeader, result: FinalizeResult) -> ExpectedHeader:
    """Return what the header after a block must contain, given the result of executing the block.

    Validator updates from block h appear in ``next_validators_hash`` at h+1 and take effect at h+2.
    """
    return ExpectedHeader(
        result.app_hash,
        results_hash(result.tx_results),
        apply_validator_updates(before.next_validators, result.validator_updates),
    )


def _validator_set_error(validators: Validators) -> str | None:
    if len({v.public for v in validators}) != len(validators):
        return "two validators share a key"
    if tuple(validators) != sort_validators(validators):
        return "validators are not sorted by power and address"
    if sum(v.power for v in validators) > MAX_POWER:
        return "total voting power exceeds CometBFT's limit"
    return None


def commit_error(commit: Commit, validators: Validators, header: BlockHeader) -> str | None:
    """Return why a commit does not prove that a quorum of this set signed this block, or None."""
    if commit.height != header.height:
        return f"the commit is for height {commit.height}"
    if commit.block_id.hash != header_hash(header):
        return "the commit is for another block"
    if len(commit.signatures) != len(validators):
        return f"the commit has {len(commit.signatures)} entries for {len(validators)} validators"
    for validator, sig in zip(validators, commit.signatures, strict=True):
        if error := _signature_error(commit, sig, validator, header.chain_id):
            return error
    power = sum(power for _, power in _votes_for_block(commit, validators))
    quorum = FaultModel(sum(validator.power for validator in validators)).quorum
    return None if power >= quorum else f"signed by power {power}, but a quorum is {quorum}"


def _votes_for_block(commit: Commit, validators: Validators) -> list[tuple[Timestamp, int]]:
    """Return the time and power of each vote that is neither absent nor nil."""
    entries = zip(validators, commit.signatures, strict=True)
    return [(sig.time, v.power) for v, sig in entries if sig.flag == BlockIdFlag.COMMIT]


def _signature_error(
    commit: Commit, sig: CommitSig, validator: CometValidator, chain_id: str
) -> str | None:
    if sig.flag == BlockIdFlag.ABSENT:
        blank = (sig.address, sig.time, sig.signature) == (b"", NO_TIME, b"")
        return None if blank else "an absent vote in the commit is not blank"
    if sig.address != validator.address:
        return f"a vote by {sig.address.hex()} is at the index of {validator.address.hex()}"
    id_ = commit.block_id if sig.flag == BlockIdFlag.COMMIT else None
    signed = sign_bytes(
        chain_id, SignedMsgType.PRECOMMIT, commit.height, commit.round, id_, sig.time
    )
    if not verify_zip215(validator.public, signed, sig.signature):
        return f"invalid signature from {validator.address.hex()}"
    return None


def record_error(record: ChainRecord, chain_id: str) -> str | None:
    """Return why a record is inconsistent with itself or with the validators in it, or None."""
    header = record.header
    if header.chain_id != chain_id:
        return f"wrong chain id {header.chain_id[:20]!r}"
    if header.block_version != BLOCK_VERSION:
        return f"unsupported block version {header.block_version}, expected {BLOCK_VERSION}"
    if error := _validator_set_error(record.validators) or _hash_error(record):
        return error
    if header.proposer not in {v.address for v in record.validators}:
        return "the proposer is not a validator"
    return commit_error(record.commit, record.validators, header)


def _hash_error(record: ChainRecord) -> str | None:
    header = record.header
    for what, given, computed in (
        ("validators", header.validators_hash, validators_hash(record.validators)),
        ("transactions", header.data_hash, data_hash(record.txs)),
        ("evidence", header.evidence_hash, evidence_hash(record.evidence)),
        ("last commit", header.last_commit_hash, commit_hash(record.last_commit)),
    ):
        if given != computed:
            return f"{what} hash does not match the header"
    return None


def first_block_error(record: ChainRecord, genesis: Genesis) -> str | None:
    """Return why a self-consistent record is not the first block of this genesis, or None."""
    header = record.header
    if header.height != 1 or header.last_block_id is not None or record.last_commit is not None:
        return f"block {header.height} is not a first block"
    if header.time != genesis.time:
        return "block time is not the genesis time"
    if header.app_version != genesis.app_version:
        return f"application version is {header.app_version}, expected {genesis.app_version}"
    if header.consensus_hash != genesis.consensus_hash:
        return "consensus parameters differ from the genesis file"
    same = record.validators == sort_validators(genesis.validators)
    return None if same else "validators differ from the genesis file"


def genesis_header_error(
    header: BlockHeader,
    commit: Commit,
    chain_id: str,
    validators: Validators,
    height: int,
) -> str | None:
    """Return why a signed header is not block ``height`` of the chain, or None.

    ``height`` must be 1 or 2, the heights at which the genesis validators are certain to vote.
    """
    if (header.height, header.chain_id, header.block_version) != (height, chain_id, BLOCK_VERSION):
        return f"unexpected header: block {header.height} of chain {header.chain_id[:20]!r}"
    ordered = sort_validators(validators)
    if header.validators_hash != validators_hash(ordered):
        return "validators differ from the genesis file"
    return commit_error(commit, ordered, header)


def link_error(before: ChainRecord, record: ChainRecord) -> str | None:
    """Return why one self-consistent record does not extend another, or None."""
    old, new = before.header, record.header
    if new.height != old.height + 1:
        return f"expected height {old.height + 1}, got {new.height}"
    if record.last_commit is None or new.last_block_id != record.last_commit.block_id:
        return "the last commit does not match last_block_id"
    if new.validators_hash != old.next_validators_hash:
        return "validators differ from those that the previous block announced"
    if (new.app_version, new.consensus_hash) != (old.app_version, old.consensus_hash):
        return "the application version or the consensus parameters changed"
    if record.last_commit != before.commit:  # otherwise it was verified with the previous block
        error = commit_error(record.last_commit, before.validators, old)
        if error:
            return f"last commit: {error}"
    if new.time <= old.time:
        return "block time is not after that of the previous block"
    medians = median_times(record.last_commit, before.validators)
    return None if new.time in medians else "block time is not the median of the last commit"


def median_times(commit: Commit, validators: Validators) -> tuple[Timestamp, Timestamp]:
    """Return the valid times of the next block: power-weighted medians of a commit's vote times.

    The commit must already be verified. CometBFT v0.40.1 proposes the first, ``WeightedMedian``.
    It also accepts the second, which v0.40.0 proposed and which stored logs have.
    """
    votes = sorted(_votes_for_block(commit, validators))
    if not votes:
        raise MisuseError("the commit has no vote for the block", where="median_times")
    totals = [*accumulate(power for _, power in votes)]
    half = totals[-1] // 2
    return votes[bisect_right(totals, half)][0], votes[bisect_left(totals, half)][0]


def application_error(record: ChainRecord, expected: ExpectedHeader) -> str | None:
    """Return why a header contradicts what the application computed, or None."""
    header = record.header
    if header.app_hash != expected.app_hash:
        return "wrong application hash"
    if header.last_results_hash != expected.results_hash:
        return "wrong results hash for the previous block"
    if header.next_validators_hash != validators_hash(expected.next_validators):
        return "next validators differ from those that the application chose"
    return None
