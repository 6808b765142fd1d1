"""Crash recovery: rebuilds from the ``votes`` log what a validator signed before it restarted."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from torchbft.primitives.errors import DecodeError, HaltError, StorageError
from torchbft.primitives.ids import Height, PeerId, View
from torchbft.primitives.keys import KeyRing
from torchbft.protocols.pbft import messages as m
from torchbft.protocols.pbft.state import HeightState, PbftConfig

VotesByHeight = dict[Height, list[tuple[m.VoteRecord, bytes]]]
"""The records of each height in log order, each with its encoding."""


def vote_log_halt(problem: str, *, code: str) -> HaltError:
    """Build the error for a vote log that cannot rule out double signing."""
    hint = "have the members rotate this voting key; a log restored from a backup could double-sign"
    return HaltError(f"the vote log {problem}", where="votes", hint=hint, code=code)


def read_record[T](decode: Callable[[bytes], T], data: bytes, log: str, index: int) -> T:
    """Decode one record of a local log, raising StorageError if it is malformed."""
    try:
        return decode(data)
    except DecodeError as error:
        what = f"cannot decode record {index}: {error}"
        raise StorageError(what, where=log, code="unreadable-record") from None


def read_votes(
    records: Sequence[bytes], config: PbftConfig, keys: KeyRing, finalized: int
) -> tuple[VotesByHeight, set[bytes]]:
    """Group the ``votes`` log by height.

    Args:
        records: The log.
        config: Identifies the run and this validator.
        keys: This validator's keys.
        finalized: The length of the block log. Up to this height only our own votes are kept.

    Returns:
        The records by height, and the public keys that the log covers.

    Raises:
        HaltError: If the log is truncated at the start or belongs to another run or key.
        StorageError: If a record cannot be decoded.
    """
    by_height: VotesByHeight = {}
    signers: set[bytes] = set()
    for index, data in enumerate(records):
        record = read_record(m.decode_vote_record, data, "votes", index)
        if isinstance(record, m.SignerRecord):
            if record.run_id != config.run_id:
                raise vote_log_halt("belongs to another run", code="vote-log-mismatch")
            signers.add(record.public)
            continue
        if index == 0:
            raise vote_log_halt("does not start with a signer record", code="vote-log-missing")
        inner = record.vote if isinstance(record, m.Proposal | m.Timeout) else record
        height = (inner.certificate if isinstance(inner, m.PreparedRecord) else inner).height
        if height > finalized:
            by_height.setdefault(height, []).append((record, data))
        elif isinstance(inner, m.Vote) and inner.author == config.me:
            by_height.setdefault(height, []).append((inner, b""))
    # Keys rotate only through blocks. If there are any, the replay checks each height's key.
    if signers and not finalized and signers.isdisjoint(keys.publics):
        raise vote_log_halt("belongs to another key", code="vote-log-mismatch")
    return by_height, signers


def restore(state: HeightState, recorded: VotesByHeight, me: PeerId) -> None:
    """Restore the votes, lock and view of a new height, and drop the records up to it."""
    for record, data in recorded.get(state.height, ()):
        if isinstance(record, m.PreparedRecord):
            state.signed.learn(record.certificate)
            if record.certificate.view > state.view:
                state.enter(record.certificate.view, None)
        elif isinstance(record, m.TimeoutCertificate):
            if record.view >= state.view:
                state.enter(View(record.view + 1), record)
        elif isinstance(record, m.Vote):
            state.record_own(record, data)
        elif isinstance(record, m.Timeout):
            if record.prepared is not None:
                state.signed.learn(record.prepared)
            state.record_own(record.vote, data)
        elif isinstance(record, m.Proposal):
            state.keep_body(m.block_digest(record.block), record.block)
            state.slot(*record.vote.slot)[PeerId(record.vote.author)] = record.vote
            if record.vote.view > state.view:
                state.enter(record.vote.view, record.justification)
            if record.vote.author == me:
                state.record_own(record.vote, data)
    for height in [h for h in recorded if h <= state.height]:
        del recorded[height]


def check_own_vote(certificate: m.Certificate, state: HeightState, me: PeerId) -> None:
    """Raise HaltError if a valid certificate contains a vote of ours that is not in our log.

    The log is then older than the chain, typically a restored backup, and may lack other votes too.
    """
    signed = me in {state.validators.names[index] for index in certificate.signers}
    if signed and (certificate.kind, certificate.view) not in state.signed.votes:
        raise vote_log_halt(f"lacks our vote at height {certificate.height}", code="vote-log-stale")
