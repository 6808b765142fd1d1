"""Messages on a payload connection, and their size limits.

::

    OFFER   pusher   -> receiver   announces a payload; a small one follows immediately
    WANT    receiver -> holder     requests a payload from an offset
    START   holder   -> receiver   root, length, offset and all chunk digests; DATA frames follow
    DATA    holder   -> receiver   the next segment, made of whole chunks
    DONE    receiver -> pusher     the payload is stored durably
    REFUSE  either   -> either     declines or cancels a transfer, with a reason for display
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from torchbft.primitives.digests import CHUNK_BYTES, DIGEST_BYTES
from torchbft.primitives.wire import Bytes32, Count, Wire

OFFER, WANT, START, DATA, DONE, REFUSE = 1, 2, 3, 4, 5, 6

SEGMENT_BYTES = 32 * CHUNK_BYTES
"""2 MiB: large enough to amortize Python's overhead, and small enough for a core's cache."""

EAGER_BYTES = 16 * CHUNK_BYTES
"""Payloads up to this size follow their offer without a round trip. Little is lost if unwanted."""

SMALL_BYTES = 512
"""Size limit of a message without chunk digests or data."""


class Offer(Wire, frozen=True):
    """Announces the sender's own payload for a round."""

    root: Bytes32
    length: Count
    round: Count


class Want(Wire, frozen=True):
    """Requests a payload from ``offset``, which is a multiple of the chunk size."""

    root: Bytes32
    offset: Count


class Start(Wire, frozen=True):
    """Starts a transfer at ``offset``. ``chunks`` holds the digests of the whole payload."""

    root: Bytes32
    length: Count
    offset: Count
    chunks: bytes


class Done(Wire, frozen=True):
    """Confirms that an offered payload is stored durably."""

    root: Bytes32


class Refuse(Wire, frozen=True):
    """Declines an offer or a request, or cancels a transfer."""

    root: Bytes32
    reason: Annotated[str, msgspec.Meta(max_length=200)]


MESSAGE_TYPES: dict[int, type[Wire]] = {
    OFFER: Offer,
    WANT: Want,
    START: Start,
    DONE: Done,
    REFUSE: Refuse,
}
FRAME_KINDS = {type_: kind for kind, type_ in MESSAGE_TYPES.items()}


def chunk_count(length: int) -> int:
    """Return the number of 64 KiB chunks in ``length`` bytes."""
    return -(-length // CHUNK_BYTES)


def max_start_bytes(length: int) -> int:
    """Return the size limit of the ``Start`` message for a payload of ``length`` bytes."""
    return SMALL_BYTES + chunk_count(length) * DIGEST_BYTES


def frame_limits(max_payload: int) -> dict[int, int]:
    """Return the size limit of each frame kind, for payloads of up to ``max_payload`` bytes."""
    small = dict.fromkeys(MESSAGE_TYPES, SMALL_BYTES)
    return {**small, START: max_start_bytes(max_payload), DATA: SEGMENT_BYTES}
