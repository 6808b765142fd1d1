"""Converts CometBFT double votes to and from torchbft's ``Evidence``.

A *slot* is a vote type, height and round on one chain. Two votes in a slot conflict if they are for
different blocks, where nil counts as a block. Timestamps are ignored, because an honest validator
that restarts may sign the same vote again with a new time.

Amnesia attacks (votes in different rounds) and lunatic attacks (an invalid header signed by a third
of the power) leave no two signatures in one slot, so the ledger bans no one for them. The verifier
still names the signers in a block's ``LightClientAttack``.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from torchbft.cometbft.protocol.hashes import sign_bytes
from torchbft.cometbft.protocol.messages import (
    BlockIdFlag,
    ChainId,
    ChainRecord,
    CometVote,
    Commit,
    DuplicateVote,
    LightClientAttack,
    SignedMsgType,
    address_of,
)
from torchbft.primitives.abci import Misbehaviour
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.evidence import Evidence, Fault
from torchbft.primitives.ids import Height, PeerId
from torchbft.primitives.wire import Wire, decode, encode
from torchbft.primitives.zip215 import verify_zip215


class CometSignedVote(Wire, frozen=True):
    """A vote with its chain id: one of the two statements in double-vote evidence.

    The unsigned fields (``index`` and extensions) are cleared, so equal votes have equal encodings.
    """

    chain_id: ChainId
    vote: CometVote


def _strip_unsigned(vote: CometVote) -> CometVote:
    return msgspec.structs.replace(vote, index=0, extension=b"", extension_signature=b"")


def vote_is_signed(vote: CometVote, public: bytes, chain_id: str) -> bool:
    """Return whether the key signed this vote on this chain, under CometBFT's rules (ZIP-215)."""
    kind = SignedMsgType(vote.kind)
    text = sign_bytes(chain_id, kind, vote.height, vote.round, vote.block_id, vote.time)
    return verify_zip215(public, text, vote.signature)


def are_conflicting(one: CometVote, two: CometVote) -> bool:
    """Return whether one validator cast these votes in one slot for different blocks."""
    slots = [(vote.address, vote.kind, vote.height, vote.round) for vote in (one, two)]
    return slots[0] == slots[1] and one.block_id != two.block_id


def double_vote_evidence(
    chain_id: str, accused: PeerId, one: CometVote, two: CometVote
) -> Evidence:
    """Build evidence from two conflicting votes. The result does not depend on their order."""
    statements = sorted(
        encode(CometSignedVote(chain_id, _strip_unsigned(vote))) for vote in (one, two)
    )
    return Evidence(Fault.DOUBLE_VOTE, accused, one.height, tuple(statements))


def is_double_vote_proof(evidence: Evidence, public: bytes, chain_id: str) -> bool:
    """Return whether the evidence proves that the key double-voted on this chain. Never raises."""
    if evidence.fault != Fault.DOUBLE_VOTE or len(evidence.statements) != 2:
        return False
    try:
        one, two = (decode(data, CometSignedVote) for data in evidence.statements)
    except DecodeError:
        return False
    return (
        one.chain_id == two.chain_id == chain_id
        and one.vote.address == address_of(public)
        and one.vote.height == evidence.round
        and are_conflicting(one.vote, two.vote)
        and all(signed.vote == _strip_unsigned(signed.vote) for signed in (one, two))
        and all(vote_is_signed(signed.vote, public, chain_id) for signed in (one, two))
    )


def duplicate_vote_error(duplicate: DuplicateVote, at: ChainRecord) -> str | None:
    """Return why the duplicate-vote evidence in a block is invalid, or None.

    ``at`` is the verified record at the height of the two votes.
    """
    one, two = duplicate.first, duplicate.second
    validator = {v.address: v for v in at.validators}.get(one.address)
    if validator is None or one.height != at.header.height or not are_conflicting(one, two):
        return "the votes are not conflicting votes of one validator in one slot"
    if not all(vote_is_signed(vote, validator.public, at.header.chain_id) for vote in (one, two)):
        return "a vote has an invalid signature"
    total = sum(v.power for v in at.validators)
    claimed = (duplicate.power, duplicate.total_power, duplicate.time)
    exact = claimed == (validator.power, total, at.header.time)
    return None if exact else "wrong voting power or time"


def light_client_attack_error(attack: LightClientAttack, at: ChainRecord) -> str | None:
    """Return why a block's light client attack does not fit the chain, or None.

    ``at`` is the verified record at the common height. The signatures on the false block are not
    checked again: the quorum that signed the block with this evidence vouches for them.
    """
    powers = {v.public: v.power for v in at.validators}
    if any(powers.get(one.public) != one.power for one in attack.accused):
        return "an accused key was not a validator with that power"
    exact = (attack.total_power, attack.time) == (sum(powers.values()), at.header.time)
    return None if exact else "wrong voting power or time"


def evidence_in(record: ChainRecord, names: Mapping[bytes, PeerId]) -> list[Evidence]:
    """Convert a block's double votes to ``Evidence``, for the members in ``names`` (by address).

    The result is unverified: check it with ``is_double_vote_proof``.
    """
    return [
        double_vote_evidence(
            record.header.chain_id, names[one.first.address], one.first, one.second
        )
        for one in record.double_votes
        if one.first.address in names
    ]


def misbehaviour_in(record: ChainRecord, keys: Mapping[bytes, bytes]) -> tuple[Misbehaviour, ...]:
    """Return the misbehaviour that CometBFT reports to the application along with this block.

    ``keys`` maps validator addresses to public keys. Other addresses are skipped.
    """
    return tuple(
        Misbehaviour(keys[one.first.address], Height(one.first.height))
        for one in record.double_votes
        if one.first.address in keys
    )


def votes_of(commit: Commit) -> list[CometVote]:
    """Return the votes in a commit, including nil votes."""
    return [
        CometVote(
            SignedMsgType.PRECOMMIT,
            commit.height,
            commit.round,
            commit.block_id if one.flag == BlockIdFlag.COMMIT else None,
            one.time,
            one.address,
            index,
            one.signature,
        )
        for index, one in enumerate(commit.signatures)
        if one.flag != BlockIdFlag.ABSENT
    ]


def find_fork_evidence(
    first: ChainRecord, second: ChainRecord, names: Mapping[bytes, PeerId]
) -> list[Evidence]:
    """Extract evidence from two different verified records at one height.

    Commits from the same round convict at least f+1 voting power. Commits from different rounds
    (amnesia) convict no one.
    """
    theirs = {vote.address: vote for vote in votes_of(second.commit)}
    found = []
    for vote in votes_of(first.commit):
        other, name = theirs.get(vote.address), names.get(vote.address)
        if other is not None and name is not None and are_conflicting(vote, other):
            found.append(double_vote_evidence(first.header.chain_id, name, vote, other))
    return found
