"""Builds CometBFT chains without CometBFT, from given transactions and keys.

It is used to test code that reads such chains (the verifier, block follower and evidence checks),
including chains that Byzantine validators have tampered with. Timestamps are fixed: one block per
second, with votes one millisecond apart.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import msgspec
from nacl import bindings

from torchbft.cometbft.protocol.checks import (
    BLOCK_VERSION,
    Genesis,
    expected_after,
    expected_at_start,
    median_times,
)
from torchbft.cometbft.protocol.hashes import (
    commit_hash,
    data_hash,
    evidence_hash,
    header_hash,
    sign_bytes,
    validators_hash,
)
from torchbft.cometbft.protocol.messages import (
    NO_TIME,
    BlockEvidence,
    BlockHeader,
    BlockId,
    BlockIdFlag,
    ChainRecord,
    CometValidator,
    CometVote,
    Commit,
    CommitSig,
    DuplicateVote,
    SignedMsgType,
    Timestamp,
)
from torchbft.primitives.abci import Application
from torchbft.primitives.digests import sha256
from torchbft.primitives.ids import Height
from torchbft.primitives.keys import SigningKey

MILLISECOND = 1_000_000
_ORDER = 2**252 + 27742317777372353535851937790883648493
_ORDER_8 = bytes.fromhex("26e8958fc2b227b045c3f489f2ef98f0d5dfac05d3c63339b13802886d53fc05")
"""A point of order 8 on the Ed25519 curve (RFC 8032)."""


def crafted_signature(key: SigningKey, message: bytes) -> bytes:
    """Sign with a point of order 8 added to R, which only the key's owner can do.

    CometBFT and ZIP-215 accept the signature, but cofactorless verifiers reject it.
    """
    expanded = hashlib.sha512(key.seed()).digest()
    secret = int.from_bytes(expanded[:32], "little") & (2**254 - 8) | 2**254
    nonce = int.from_bytes(hashlib.sha512(expanded[32:] + message).digest(), "little") % _ORDER
    point = bindings.crypto_scalarmult_ed25519_base_noclamp(nonce.to_bytes(32, "little"))
    shifted = bytes(bindings.crypto_core_ed25519_add(point, _ORDER_8))
    digest = hashlib.sha512(shifted + key.public + message).digest()
    s = (nonce + int.from_bytes(digest, "little") * secret) % _ORDER
    return shifted + s.to_bytes(32, "little")


class ChainBuilder:
    """Builds a chain one block at a time, signing with the given voting keys.

    Attributes:
        records: The blocks so far.
        sign: Replaces the signing function of individual public keys.
    """

    def __init__(self, genesis: Genesis, keys: Iterable[SigningKey]) -> None:
        self.genesis = genesis
        self.keys: Mapping[bytes, SigningKey] = {key.public: key for key in keys}
        self.expected = expected_at_start(genesis)
        self.validators = self.expected.next_validators
        self.records: list[ChainRecord] = []
        self.sign: dict[bytes, Callable[[SigningKey, bytes], bytes]] = {}

    def block(
        self,
        txs: Sequence[bytes] = (),
        *,
        evidence: Sequence[BlockEvidence] = (),
        absent: Collection[int] = (),
        nil: Collection[int] = (),
        **header: object,
    ) -> ChainRecord:
        """Append and return the next block.

        ``absent`` and ``nil`` are the indices of validators that do not vote or vote nil. Other
        keyword arguments override header fields.
        """
        built = msgspec.structs.replace(self._header(txs, evidence), **header)
        commit = self.commit(built, self.validators, absent=absent, nil=nil)
        last = self.records[-1].commit if self.records else None
        record = ChainRecord(built, tuple(txs), tuple(evidence), last, commit, self.validators)
        self.records.append(record)
        self.validators = self.expected.next_validators
        return record

    def drive(self, application: Application, blocks: Iterable[Sequence[bytes]]) -> None:
        """Append blocks and execute them in an application, so that headers carry its hashes."""
        for txs in blocks:
            record = self.block(txs)
            result = application.finalize_block(Height(record.header.height), txs)
            application.commit()
            self.expected = expected_after(self.expected, result)

    def expect(self, **fields: Any) -> None:
        """Override the application-determined fields of the next header."""
        self.expected = replace(self.expected, **fields)

    def _header(self, txs: Sequence[bytes], evidence: Sequence[BlockEvidence]) -> BlockHeader:
        before = self.records[-1] if self.records else None
        last = before.commit if before else None
        time = median_times(last, before.validators)[0] if last and before else self.genesis.time
        return BlockHeader(
            BLOCK_VERSION,
            self.genesis.app_version,
            self.genesis.chain_id,
            len(self.records) + 1,
            time,
            last.block_id if last else None,
            commit_hash(last),
            data_hash(txs),
            validators_hash(self.validators),
            validators_hash(self.expected.next_validators),
            self.genesis.consensus_hash,
            self.expected.app_hash,
            self.expected.results_hash,
            evidence_hash(evidence),
            self.validators[0].address,
        )

    def commit(
        self,
        header: BlockHeader,
        validators: Sequence[CometValidator],
        *,
        absent: Collection[int] = (),
        nil: Collection[int] = (),
        round_: int = 0,
    ) -> Commit:
        """Build a commit for a header. Validators whose keys are unknown are marked absent."""
        hash_ = header_hash(header)
        id_ = BlockId(hash_, 1, sha256("sim/parts", hash_))
        entries = []
        for index, validator in enumerate(validators):
            if index in absent or validator.public not in self.keys:
                entries.append(CommitSig(BlockIdFlag.ABSENT, b"", NO_TIME, b""))
                continue
            flag = BlockIdFlag.NIL if index in nil else BlockIdFlag.COMMIT
            time = Timestamp(header.time.seconds + 1, (index + 1) * MILLISECOND)
            vote = self.vote(validator, header.height, round_, None if index in nil else id_, time)
            entries.append(CommitSig(flag, validator.address, time, vote.signature))
        return Commit(header.height, round_, id_, tuple(entries))

    def vote(
        self,
        validator: CometValidator,
        height: int,
        round_: int,
        id_: BlockId | None,
        time: Timestamp,
        kind: SignedMsgType = SignedMsgType.PRECOMMIT,
    ) -> CometVote:
        """Sign a vote as a validator whose key is known."""
        message = sign_bytes(self.genesis.chain_id, kind, height, round_, id_, time)
        sign = self.sign.get(validator.public, SigningKey.sign_foreign)
        signature = sign(self.keys[validator.public], message)
        return CometVote(kind, height, round_, id_, time, validator.address, 0, signature)

    def double_vote(self, validator: CometValidator, height: int) -> DuplicateVote:
        """Build evidence of two conflicting prevotes in round 0 of an existing height."""
        at = self.records[height - 1]
        ids = [BlockId(bytes([k]) * 32, 1, bytes([k]) * 32) for k in (1, 2)]
        one, two = (
            self.vote(validator, height, 0, id_, at.header.time, SignedMsgType.PREVOTE)
            for id_ in ids
        )
        total = sum(v.power for v in at.validators)
        return DuplicateVote(one, two, total, validator.power, at.header.time)
