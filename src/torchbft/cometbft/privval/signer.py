"""Signs CometBFT's votes and proposals, at most one per slot (height, round and step).

The double-sign protection follows ``privval/file.go`` of CometBFT v0.40:

- A slot before the last signed one is rejected.
- A repeated request for the last slot gets the existing signature. If only its timestamp differs,
  it also gets the old timestamp.
- Any other request for the last slot is rejected.

Vote extensions are not used and never signed.
"""

from __future__ import annotations

from google.protobuf.message import DecodeError as ProtobufError
from google.protobuf.timestamp_pb2 import Timestamp

from torchbft.cometbft.framing import encode_delimited
from torchbft.cometbft.privval.sign_state import SignState
from torchbft.cometbft.proto import privval_pb2 as pb
from torchbft.primitives.errors import DecodeError, StorageError
from torchbft.primitives.keys import SigningKey

PREVOTE, PRECOMMIT, PROPOSAL = 1, 2, 32
STEPS = {PROPOSAL: 1, PREVOTE: 2, PRECOMMIT: 3}
REJECTED, SLOT_PASSED = 1, 2
"""Error codes in a response without a signature."""
MAX_REQUEST_BYTES = 16 * 1024
"""A vote without an extension is about 250 bytes."""
MAX_HEIGHT, MAX_ROUND = 2**62, 2**31 - 1
HASH_BYTES = 32
NANOSECONDS = 10**9

Canonical = pb.CanonicalVote | pb.CanonicalProposal


class SigningError(Exception):
    """A request must not be signed. The message contains no secrets."""


class SlotPassedError(SigningError):
    """The slot precedes the last signed one. This is normal while CometBFT replays its WAL."""


class PrivvalSigner:
    """Responds to privval requests with one key and its signing state."""

    def __init__(self, chain_id: str, key: SigningKey, state: SignState) -> None:
        self._chain_id, self._key, self.state = chain_id, key, state

    def answer(self, request: pb.Message) -> pb.Message:
        """Return the response, which may be an error. Raises DecodeError for a non-request."""
        response = answer_without_signing(request, self._chain_id, self._key.public)
        if response is not None:
            return response
        try:
            if request.WhichOneof("sum") == "sign_vote_request":
                return self._vote(request.sign_vote_request)
            return self._proposal(request.sign_proposal_request)
        except (SigningError, StorageError) as error:
            return error_response(request, error)

    def _vote(self, request: pb.SignVoteRequest) -> pb.Message:
        response = pb.SignedVoteResponse(vote=request.vote)
        canonical = canonical_vote(request.vote, request.chain_id)
        signature, timestamp = self._sign(canonical, STEPS[request.vote.type])
        response.vote.signature = signature
        response.vote.timestamp.CopyFrom(timestamp)
        return pb.Message(signed_vote_response=response)

    def _proposal(self, request: pb.SignProposalRequest) -> pb.Message:
        response = pb.SignedProposalResponse(proposal=request.proposal)
        canonical = canonical_proposal(request.proposal, request.chain_id)
        signature, timestamp = self._sign(canonical, STEPS[PROPOSAL])
        response.proposal.signature = signature
        response.proposal.timestamp.CopyFrom(timestamp)
        return pb.Message(signed_proposal_response=response)

    def _sign(self, canonical: Canonical, step: int) -> tuple[bytes, Timestamp]:
        """Return the signature and the timestamp it covers. Raises SigningError, StorageError."""
        if canonical.chain_id != self._chain_id:
            raise SigningError("wrong chain ID")
        slot, last = (canonical.height, canonical.round, step), self.state.last
        if slot < last.slot:
            raise SlotPassedError(f"slot {slot} precedes the last signed slot {last.slot}")
        if slot == last.slot:
            return last.signature, _previous_timestamp(canonical, last.signed)
        signed = encode_delimited(canonical)
        signature = self._key.sign_foreign(signed)
        self.state.save(slot, signed, signature)
        return signature, canonical.timestamp


def _previous_timestamp(canonical: Canonical, signed: bytes) -> Timestamp:
    """Return the timestamp in ``signed``. Raises SigningError if anything else differs."""
    old = type(canonical)()
    old.ParseFromString(signed[1 + (len(signed) > 128) :])  # skip the length prefix
    timestamp = Timestamp()
    timestamp.CopyFrom(old.timestamp)
    old.timestamp.CopyFrom(canonical.timestamp)
    if not signed or old.SerializeToString() != canonical.SerializeToString():
        raise SigningError("a conflicting message is already signed for this slot")
    return timestamp


