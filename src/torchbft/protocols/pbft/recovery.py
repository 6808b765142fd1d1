"""What a restarted validator reads back from its log ``votes`` before it may sign again."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from torchbft.primitives.errors import DecodeError, HaltError, StorageError
from torchbft.primitives.ids import Height, PeerId, View
from torchbft.protocols.pbft.messages import (
    Certificate,
    PreparedRecord,
    Proposal,
    SignerRecord,
    Timeout,
    TimeoutCertificate,
    Vote,
    VoteRecord,
    block_digest,
    decode_vote_record,
)
from torchbft.protocols.pbft.state import HeightState

Records = dict[Height, list[tuple[VoteRecord, bytes]]]
"""Records of log ``votes`` by height, each with its bytes, in order."""


@dataclass(frozen=True, slots=True)
class Recorded:
    """The log ``votes``: what was signed at each height, and by which keys at all."""

    by_height: Records
    signers: set[bytes]


def read_votes(records: Sequence[bytes], run_id: bytes, me: PeerId, *, blocks: int) -> Recorded:
    """Sort the log by height; of the first ``blocks`` heights, which are decided, only own votes
    are kept. Raises HaltError if it is not of this run, StorageError if it cannot be read."""
    recorded = Recorded({}, set())
    for index, data in enumerate(records):
        try:
            record = decode_vote_record(data)
        except DecodeError as error:
            raise StorageError(f"record {index} is unreadable: {error}", where="votes") from None
        if index == 0 and not isinstance(record, SignerRecord):
            raise lost("the log of signed votes does not begin with its signer")
        if isinstance(record, SignerRecord):
            if record.run_id != run_id:
                raise lost("the log of signed votes belongs to another key or run")
            recorded.signers.add(record.public)
        elif _height(record) > blocks:
            recorded.by_height.setdefault(_height(record), []).append((record, data))
        elif (
            not isinstance(record, PreparedRecord | TimeoutCertificate)
            and _vote(record).author == me
        ):
            recorded.by_height.setdefault(_height(record), []).append((_vote(record), b""))
    return recorded


def check_signers(signers: set[bytes], publics: Sequence[bytes], *, blocks: int) -> None:
    """Raise HaltError if a log without blocks, in which no key was rotated yet, is another key's.

    Beside blocks the replay finds out which keys should be in the log: see ``_check_signer``.
    """
    if signers and not blocks and signers.isdisjoint(publics):
        raise lost("the log of signed votes belongs to another key or run")


def lost(what: str) -> HaltError:
    return HaltError(what, where="votes", hint="restore it, or have this voting key rotated")


def _height(record: Proposal | PreparedRecord | Vote | Timeout | TimeoutCertificate) -> Height:
    if isinstance(record, TimeoutCertificate):
        return record.height
    return record.certificate.height if isinstance(record, PreparedRecord) else _vote(record).height


def _vote(record: Proposal | Vote | Timeout) -> Vote:
    return record if isinstance(record, Vote) else record.vote


def restore(state: HeightState, recorded: Records, me: PeerId) -> None:
    """Put back what this validator signed and knew at the height that begins; drop older ones."""
    for record, data in recorded.get(state.height, ()):
        if isinstance(record, PreparedRecord):
            state.signed.learn(record.certificate)
            _reach(state, record.certificate.view)
        elif isinstance(record, TimeoutCertificate):
            if record.view >= state.view:
                state.enter(View(record.view + 1), record)
        elif isinstance(record, Vote):
            _restore_vote(state, record, data, me)
        elif isinstance(record, Timeout):
            if record.prepared is not None:
                state.signed.learn(record.prepared)
            _restore_vote(state, record.vote, data, me)
        elif isinstance(record, Proposal):
            state.keep_body(block_digest(record.block), record.block)
            state.slot(*record.vote.slot)[PeerId(record.vote.author)] = record.vote
            if record.vote.view > state.view:
                state.enter(record.vote.view, record.justification)
            if record.vote.author == me:
                _restore_vote(state, record.vote, data, me)
    for height in [h for h in recorded if h <= state.height]:
        del recorded[height]


def check_own_vote(certificate: Certificate, state: HeightState, me: PeerId) -> None:
    """Raise HaltError if a valid certificate holds a vote of ours that our log does not: the log is
    older than the ledger (a restored backup), and nobody knows what else was signed."""
    names = state.validators.names
    signed = me in {names[index] for index in certificate.signers}
    if signed and (certificate.kind, certificate.view) not in state.signed.votes:
        raise lost(f"the log of signed votes lacks one of height {certificate.height}")


def _reach(state: HeightState, view: View) -> None:
    if view > state.view:
        state.enter(view, None)


def _restore_vote(state: HeightState, vote: Vote, data: bytes, me: PeerId) -> None:
    state.signed.record(vote)
    state.mine[vote.slot] = data
    state.slot(*vote.slot)[me] = vote
