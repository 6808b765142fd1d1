"""The signed statements of collective calls.

``CallItem`` and ``CallWindowTimeout`` are ledger transactions. ``CallReveal`` and ``RevealRequest``
are sent directly between members. Every statement starts with (tag, version, group, call, author),
so a signature cannot be replayed in another context. Two transactions with the same statement bytes
count as one, even if their signatures differ.

A tensor is split into *parts*: one per member in the sliced modes, otherwise just one. The digests
of a contribution's parts are its *leaves*.
"""

from __future__ import annotations

from enum import IntEnum
from functools import lru_cache
from typing import Annotated, Literal

import msgspec

from torchbft.primitives.digests import DIGEST_BYTES, sha256
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.keys import SigningKey, verify
from torchbft.primitives.wire import (
    WIRE_VERSION,
    Bytes32,
    Bytes64,
    Count,
    Name,
    Wire,
    decode,
    encode,
)

SIGN_DOMAIN = "allreduce/statement"

MAX_MEMBERS = 64
"""The same limit as in a training run. It keeps per-member statuses and leaves small."""

MAX_BODY_BYTES = 60 * 1024
"""Fits the Gram matrices of f+1 slices at 32 members (11 × 4.5 KB) in a 64 KiB transaction."""

MAX_STATEMENT_BYTES = MAX_BODY_BYTES + 1024

MAX_DIMENSIONS = 32
PARSE_CACHE = 1024

