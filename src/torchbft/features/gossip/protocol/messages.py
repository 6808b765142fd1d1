"""The messages and log records of gossip. Models travel separately, named by their digests."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Literal, cast

import msgspec

from torchbft.primitives.ids import PeerId
from torchbft.primitives.keys import SigningKey, verify
from torchbft.primitives.wire import Bytes32, Bytes64, Count, Name, Wire, decode, encode

GOSSIP = b"G"
"""First byte of a gossip message on the control channel."""
CLOSING = b"g"
"""A closing node's answer to gossip. Any first byte but ``GOSSIP`` shows that it is closing."""
LOG = "gossip"
"""The name of the log."""
DOMAIN = "gossip/statement"
TWO_MODELS = "sent different models to different neighbours in one step"

VoteKind = Literal["ready", "stop"]
MemberSet = Annotated[bytes, msgspec.Meta(max_length=256)]
"""A little-endian bitmap over the members in order of name."""


class Delta(Wire, frozen=True):
    """A compressed change that turns the author's public model ``base`` into the announced one."""

    base: Bytes32
    root: Bytes32
    length: Count


class Announcement(Wire, frozen=True, tag="model"):
    """The author's public model at one consensus step. ``model`` is its payload root as float32."""

    run_id: Bytes32
    author: Name
    step: Count
    model: Bytes32
    delta: Delta | None


class GossipVote(Wire, frozen=True, tag="vote"):
    """The author is ready to start, or wants to stop early. Votes are flooded over the graph."""

    run_id: Bytes32
    author: Name
    kind: VoteKind


class SignedStatement(Wire, frozen=True, tag="signed"):
    """A statement with the signature of its author's voting key."""

    statement: Announcement | GossipVote
    signature: Bytes64


class Heartbeat(Wire, frozen=True, tag="heartbeat"):
    """Sent to each neighbour every second.

    Attributes:
        origin: A digest of the sender's model and graph, which neighbours must share.
        ready: The members whose ``ready`` vote the sender holds.
        stop: The same for ``stop`` votes.
        waiting: The sender is waiting for its other neighbours. To a member that is not a
            neighbour: it asks for a heartbeat in return.
        done: The sender has taken its last step.
    """

    origin: Bytes32
    ready: MemberSet
    stop: MemberSet
    waiting: bool
    done: bool


class TwoModels(Wire, frozen=True, tag="two-models"):
    """Evidence: one author announced two different models for one step."""

    first: SignedStatement
    second: SignedStatement


class GossipDone(Wire, frozen=True, tag="done"):
    """Log record: this member has gone on to the closing round, ``early`` if after a vote."""

    early: bool


GossipMessage = SignedStatement | Heartbeat | TwoModels
GossipRecord = SignedStatement | TwoModels | GossipDone


def sign_statement(statement: Announcement | GossipVote, key: SigningKey) -> SignedStatement:
    """Sign a statement with its author's voting key."""
    return SignedStatement(statement, key.sign(DOMAIN, encode(statement)))


def is_authentic(signed: SignedStatement, run_id: bytes, keys: Mapping[PeerId, bytes]) -> bool:
    """Return whether a member signed the statement for this run. ``keys`` are the voting keys."""
    statement = signed.statement
    key = keys.get(PeerId(statement.author), b"")
    return statement.run_id == run_id and verify(key, DOMAIN, encode(statement), signed.signature)


def proven_conflict(
    proof: TwoModels, run_id: bytes, keys: Mapping[PeerId, bytes]
) -> Announcement | None:
    """Return one of the two announcements if they prove their author Byzantine, else None."""
    first, second = proof.first.statement, proof.second.statement
    if not (isinstance(first, Announcement) and isinstance(second, Announcement)):
        return None
    if (first.author, first.step) != (second.author, second.step) or first.model == second.model:
        return None
    both = (proof.first, proof.second)
    return first if all(is_authentic(signed, run_id, keys) for signed in both) else None


def encode_message(message: GossipMessage) -> bytes:
    """Return a message as it is sent on the control channel."""
    return GOSSIP + encode(message)


def decode_message(data: bytes) -> GossipMessage:
    """Decode the result of ``encode_message``. Raises DecodeError."""
    return decode(memoryview(data)[1:], cast("type[GossipMessage]", GossipMessage))


def decode_record(data: bytes) -> GossipRecord:
    """Decode a record of the gossip log. Raises DecodeError."""
    return decode(data, cast("type[GossipRecord]", GossipRecord))
