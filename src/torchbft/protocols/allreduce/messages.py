"""Statements of an all-reduce: what peers sign, what the ledger orders, what goes beside it.

``CallItem`` and ``CallWindowTimeout`` are transactions; ``CallReveal`` and ``RevealRequest`` go over the control channel.
Every statement begins with (kind, version, group, call, author), so that no signature can be shown
in another place. Two transactions over equal statement bytes are one statement.

A tensor is cut into *parts* (one for each member in the sliced modes, one in all others); the
digests of a contribution's parts are its leaves.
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
"""As in a run: a status per member and a leaf per part stay small beside the tensors."""

MAX_BODY_BYTES = 60 * 1024
"""The Gram matrices of f+1 slices of 32 members (11 · 4.5 KB); below a transaction's 64 KiB."""

MAX_STATEMENT_BYTES = MAX_BODY_BYTES + 1024

MAX_DIMENSIONS = 32
PARSE_CACHE = 1024

MapOf = Annotated[bytes, msgspec.Meta(min_length=1, max_length=MAX_MEMBERS // 8)]
"""A bit per member in order of peer id; bit 0 is the lowest bit of the first byte."""

Mode = Literal["commitment", "robust", "strict", "replicated"]
Collective = Literal["all_reduce", "reduce_scatter", "all_gather", "broadcast", "barrier"]
Op = Literal["sum", "mean", "min", "max", "gather"]

SLICED = frozenset({"robust", "strict"})
"""Modes in which a contribution has a part for each member, who reduces it."""


class CallSpec(Wire, frozen=True):
    """What all callers of one call must agree on. Part of each commitment, so that ranks with other
    shapes, dtypes or orders of calls are told apart before any tensor moves."""

    collective: Collective
    mode: Mode
    op: Op
    dtype: Annotated[str, msgspec.Meta(max_length=16)]
    shape: Annotated[tuple[Count, ...], msgspec.Meta(max_length=MAX_DIMENSIONS)]
    rule: Annotated[str, msgspec.Meta(max_length=200)] = ""
    """Aggregation rule of the robust modes."""
    root: Annotated[str, msgspec.Meta(max_length=32)] = ""
    """Who alone contributes to a broadcast."""
    checks_per_mille: Annotated[int, msgspec.Meta(ge=0, le=1000)] = 0
    """Robust mode: a lie in a slice is to be found with this probability."""
    logical_parts: Annotated[int, msgspec.Meta(ge=0, le=MAX_MEMBERS)] = 0
    """Replicated mode: how many values are summed, each computed by several peers."""
    authors: Annotated[tuple[Name, ...], msgspec.Meta(max_length=MAX_MEMBERS)] = ()
    """Who alone contributes to a gather; empty: everybody."""

    def __str__(self) -> str:
        told = f"{self.collective} {self.op} of {self.dtype} {tuple(self.shape)}, {self.mode}"
        return f"{told}, {self.rule}" if self.rule else told


class _Head(Wire, frozen=True):
    version: Count
    group: Bytes32
    call: Count
    author: Name


class CallItem(_Head, frozen=True, tag="allreduce.item"):
    """An author's word in one window of a call; the window's kind says how the body reads."""

    window: Count
    body: Annotated[bytes, msgspec.Meta(max_length=MAX_BODY_BYTES)]


class CallWindowTimeout(_Head, frozen=True, tag="allreduce.close"):
    """At its time-out a peer lists the authors whose items of a window it holds."""

    window: Count
    authors: MapOf


class CallReveal(_Head, frozen=True, tag="allreduce.open"):
    """Opens the author's commitment. Control channel only; signed, so that a bad one convinces."""

    salt: Bytes32
    leaves: Annotated[bytes, msgspec.Meta(max_length=MAX_MEMBERS * DIGEST_BYTES)]


class RevealRequest(_Head, frozen=True, tag="allreduce.ask"):
    """Whoever holds openings of these authors sends them again. Control channel only."""

    authors: MapOf


Statement = CallItem | CallWindowTimeout | CallReveal | RevealRequest


class SignedCallStatement(Wire, frozen=True):
    """A statement's canonical bytes under its author's signature."""

    statement: Annotated[bytes, msgspec.Meta(max_length=MAX_STATEMENT_BYTES)]
    signature: Bytes64


class CallCommitment(Wire, frozen=True):
    """Body of an item in a *commit* window."""

    spec: CallSpec
    digest: Bytes32
    logical_part: Count = 0
    """Replicated mode: which value this is a replica of."""
    done: Count = 0
    """The author's calls up to this number are over: it asks nobody for their bytes any more."""


class HoldStatus(IntEnum):
    """What a peer says of a member's contribution in a *hold* window: one byte each."""

    NOTHING = 0
    OPENED = 1
    """The opening fits; parts for which this peer is responsible are missing."""
    HELD = 2
    BAD = 3
    """The opening does not fit the commitment."""
    UNFIT = 4
    """Held, and not finite."""


class SliceVerdict(IntEnum):
    """What a peer says of a slice's result in a *verdict* window: one byte each."""

    FINE = 0
    MISSING = 1
    """This peer did not get the result, or what it is made of."""
    WRONG = 2
    """It recomputed the slice and found something else."""


def sign(statement: Statement, key: SigningKey) -> bytes:
    """The canonical bytes of a statement under its author's signature."""
    body = encode(statement)
    return encode(SignedCallStatement(body, key.sign(SIGN_DOMAIN, body)))


@lru_cache(maxsize=PARSE_CACHE)
def parse(data: bytes) -> tuple[Statement, bytes, bytes]:
    """Statement, its bytes and the signature, not yet verified. Raises DecodeError."""
    signed = decode(data, SignedCallStatement, limit=MAX_STATEMENT_BYTES + 256)
    statement: Statement = decode(signed.statement, Statement, limit=MAX_STATEMENT_BYTES)  # type: ignore[arg-type]
    if statement.version != WIRE_VERSION:
        raise DecodeError(f"version {statement.version} of a statement")
    return statement, signed.statement, signed.signature


def is_signed(data: bytes, public: bytes) -> bool:
    """Whether the statement's signature is this key's. Total."""
    try:
        _, body, signature = parse(data)
    except DecodeError:
        return False
    return verify(public, SIGN_DOMAIN, body, signature)


def decode_commitment(body: bytes) -> CallCommitment | None:
    """The body of an item in a commit window, or None."""
    try:
        return decode(body, CallCommitment, limit=MAX_BODY_BYTES)
    except DecodeError:
        return None


def leaves_root(leaves: bytes) -> bytes:
    """h_p: the digest of a contribution, from the digests of its parts."""
    return sha256("allreduce/leaves", leaves)


def commitment(group: bytes, call: int, author: str, salt: bytes, leaves: bytes) -> bytes:
    """H(domain ‖ group ‖ call ‖ peer ‖ salt ‖ h_p), hiding as long as the salt is secret."""
    parts = (group, call.to_bytes(8, "big"), author.encode(), salt, leaves_root(leaves))
    return sha256("allreduce/commitment", *parts)


def split_leaves(leaves: bytes) -> list[bytes]:
    """The digests of the parts in order; a torn one at the end is dropped."""
    whole = len(leaves) - len(leaves) % DIGEST_BYTES
    return [leaves[at : at + DIGEST_BYTES] for at in range(0, whole, DIGEST_BYTES)]


def to_map(chosen: set[int] | frozenset[int], size: int) -> bytes:
    """A bitmap of ``size`` bits."""
    bits = sum(1 << index for index in chosen)
    return bits.to_bytes(max(1, -(-size // 8)), "little")


def from_map(data: bytes, size: int) -> frozenset[int] | None:
    """The bits set, or None if it is not a bitmap of this size."""
    if len(data) != max(1, -(-size // 8)):
        return None
    bits = int.from_bytes(data, "little")
    return None if bits >> size else frozenset(i for i in range(size) if bits >> i & 1)