def canonical_vote(vote: pb.Vote, chain_id: str) -> pb.CanonicalVote:
    """Return the message that a vote's signature covers. Raises SigningError if invalid."""
    if vote.type not in (PREVOTE, PRECOMMIT):
        raise SigningError(f"invalid vote type {vote.type}")
    if vote.extension:
        raise SigningError("vote extensions are not supported")
    return _copy_common_fields(vote, pb.CanonicalVote(type=vote.type, chain_id=chain_id))


def canonical_proposal(proposal: pb.Proposal, chain_id: str) -> pb.CanonicalProposal:
    """Return the message that a proposal's signature covers. Raises SigningError if invalid."""
    if proposal.type != PROPOSAL or not proposal.block_id.hash:
        raise SigningError("invalid proposal: wrong type or no block ID")
    if proposal.pol_round != -1 and not 0 <= proposal.pol_round < proposal.round:
        raise SigningError(f"invalid pol_round {proposal.pol_round} in round {proposal.round}")
    canonical = pb.CanonicalProposal(type=PROPOSAL, chain_id=chain_id, pol_round=proposal.pol_round)
    return _copy_common_fields(proposal, canonical)


def _copy_common_fields[C: (pb.CanonicalVote, pb.CanonicalProposal)](
    source: pb.Vote | pb.Proposal, canonical: C
) -> C:
    """Validate and copy the shared fields one by one, so that unknown fields are never signed."""
    if not 1 <= source.height <= MAX_HEIGHT or not 0 <= source.round <= MAX_ROUND:
        raise SigningError(f"invalid height {source.height} or round {source.round}")
    if not 0 <= source.timestamp.nanos < NANOSECONDS:
        raise SigningError(f"invalid timestamp: {source.timestamp.nanos} nanoseconds")
    canonical.height, canonical.round = source.height, source.round
    canonical.timestamp.seconds = source.timestamp.seconds
    canonical.timestamp.nanos = source.timestamp.nanos
    canonical.timestamp.SetInParent()
    block, parts = source.block_id, source.block_id.part_set_header
    if not block.hash and not parts.hash and not parts.total:
        return canonical  # a nil vote
    if len(block.hash) != HASH_BYTES or len(parts.hash) != HASH_BYTES or not parts.total:
        raise SigningError("invalid block ID")
    canonical.block_id.hash = block.hash
    canonical.block_id.part_set_header.total = parts.total
    canonical.block_id.part_set_header.hash = parts.hash
    return canonical


def parse_message(data: bytes) -> pb.Message:
    """Decode a privval message. Raises DecodeError."""
    if len(data) > MAX_REQUEST_BYTES:
        raise DecodeError(f"message of {len(data)} bytes exceeds the limit of {MAX_REQUEST_BYTES}")
    try:
        return pb.Message.FromString(data)
    except ProtobufError as error:
        raise DecodeError(f"malformed privval message: {error}") from None


def request_height(request: pb.Message) -> int:
    """Return the height of a signing request, clamped to at least 0."""
    if request.WhichOneof("sum") == "sign_vote_request":
        return max(request.sign_vote_request.vote.height, 0)
    return max(request.sign_proposal_request.proposal.height, 0)


def answer_without_signing(request: pb.Message, chain_id: str, public: bytes) -> pb.Message | None:
    """Respond to a ping or public key request. Return None for a signing request.

    Raises:
        DecodeError: The message is not a request.
    """
    kind = request.WhichOneof("sum")
    if kind in ("sign_vote_request", "sign_proposal_request"):
        return None
    if kind == "ping_request":
        return pb.Message(ping_response=pb.Ping())
    if kind != "pub_key_request":
        raise DecodeError(f"expected a privval request, got {kind or 'an empty message'}")
    response = pb.PubKeyResponse()
    if request.pub_key_request.chain_id != chain_id:
        response.error.description = "wrong chain ID"
    else:
        response.pub_key.ed25519 = public
    return pb.Message(pub_key_response=response)


def error_response(request: pb.Message, error: Exception | str) -> pb.Message:
    """Return the response that rejects a signing request."""
    code = SLOT_PASSED if isinstance(error, SlotPassedError) else REJECTED
    details = pb.RemoteSignerError(code=code, description=str(error))
    if request.WhichOneof("sum") == "sign_vote_request":
        return pb.Message(signed_vote_response=pb.SignedVoteResponse(error=details))
    return pb.Message(signed_proposal_response=pb.SignedProposalResponse(error=details))