MemberBitmap = Annotated[bytes, msgspec.Meta(min_length=1, max_length=MAX_MEMBERS // 8)]
"""One bit per member, in order of name. Member 0 is the lowest bit of the first byte."""

Digests = Annotated[bytes, msgspec.Meta(max_length=MAX_MEMBERS * DIGEST_BYTES)]

Mode = Literal["commitment", "unfiltered", "robust", "strict"]
"""``unfiltered`` is the commitment mode, except that NaN and Inf enter a sum like other values,
and that the unanimous path sends the tensors without committing to them first."""

Collective = Literal["all_reduce", "reduce_scatter", "all_gather", "broadcast", "barrier"]
Op = Literal["sum", "mean", "min", "max", "product", "band", "bor", "bxor", "gather"]

SLICED = frozenset({"robust", "strict"})
"""The modes in which a contribution is split into one part per member."""


class CallSpec(Wire, frozen=True):
    """The operation of a call, on which all callers must agree.

    It is part of each commitment, so a mismatch in shape, dtype or call order is detected before
    any tensor is transferred.
    """

    collective: Collective
    mode: Mode
    op: Op
    dtype: Annotated[str, msgspec.Meta(max_length=16)]
    shape: Annotated[tuple[Count, ...], msgspec.Meta(max_length=MAX_DIMENSIONS)]
    rule: Annotated[str, msgspec.Meta(max_length=200)] = ""
    """The aggregation rule of the sliced modes. In a barrier, what the members meet for."""
    root: Annotated[str, msgspec.Meta(max_length=32)] = ""
    """The only contributor to a broadcast."""
    checks_per_mille: Annotated[int, msgspec.Meta(ge=0, le=1000)] = 0
    """Robust mode: the probability of detecting an incorrect slice, in thousandths."""
    authors: Annotated[tuple[Name, ...], msgspec.Meta(max_length=MAX_MEMBERS)] = ()
    """The only contributors to a gather. Empty means all members."""

    @property
    def is_filtered(self) -> bool:
        """Whether a tensor with NaN or Inf is excluded."""
        return self.op in ("sum", "mean") and self.mode != "unfiltered"

    @property
    def is_farewell(self) -> bool:
        """Whether this is the barrier with which a member leaves the group."""
        return self == FAREWELL

    def __str__(self) -> str:
        if self.is_farewell:
            return "leaving the group"
        text = f"{self.collective} {self.op} of {self.dtype} {tuple(self.shape)}, {self.mode}"
        return ", ".join(filter(None, (text, self.rule, self.root and f"from {self.root}")))


BARRIER = CallSpec("barrier", "commitment", "gather", "uint8", ())
FAREWELL = CallSpec("barrier", "commitment", "gather", "uint8", (), "farewell")


class _CallStatement(Wire, frozen=True):
    version: Count
    group: Bytes32
    call: Count
    author: Name


class CallItem(_CallStatement, frozen=True, tag="allreduce.item"):
    """A member's submission to one window. The kind of the window determines the body's format."""

    window: Count
    body: Annotated[bytes, msgspec.Meta(max_length=MAX_BODY_BYTES)]


class CallWindowTimeout(_CallStatement, frozen=True, tag="allreduce.close"):
    """A member's vote to close a window on timeout. It lists the authors whose items it holds."""

    window: Count
    authors: MemberBitmap


class CallReveal(_CallStatement, frozen=True, tag="allreduce.open"):
    """The preimage of a commitment. It is signed, so that a mismatch is transferable evidence."""

    salt: Bytes32
    leaves: Digests

    def matches(self, digest: bytes) -> bool:
        """Return whether this is the preimage of the given commitment."""
        return commitment(self.group, self.call, self.author, self.salt, self.leaves) == digest


class RevealRequest(_CallStatement, frozen=True, tag="allreduce.ask"):
    """Asks any member that holds the reveals of these authors to relay them."""

    authors: MemberBitmap


CallTx = CallItem | CallWindowTimeout
Statement = CallTx | CallReveal | RevealRequest


class SignedCallStatement(Wire, frozen=True):
    """A statement's canonical encoding and its author's signature."""

    statement: Annotated[bytes, msgspec.Meta(max_length=MAX_STATEMENT_BYTES)]
    signature: Bytes64


class CallCommitment(Wire, frozen=True):
    """The body of an item in a commit window."""

    spec: CallSpec
    digest: Bytes32
    done: Count = 0
    """The author has finished all calls up to this one and will not fetch their tensors again."""
    vote: Digests | None = None
    """The parts of the result for which the author has voted on the unanimous path."""
    echo: Digests = b""
    """The commitments of all members, if the author has echoed them on that path."""


class HoldStatus(IntEnum):
    """What a member reports about one contribution in a hold window, as one byte."""

    NOTHING = 0
    REVEALED = 1
    """The reveal is valid, but parts that this member is responsible for are missing."""
    HELD = 2
    BAD_REVEAL = 3
    """The reveal does not match the commitment."""
    INVALID = 4
    """The parts arrived but contain NaN or Inf."""


class SliceVerdict(IntEnum):
    """What a member reports about one slice of the result in a verdict window, as one byte."""

    OK = 0
    MISSING = 1
    """The member did not receive the slice, or the inputs needed to check it."""
    WRONG = 2
    """The member recomputed the slice and got a different value."""


def sign(statement: Statement, key: SigningKey) -> bytes:
    """Sign a statement and return the encoded ``SignedCallStatement``."""
    body = encode(statement)
    return encode(SignedCallStatement(body, key.sign(SIGN_DOMAIN, body)))


@lru_cache(maxsize=PARSE_CACHE)
def parse(data: bytes) -> tuple[Statement, bytes, bytes]:
    """Decode a signed statement without verifying it.

    Returns:
        The statement, its encoding and the signature.

    Raises:
        DecodeError: If the data is malformed or has another wire version.
    """
    signed = decode(data, SignedCallStatement, limit=MAX_STATEMENT_BYTES + 256)
    statement: Statement = decode(signed.statement, Statement, limit=MAX_STATEMENT_BYTES)  # type: ignore[arg-type]
    if statement.version != WIRE_VERSION:
        raise DecodeError(f"statement has wire version {statement.version}, not {WIRE_VERSION}")
    return statement, signed.statement, signed.signature


def is_signed(data: bytes, public: bytes) -> bool:
    """Return whether the data is a statement with a valid signature by this key. Never raises."""
    try:
        _, body, signature = parse(data)
    except DecodeError:
        return False
    return verify(public, SIGN_DOMAIN, body, signature)


def decode_commitment(body: bytes) -> CallCommitment | None:
    """Decode the body of an item in a commit window, or return None if it is malformed."""
    try:
        return decode(body, CallCommitment, limit=MAX_BODY_BYTES)
    except DecodeError:
        return None


def commitment(group: bytes, call: int, author: str, salt: bytes, leaves: bytes) -> bytes:
    """Return H(domain ‖ group ‖ call ‖ peer ‖ salt ‖ H(leaves)). The secret salt hides it."""
    root = sha256("allreduce/leaves", leaves)
    parts = (group, call.to_bytes(8, "big"), author.encode(), salt, root)
    return sha256("allreduce/commitment", *parts)


def split_leaves(leaves: bytes) -> list[bytes]:
    """Split concatenated digests, dropping an incomplete one at the end."""
    whole = len(leaves) - len(leaves) % DIGEST_BYTES
    return [leaves[at : at + DIGEST_BYTES] for at in range(0, whole, DIGEST_BYTES)]


def to_bitmap(chosen: set[int] | frozenset[int], size: int) -> bytes:
    """Encode a set of indices as a bitmap of ``size`` bits."""
    bits = sum(1 << index for index in chosen)
    return bits.to_bytes(max(1, -(-size // 8)), "little")


def from_bitmap(data: bytes, size: int) -> frozenset[int] | None:
    """Decode a bitmap of ``size`` bits, or return None if it is malformed."""
    if len(data) != max(1, -(-size // 8)):
        return None
    bits = int.from_bytes(data, "little")
    return None if bits >> size else frozenset(i for i in range(size) if bits >> i & 1)
